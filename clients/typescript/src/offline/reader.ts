/**
 * Turns the events of one feed into changes of its [stored result](./results.ts), and keeps them until they are stored.
 *
 * A feed that cannot resume, as after a failover, needs a full snapshot. If the store has documents of the result, the
 * snapshot is a *comparison*: the request lists their versions, the server sends only the others, and at its end the
 * reader removes the documents that the server has neither sent nor confirmed.
 */

import type { FeedEvent, Step } from "../feed.js";
import { checkLimits, type Reported, type ResultLimits } from "../result.js";
import { isSamePositions, newMark, type ResultPositions, resumePosition, type StoredResult } from "./results.js";
import type { Staged, Store } from "./store.js";

/** What a row costs a commit besides its JSON, in characters. */
const ROW_LENGTH = 1000;
/** A commit takes changes up to this length, which is at most 2,000 rows. A user's write can wait for one commit. */
const COMMIT_LENGTH_MAX = 2_000_000;

export interface Change {
  /** Missing if the document has left the result. */
  readonly document?: Reported<object>;
  /** Another feed has reported a later version, which must stay. */
  readonly isOutdated?: boolean;
  /** Of the feed, after this change. */
  readonly position?: string;
}

/** The changes of one commit. */
export interface Portion {
  readonly changes: ReadonlyMap<string, Change>;
  readonly positions: ResultPositions;
  /** With these changes, the store has all that the server had when the connection began. */
  readonly isCaughtUp: boolean;
  /** It ends a full snapshot, so the user may have lost access to documents. */
  readonly endsSnapshot: boolean;
}

/** Follows one feed for one connection. */
export class Reader {
  /** Not stored yet, in the order of their events. */
  readonly changes = new Map<string, Change>();
  readonly since: string | undefined;
  /** In a comparison: the stored documents of which the server has said nothing yet. */
  readonly unconfirmed = new Map<string, Reported<object>>();
  /** The result so far: the length of each document, and their sum. */
  readonly #lengths = new Map<string, number>();
  #length = 0;
  #changesLength = 0;
  #position: string | undefined;
  /** What the next commit builds on. */
  #stored: ResultPositions;
  /** The connection began without a complete result. */
  readonly #isLoading: boolean;
  /** Set if the connection began with a comparison. */
  readonly #mark: string | undefined;
  #hasSnapshotEnded = false;
  #isCaughtUp = false;

  constructor(
    store: Store,
    readonly result: StoredResult,
    readonly limits: Required<ResultLimits>,
    needsSnapshot: boolean,
  ) {
    this.#stored = result.positionsIn(store.positions);
    this.#position = this.since = needsSnapshot ? undefined : resumePosition(this.#stored);
    this.#isLoading = this.since === undefined || this.#stored.snapshot !== undefined;

    for (const [key, row] of store.rows) {
      const document = result.documentOf(row);
      if (document && this.since === undefined) this.unconfirmed.set(key, document);
      else if (document) this.#count(key, document);
    }
    if (this.unconfirmed.size > 0) this.#mark = newMark();
  }

  /** Whether a new connection would have to begin its snapshot again. */
  get isComparing(): boolean {
    return this.#mark !== undefined && !this.#hasSnapshotEnded;
  }

  get hasSnapshotEnded(): boolean {
    return this.#hasSnapshotEnded;
  }

  /** Whether the store has all that the server had when the connection began. */
  get isCaughtUp(): boolean {
    return this.#isCaughtUp;
  }

  /** Whether it holds as much as a commit takes. */
  get isFull(): boolean {
    return this.#changesLength >= COMMIT_LENGTH_MAX;
  }

  get hasNews(): boolean {
    if (this.changes.size > 0 || this.#hasSnapshotEnded !== this.#isCaughtUp) return true;
    return this.#isCaughtUp && this.#position !== this.#stored.complete;
  }

  /** Fails with `too-large` beyond a limit. */
  apply({ event, position, length }: Step<object>, isOutdated: boolean): void {
    this.#position = position ?? this.#position;
    if (!event) return;
    this.#applyEvent(event, length, isOutdated);
    checkLimits(this.limits, this.#lengths.size, this.#length);
  }

  /** The server has left these documents out of the snapshot, because the stored versions were current. */
  confirm(keys: readonly string[]): void {
    for (const key of keys) {
      const document = this.unconfirmed.get(key);
      if (document) this.#count(key, document);
    }
  }

  /** The next changes to store. */
  nextPortion(): Portion {
    const changes = new Map<string, Change>();
    let [length, position] = [0, this.#position];
    for (const [key, change] of this.changes) {
      if (length >= COMMIT_LENGTH_MAX) break;
      changes.set(key, change);
      length += lengthOf(change);
      position = change.position;
    }

    const isAll = changes.size === this.changes.size;
    const isCaughtUp = this.#isCaughtUp || (isAll && this.#hasSnapshotEnded);
    const positions = this.#positionsAt(isAll ? this.#position : position, isCaughtUp);
    const endsSnapshot = isCaughtUp && !this.#isCaughtUp && this.since === undefined;
    return { changes, positions, isCaughtUp, endsSnapshot };
  }

  /** Whether no other leader has moved the stored result. */
  isCurrent({ positions }: Staged): boolean {
    return isSamePositions(this.result.positionsIn(positions), this.#stored);
  }

  stage(staged: Staged, key: string, { document, isOutdated }: Change): void {
    const { result } = this;
    staged.update(key, (row) => {
      if (!document) return result.remove(row);
      return result.add(row, isOutdated ? (row[result.feed] ?? document) : document);
    });
  }

  handleStored({ changes, positions, isCaughtUp }: Portion): void {
    for (const [key, change] of changes) {
      if (this.changes.get(key) === change) this.#forget(key);
    }
    this.#stored = positions;
    this.#isCaughtUp = isCaughtUp;
  }

  #positionsAt(position: string | undefined, isCaughtUp: boolean): ResultPositions {
    if (isCaughtUp || !this.#isLoading) return { complete: position };
    return { complete: this.#stored.complete, snapshot: this.#mark ?? position };
  }

  #applyEvent(event: FeedEvent<object>, length: number, isOutdated: boolean): void {
    switch (event.type) {
      case "change": {
        // The feed sends a damaged document again once it is healed.
        if (event.value === undefined) return;
        const { key, value, etag, conflicts } = event;
        const document = { value, etag, length, conflicts };
        this.#count(key, document);
        this.#note(key, { document, isOutdated, position: this.#position });
        return;
      }
      case "delete":
      case "leave":
        this.#count(event.key, undefined);
        this.#note(event.key, { position: this.#position });
        return;
      case "snapshot-end":
        for (const key of this.unconfirmed.keys()) this.#note(key, {});
        this.unconfirmed.clear();
        this.#hasSnapshotEnded = true;
        return;
      // These end the reader.
      case "reset":
      case "interrupted":
    }
  }

  #count(key: string, document: Reported<object> | undefined): void {
    this.unconfirmed.delete(key);
    this.#length += (document?.length ?? 0) - (this.#lengths.get(key) ?? 0);
    if (document) this.#lengths.set(key, document.length);
    else this.#lengths.delete(key);
  }

  #note(key: string, change: Change): void {
    this.#forget(key);
    this.changes.set(key, change);
    this.#changesLength += lengthOf(change);
  }

  #forget(key: string): void {
    const change = this.changes.get(key);
    if (change) this.#changesLength -= lengthOf(change);
    this.changes.delete(key);
  }
}

function lengthOf({ document }: Change): number {
  return ROW_LENGTH + (document?.length ?? 0);
}

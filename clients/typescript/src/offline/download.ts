/**
 * Copies one feed into the store.
 *
 * It also finds out when the server's version of a document includes the user's accepted writes. Usually, the feed
 * reports the etag of the write's response. But it skips that etag if another write follows at once, or if the document
 * stays outside the query. The download then reconnects. The request carries the causal tokens of the accepted writes,
 * so its `snapshot-end` proves that the result has them.
 */

import { isFromKnot, type KnotError } from "../error.js";
import { Follower } from "../feed.js";
import { backOff, pause } from "../pacing.js";
import { QueryResult, type Reported } from "../result.js";
import type { FeedName, OfflineQuery } from "./database.js";
import { isStoreFull } from "./reserve.js";
import { awaitedReceipt, catchUp, hasQueuedEdits, type Row, shownBranch } from "./row.js";
import { asKnotError, type Session } from "./session.js";
import { DRAINING, isSameQuery, type Staged, type UpdateOptions } from "./store.js";

/** How long an accepted write waits for its etag before the feed reconnects. */
const ETAG_WAIT_MS = 250;
/** While more documents than this have queued edits, the feed gathers its events for {@link GATHER_MS} per commit. */
const LONG_OUTBOX_DOCUMENTS = 100;
const GATHER_MS = 200;
/** How long a merged branch stays, for the tabs that have not heard of the merge. */
const MERGED_KEPT_MS = 10_000;
/** How often to ask whether a user has regained access. */
const FORBIDDEN_RETRY_MS = 30_000;
/** The pause before a result that was too large is fetched again. It doubles, because each attempt can be large. */
const TOO_LARGE_RETRY_MIN_MS = 10_000;
const TOO_LARGE_RETRY_MAX_MS = 600_000;

export interface FeedStatus {
  state: "live" | "stale" | "paused";
  error?: KnotError;
}

/** What the feed has changed since the last commit. */
interface Progress {
  keys: Set<string>;
  /** The result replaces all stored documents. */
  isReset: boolean;
  position?: string;
}

export class Download {
  readonly #query: OfflineQuery;
  /** The edits that were accepted before the current connection began. */
  #coveredIds = new Set<string>();
  /** The stored position that the next commit builds on. */
  #position: string | undefined;
  #isConnecting = true;
  #retries = 0;
  /** How often in a row the result has exceeded a limit. */
  #oversized = 0;
  /** The etags with which edited documents have left the result. Their rows have no version that could tell. */
  readonly #departures = new Map<string, string>();
  /** The last commit has not fit. */
  #isStoreFull = false;

  constructor(
    readonly session: Session,
    readonly feed: FeedName,
    readonly onStatus?: (status: FeedStatus) => void,
  ) {
    this.#query = session.store.header.query;
  }

  /** Runs until the session ends. Fails only if the login has expired. */
  async run(): Promise<void> {
    while (!this.session.signal.aborted) {
      const connection = new AbortController();
      const signal = AbortSignal.any([this.session.signal, connection.signal]);
      this.#isConnecting = true;
      if (this.feed === "remote") {
        this.#coveredIds = this.#awaitedIds();
        this.#departures.clear();
        void this.#untilWriteIsOverdue(signal).then(() => connection.abort());
      }

      try {
        await this.#follow(signal);
      } catch (error) {
        await this.#onFailure(asKnotError(error), signal);
      } finally {
        connection.abort();
      }
    }
  }

  async #follow(signal: AbortSignal): Promise<void> {
    const { store, route, options } = this.session;
    const since = store.positions[this.feed];
    this.#position = since;
    const result = new QueryResult(options, since === undefined ? undefined : this.#storedDocuments());
    const query = { ...this.#query, since, ...(this.feed === "conflicted" && { conflicts: true }) };
    const patience = { silenceMs: options.silenceMs, reconnectsMax: Infinity, needsAll: true };
    const follower = new Follower<object>(route, store.header.subject, query, patience);
    signal.addEventListener("abort", follower.close);

    let progress: Progress = { keys: new Set(), isReset: since === undefined };
    for (let steps; (steps = await follower.next());) {
      for (const step of steps) {
        result.apply(step);
        progress.position = step.position;
        if (step.event?.type === "reset") progress.isReset = true;
        if (step.event && "key" in step.event) progress.keys.add(step.event.key);
        if (step.event?.type === "delete" || step.event?.type === "leave") this.#noteDeparture(step.event);
      }

      // Part of a snapshot is no result.
      if (result.isLive) {
        if (!(await this.#save(result.documents, progress))) return;
        progress = { keys: new Set(), isReset: false };
        this.#retries = 0;
        this.#oversized = 0;
        // The position is valid only on this server, so the next connection should go there too.
        if (this.#isConnecting && this.feed === "remote") route.current = follower.server;
      }
      this.#isConnecting = !result.isLive;
      // The mirror stays paused until a result that was too large has fit.
      const state = result.isLive ? "live" : "stale";
      if (this.#oversized === 0) this.onStatus?.({ state, error: result.interruption });
      if (result.isLive && this.#isOutboxLong()) await pause(GATHER_MS, signal);
    }
  }

  async #onFailure(error: KnotError, signal: AbortSignal): Promise<void> {
    if (error.kind === "unauthenticated") throw error;
    // The 403 of a proxy says nothing about the user's rights.
    const isRevoked = isFromKnot(error) && error.kind === "forbidden";
    if (!isRevoked && error.kind !== "too-large") {
      this.onStatus?.({ state: "stale", error });
      return backOff(this.#retries++, signal);
    }

    // Without a complete result, any stored document may be one that the user has lost.
    try {
      if (!(await this.#save(new Map(), { keys: new Set(), isReset: true }))) return;
    } catch (failure) {
      return this.#onFailure(asKnotError(failure), signal);
    }
    this.#isConnecting = false;
    this.onStatus?.({ state: "paused", error });
    if (isRevoked) return pause(FORBIDDEN_RETRY_MS, signal);
    await pause(Math.min(TOO_LARGE_RETRY_MIN_MS * 2 ** this.#oversized++, TOO_LARGE_RETRY_MAX_MS), signal);
  }

  #noteDeparture({ key, etag }: { key: string; etag: string }): void {
    const row = this.session.store.rows.get(key);
    if (this.feed === "remote" && row && shownBranch(row)) this.#departures.set(key, etag);
  }

  /** Ends the branches whose last write has taken their document out of the result. */
  async #catchUpDepartures(): Promise<void> {
    const { store } = this.session;
    const hasDeparted = (row: Row) =>
      !row.remote && awaitedReceipt(row)?.etag === (this.#departures.get(row.key) ?? "");
    const departed = store.editedRows().filter(hasDeparted);
    if (departed.length === 0) return;

    const ids = new Set(departed.flatMap((row) => awaitedReceipt(row)?.editId ?? []));
    await store.update((staged) => {
      for (const { key } of departed) staged.update(key, (row) => catchUp(row, ids));
    }, DRAINING);
    for (const { key } of departed) this.#departures.delete(key);
  }

  /**
   * Commits the documents together with their position. Returns false if another leader has moved the stored position,
   * so that the feed must restart from there.
   */
  async #save(documents: ReadonlyMap<string, Reported<object>>, progress: Progress): Promise<boolean> {
    const { keys, isReset, position } = progress;
    const { feed } = this;
    const { store, route } = this.session;
    let isCurrent = false;
    const change = (staged: Staged) => {
      isCurrent = isSameQuery(staged.header.query, this.#query) && staged.positions[feed] === this.#position;
      if (!isCurrent) return;

      for (const key of isReset ? [...staged.committed.keys(), ...keys] : keys) {
        staged.update(key, (row) => withDocument(row, feed, documents.get(key)));
      }
      if (feed === "remote") {
        for (const { key } of store.editedRows()) {
          staged.update(key, (row) => expireMergedBranch(catchUp(row, this.#coveredIds), isReset));
        }
      }

      staged.clearsLog ||= isReset;
      if (position !== staged.positions[feed]) {
        staged.positions = { ...staged.positions, [feed]: position };
        staged.header = { ...staged.header, causalToken: route.cluster.ledger.exportLatest() };
      }
    };

    const options = { mayUseReserve: this.#mayUseReserve(documents, keys) };
    try {
      if (this.#isStoreFull) await this.#makeRoom(documents, isReset);
      await (feed === "remote" ? store.flush(change, options) : store.update(change, options));
      this.#isStoreFull = false;
    } catch (error) {
      this.#isStoreFull = isStoreFull(error);
      throw error;
    }
    this.#position = position;
    return isCurrent;
  }

  /**
   * Stores the parts of a result that a full store should not wait for. Erasing lost documents needs no space. A sent
   * document replaces its branch, so it needs only its own space for a moment, if it has a commit to itself.
   */
  async #makeRoom(documents: ReadonlyMap<string, Reported<object>>, isReset: boolean): Promise<void> {
    const { store } = this.session;
    if (isReset) {
      const lost = [...store.rows.keys()].filter((key) => !documents.has(key));
      await this.#savePart(documents, lost, DRAINING);
    }
    if (this.feed !== "remote") return;

    for (const row of store.editedRows()) {
      if (row.branch && !hasQueuedEdits(row)) await this.#savePart(documents, [row.key], DRAINING);
    }
    // Chromium counts what a failed commit has written, so a small commit should fail before the large one does.
    for (const { key } of store.editedRows().filter(hasQueuedEdits)) await this.#savePart(documents, [key]);
  }

  /** Afterwards the stored documents are the result at no position, so the feed starts over. */
  #savePart(documents: ReadonlyMap<string, Reported<object>>, keys: string[], options?: UpdateOptions): Promise<void> {
    const { feed } = this;
    return this.session.store.update((staged) => {
      const isSuperseded = ![this.#position, undefined].includes(staged.positions[feed]);
      if (isSuperseded || !isSameQuery(staged.header.query, this.#query)) return;

      for (const key of keys) {
        staged.update(key, (row) => withDocument(row, feed, documents.get(key)));
        if (feed === "remote") staged.update(key, (row) => dropMergedBranch(catchUp(row, this.#coveredIds)));
      }
      if (!keys.some((key) => staged.changed.has(key))) return;
      staged.positions = { ...staged.positions, [feed]: undefined };
      staged.clearsLog ||= keys.some((key) => !documents.has(key));
    }, options);
  }

  /** The feed may always remove documents from a full store. Once the outbox is empty, it may finish its writes too. */
  #mayUseReserve(documents: ReadonlyMap<string, Reported<object>>, keys: ReadonlySet<string>): boolean {
    const { store } = this.session;
    const isOutboxEmpty = !store.editedRows().some(hasQueuedEdits);
    return [...keys].every((key) => {
      const row = store.rows.get(key);
      const document = documents.get(key);
      if (!document || document.etag === row?.[this.feed]?.etag) return true;
      return isOutboxEmpty && row?.branch !== undefined;
    });
  }

  /** Resolves once an accepted write has waited in vain for its etag, or the signal has aborted. */
  async #untilWriteIsOverdue(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      // This fails only if the signal aborts.
      await this.session.store.observers.until(() => this.#awaitedIds().size > 0, signal).catch(() => undefined);
      const earlier = this.#awaitedIds();
      await pause(ETAG_WAIT_MS, signal);
      // If the store is full, the next connection does the same.
      await this.#catchUpDepartures().catch(() => undefined);
      if (!this.#isConnecting && [...this.#awaitedIds()].some((id) => earlier.has(id))) return;
    }
  }

  #isOutboxLong(): boolean {
    return this.session.store.editedRows().filter(hasQueuedEdits).length > LONG_OUTBOX_DOCUMENTS;
  }

  #awaitedIds(): Set<string> {
    return new Set(this.session.store.editedRows().flatMap((row) => awaitedReceipt(row)?.editId ?? []));
  }

  #storedDocuments(): Map<string, Reported<object>> {
    const documents = new Map<string, Reported<object>>();
    for (const [key, row] of this.session.store.rows) {
      const document = row[this.feed];
      if (document) documents.set(key, document);
    }
    return documents;
  }
}

function withDocument(row: Row, feed: FeedName, document: Reported<object> | undefined): Row {
  return row[feed]?.etag === document?.etag ? row : { ...row, [feed]: document };
}

function dropMergedBranch(row: Row): Row {
  return row.branch?.mergedAtMs === undefined ? row : { ...row, branch: undefined };
}

function expireMergedBranch(row: Row, isReset: boolean): Row {
  if (row.branch?.mergedAtMs === undefined) return row;
  const mayBeRevoked = isReset && !row.remote;
  const isOld = Math.abs(Date.now() - row.branch.mergedAtMs) > MERGED_KEPT_MS;
  return mayBeRevoked || isOld ? dropMergedBranch(row) : row;
}

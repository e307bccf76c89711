/**
 * Copies the feeds of one collection into its store, in commits of a limited size.
 *
 * It also finds out when the server's version of a document includes the user's accepted writes. Usually, a feed
 * reports the etag of the write's response. But it skips that etag if another write follows at once, or if the document
 * stays outside the query. The download then reconnects. The request carries the causal tokens of the accepted writes,
 * so its `snapshot-end` proves that the result has them.
 */

import type { KnotError } from "../error.js";
import type { Step } from "../feed.js";
import { Observers } from "../observers.js";
import { pause } from "../pacing.js";
import type { ConnectedFeed, Connection, FeedGroup } from "./connection.js";
import type { FeedName } from "./database.js";
import { eraseResults } from "./erasure.js";
import { drains, makeRoom } from "./full-store.js";
import type { Portion, Reader } from "./reader.js";
import { StoredResult } from "./results.js";
import { awaitedReceipt, catchUp, dropMergedBranch, hasQueuedEdits, type Row, shownBranch } from "./row.js";
import { asKnotError, type Session } from "./session.js";
import { DRAINING, type Staged } from "./store.js";
import { type FeedStatus, losesResult, Subscription } from "./subscription.js";
import type { Wish } from "./wishes.js";

/** How long an accepted write waits for its etag before the feed reconnects. */
const ETAG_WAIT_MS = 250;
/** While more documents than this have queued edits, the feed gathers its events for {@link GATHER_MS} per commit. */
const LONG_OUTBOX_DOCUMENTS = 100;
const GATHER_MS = 200;
/** Several queries report one write within this time. A common commit keeps its document from vanishing in between. */
const SAME_WRITE_MS = 20;
/** The feeds of a connection take turns, so a value that one has read waits for far fewer events of the others. */
const SEQUENCES_MAX = 200_000;
/** How long a merged branch stays, for the tabs that have not heard of the merge. */
const MERGED_KEPT_MS = 10_000;
/** How long a result stays after its last mirror has closed, so that a tab that reloads finds it again. */
const UNWANTED_KEPT_MS = 30_000;

/** One feed's part of a commit. */
interface Part {
  readonly subscription: Subscription;
  readonly reader: Reader;
  readonly portion: Portion;
}

export class Download implements FeedGroup {
  /** By the names of their results. */
  #subscriptions = new Map<string, Subscription>();
  /** The edits that were accepted before the current connection began. */
  #coveredIds = new Set<string>();
  /** The etags with which edited documents have left a result. Their rows have no version that could tell. */
  readonly #departures = new Map<string, string>();
  /** With several queries: the last update of each document that a feed of this connection has reported. */
  #sequences = new Map<string, number>();
  #isSaving = false;
  /** Notified after each commit. */
  readonly #saved = new Observers();
  /** The erasures that are under way. A feed must not begin in the middle of one. */
  #erasing = Promise.resolve();
  /** Aborts when the wishes change. */
  #sameWishes = new AbortController();

  constructor(
    readonly session: Session,
    readonly connection: Connection,
    readonly onStatus: () => void,
  ) {}

  /** Runs until the session ends. */
  async run(): Promise<void> {
    const { store, signal } = this.session;
    while (!signal.aborted) {
      // This fails only if the signal aborts.
      await store.observers.until(() => this.#awaitedIds().size > 0, signal).catch(() => undefined);
      const earlier = this.#awaitedIds();
      await pause(ETAG_WAIT_MS, signal);
      // If the store is full, a later commit does the same.
      await this.#settleOverdue(earlier).catch(() => undefined);
    }
  }

  /** Sets what the open mirrors want of this collection. */
  follow(wishes: readonly Wish[]): void {
    const earlier = this.#subscriptions;
    this.#subscriptions = new Map();
    for (const wish of wishes) {
      this.#subscribe("remote", wish, earlier);
      if (wish.trackConflicts) this.#subscribe("conflicted", wish, earlier);
    }

    const isSame =
      earlier.size === this.#subscriptions.size && this.#all().every((it) => earlier.get(it.result.name) === it);
    if (isSame) return;
    this.connection.restart();
    void this.#eraseUnwantedLater();
  }

  statusOf({ query }: Wish): FeedStatus {
    const { name } = StoredResult.of(this.session.store.header, "remote", query);
    return this.#subscriptions.get(name)?.status ?? { state: "stale" };
  }

  async connect(): Promise<ConnectedFeed[]> {
    void this.#saveAll();
    await this.#saved.until(() => !this.#isSaving, undefined);
    await this.#erasing;

    this.#coveredIds = this.#awaitedIds();
    this.#departures.clear();
    this.#sequences.clear();
    return this.#all().flatMap((subscription) => this.#connect(subscription) ?? []);
  }

  untilReady(): Promise<void> {
    void this.#saveAll();
    return this.#saved.until(() => !this.#all().some(({ readerWithNews }) => readerWithNews?.isFull), undefined);
  }

  handleInterruption(error: KnotError): void {
    for (const subscription of this.#all()) subscription.handleInterruption(error);
    this.onStatus();
  }

  #all(feed?: FeedName): Subscription[] {
    return [...this.#subscriptions.values()].filter(({ result }) => feed === undefined || result.feed === feed);
  }

  /** Mirrors with the same query share a feed, which gets the limits of the first wish. */
  #subscribe(feed: FeedName, { query, limits }: Wish, earlier: ReadonlyMap<string, Subscription>): void {
    const result = StoredResult.of(this.session.store.header, feed, query);
    if (this.#subscriptions.has(result.name)) return;

    const kept = earlier.get(result.name);
    const hasSameLimits = JSON.stringify(kept?.limits) === JSON.stringify(limits);
    this.#subscriptions.set(result.name, kept && hasSameLimits ? kept : new Subscription(result, query, limits));
  }

  #connect(subscription: Subscription): ConnectedFeed | undefined {
    const { store } = this.session;
    const reader = subscription.connect(store);
    if (!reader) return undefined;

    // The connection can bring further events of a feed that has ended.
    const whileOpen =
      <Given extends unknown[]>(handle: (...given: Given) => void) =>
      (...given: Given) => {
        if (subscription.reader === reader) handle(...given);
      };
    const conflicts = subscription.result.feed === "conflicted" || undefined;
    return {
      subject: store.header.subject,
      query: { ...subscription.query, conflicts, since: reader.since },
      stored: new Map(reader.unconfirmed),
      isComparing: () => subscription.reader === reader && reader.isComparing,
      handleStep: whileOpen((step) => this.#onStep(subscription, reader, step)),
      handleUnchanged: whileOpen((keys) => reader.confirm(keys)),
      handleReset: whileOpen(() => this.#onReset(subscription)),
      handleFailure: whileOpen((error) => void this.#onFailure(subscription, error)),
    };
  }

  #onStep(subscription: Subscription, reader: Reader, step: Step<object>): void {
    const { event } = step;
    if (reader.result.feed === "remote" && (event?.type === "delete" || event?.type === "leave")) {
      const row = this.session.store.rows.get(event.key);
      if (row && shownBranch(row)) this.#departures.set(event.key, event.etag);
    }

    try {
      reader.apply(step, this.#isOutdated(reader, step));
    } catch (error) {
      void this.#onFailure(subscription, asKnotError(error));
      // The server would send all of the result.
      this.connection.restart();
    }
  }

  /** Whether the feed of another query has reported a later update of the step's document. */
  #isOutdated({ result }: Reader, { event, sequence }: Step<object>): boolean {
    if (sequence === undefined || !event || !("key" in event) || !this.#hasSeveralQueries()) return false;
    const name = `${result.feed}/${event.key}`;
    if (sequence < (this.#sequences.get(name) ?? 0)) return true;

    this.#sequences.delete(name);
    this.#sequences.set(name, sequence);
    if (this.#sequences.size > SEQUENCES_MAX) {
      this.#sequences = new Map([...this.#sequences].slice(SEQUENCES_MAX / 2));
    }
    return false;
  }

  #onReset(subscription: Subscription): void {
    subscription.handleReset();
    this.onStatus();
    // The cause may be a lost right, and no feed would remove its documents from those results.
    this.#erase(this.#unwanted()).catch(() => undefined);
    this.connection.restart();
  }

  async #onFailure(subscription: Subscription, cause: KnotError): Promise<void> {
    const { store, signal } = this.session;
    subscription.disconnect();
    let error = cause;
    try {
      if (losesResult(cause)) {
        await this.#erase([subscription.result, ...this.#unwanted()]);
        await store.update((staged) => this.#endBranches(staged, new Set(), true), DRAINING);
      }
    } catch (failure) {
      error = asKnotError(failure);
    }

    const retry = subscription.waitForRetry(error, signal);
    this.onStatus();
    await retry;
    if (!signal.aborted && this.#all().includes(subscription)) this.connection.restartSoon();
  }

  async #saveAll(): Promise<void> {
    if (this.#isSaving) return;
    this.#isSaving = true;
    while (this.#all().some(({ readerWithNews }) => readerWithNews)) {
      if (this.#hasSeveralQueries()) await pause(SAME_WRITE_MS, this.session.signal);
      await this.#save();
      this.#saved.notify();
      if (this.#isOutboxLong()) await pause(GATHER_MS, this.session.signal);
    }
    this.#isSaving = false;
    this.#saved.notify();
  }

  /** Commits the next changes of each feed, together with its position. */
  async #save(): Promise<void> {
    const { store } = this.session;
    const parts = this.#all().flatMap((subscription): Part[] => {
      const reader = subscription.readerWithNews;
      return reader ? [{ subscription, reader, portion: reader.nextPortion() }] : [];
    });

    let current: Part[] = [];
    const change = (staged: Staged) => {
      current = parts.filter(({ reader }) => reader.isCurrent(staged));
      this.#stage(staged, current);
    };
    try {
      for (const { reader } of parts.filter(({ subscription }) => subscription.isStoreFull)) {
        await this.#erase(this.#unwanted());
        await makeRoom(store, reader, this.#coveredIds);
      }
      await store.flush(change, {
        mayUseReserve: parts.every(({ reader, portion }) => drains(store, reader, portion)),
      });
    } catch (error) {
      for (const { subscription } of parts.filter(isOpen)) void this.#onFailure(subscription, asKnotError(error));
      this.connection.restartSoon();
      return;
    }

    for (const part of parts.filter(isOpen)) {
      if (current.includes(part)) {
        part.subscription.handleStored(part.portion);
      } else {
        // Another leader has moved the stored position, so the feed must restart from there.
        part.subscription.dropReader();
        this.connection.restart();
      }
    }
    this.onStatus();
  }

  #stage(staged: Staged, parts: readonly Part[]): void {
    const { positions } = staged;
    for (const { reader, portion } of parts) {
      for (const [key, change] of portion.changes) reader.stage(staged, key, change);
      staged.positions = reader.result.setPositions(staged.positions, portion.positions);
      staged.clearsLog ||= portion.endsSnapshot;
    }
    if (staged.positions !== positions) {
      staged.header = { ...staged.header, causalToken: this.session.route.cluster.ledger.exportLatest() };
    }

    const remote = parts.filter(({ reader }) => reader.result.feed === "remote");
    if (remote.length === 0) return;
    const hasCaughtUp = (reader: Reader) =>
      reader.isCaughtUp || remote.some((part) => part.reader === reader && part.portion.isCaughtUp);
    const coveredIds = this.#readers().every(hasCaughtUp) ? this.#coveredIds : new Set<string>();
    const mayBeRevoked = remote.some(({ portion }) => portion.endsSnapshot);
    this.#endBranches(staged, coveredIds, mayBeRevoked);
  }

  /** Returns to the server's version where that has the accepted writes, and drops the branches that have expired. */
  #endBranches(staged: Staged, coveredIds: ReadonlySet<string>, mayBeRevoked: boolean): void {
    for (const { key } of this.session.store.editedRows()) {
      staged.update(key, (row) => expireMergedBranch(catchUp(row, coveredIds), mayBeRevoked));
    }
  }

  /** Acts on those of the accepted writes that have waited in vain for their etags. */
  async #settleOverdue(earlierIds: ReadonlySet<string>): Promise<void> {
    const { store, signal } = this.session;
    if (signal.aborted) return;

    const hasDeparted = (row: Row) => !row.remote && awaitedReceipt(row)?.etag === this.#departures.get(row.key);
    const isPaused = this.#all("remote").every(({ status }) => status.state === "paused");
    // No further event will tell of a write that has taken its document out of the result, or of any while paused.
    const settled = store.editedRows().filter((row) => awaitedReceipt(row) && (isPaused || hasDeparted(row)));
    if (settled.length > 0) {
      const ids = new Set(settled.flatMap((row) => awaitedReceipt(row)?.editId ?? []));
      await store.update((staged) => this.#endBranches(staged, ids, isPaused), DRAINING);
      for (const { key } of settled) this.#departures.delete(key);
    }

    if (this.#isLive() && [...this.#awaitedIds()].some((id) => earlierIds.has(id))) this.connection.restartSoon();
  }

  async #eraseUnwantedLater(): Promise<void> {
    this.#sameWishes.abort();
    this.#sameWishes = new AbortController();
    const signal = AbortSignal.any([this.session.signal, this.#sameWishes.signal]);

    // Without a server, the user could not get those documents back.
    do await pause(UNWANTED_KEPT_MS, signal);
    while (!signal.aborted && !this.#isLive());
    // The next session tries again.
    if (!signal.aborted) await this.#erase(this.#unwanted()).catch(() => undefined);
  }

  #erase(results: readonly StoredResult[]): Promise<void> {
    const erased = eraseResults(this.session.store, results);
    this.#erasing = Promise.allSettled([this.#erasing, erased]).then(() => undefined);
    return erased;
  }

  #unwanted(): StoredResult[] {
    const { rows, positions } = this.session.store;
    return StoredResult.allIn(rows.values(), positions).filter(({ name }) => !this.#subscriptions.has(name));
  }

  /** Those of the documents, as opposed to their conflicts. */
  #readers(): Reader[] {
    return this.#all("remote").flatMap(({ reader }) => reader ?? []);
  }

  /** Whether some query is live, and no connected one is still catching up. */
  #isLive(): boolean {
    const isAnyLive = this.#all("remote").some(({ status }) => status.state === "live");
    return isAnyLive && this.#readers().every(({ isCaughtUp }) => isCaughtUp);
  }

  #hasSeveralQueries(): boolean {
    return this.#all("remote").length > 1;
  }

  #isOutboxLong(): boolean {
    return this.session.store.editedRows().filter(hasQueuedEdits).length > LONG_OUTBOX_DOCUMENTS;
  }

  #awaitedIds(): Set<string> {
    return new Set(this.session.store.editedRows().flatMap((row) => awaitedReceipt(row)?.editId ?? []));
  }
}

function isOpen({ subscription, reader }: Part): boolean {
  return subscription.reader === reader;
}

function expireMergedBranch(row: Row, mayBeRevoked: boolean): Row {
  if (row.branch?.mergedAtMs === undefined) return row;
  const isOld = Math.abs(Date.now() - row.branch.mergedAtMs) > MERGED_KEPT_MS;
  return (mayBeRevoked && !row.remote) || isOld ? dropMergedBranch(row) : row;
}

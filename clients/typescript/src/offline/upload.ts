/**
 * Sends the outbox in batches. A batch has a [chain](./batch.ts) of edits for each of its documents, and the next chain
 * of a document leaves only after the outcome of the previous one.
 *
 * A batch takes as long as its slowest write, which can wait seconds for its base. So documents wait in two *lanes*,
 * each with requests of its own:
 *
 *     a queued edit --> main lane ---------------------------------------> accepted or refused
 *                           '-- the write alone fails --> retry lane ------^
 *
 * An accepted edit that too few servers hold stays in the outbox, but [does not hold up](./unreplicated.ts) the next.
 */

import { isFromKnot, KnotError } from "../error.js";
import type { Route } from "../failover.js";
import { backOff, pause } from "../pacing.js";
import {
  BATCH_WRITES_MAX,
  Batches,
  type BatchWrite,
  encodeWrite,
  fitsBatch,
  type Outcomes,
  PREVIOUS,
  readLatest,
  type Taken,
} from "./batch.js";
import { type FinalOutcome, type NextEdit, Outbox } from "./outbox.js";
import { accept, countOpen, isInvalidResult, lacksCorrection, mayMoveAfter, type Receipt } from "./row.js";
import { asKnotError, type Session } from "./session.js";
import { Unreplicated } from "./unreplicated.js";

/** The server works on one batch while the browser handles the other. */
const MAIN_REQUESTS = 2;
/** A user who has emptied a required field usually types again within this time. */
const CORRECTION_WAIT_MS = 3000;
/** A user edits only a few documents at once. More writes in a batch are a backlog, which nobody watches. */
const WATCHED_WRITES_MAX = 4;
/**
 * An edit stays open this long for each earlier one that waits for replicas. Sent edits no longer combine, so a steady
 * typist would otherwise fill the document's queue within an hour. This way, it takes over five days.
 */
const OPEN_MS_PER_UNREPLICATED = 10;
/** A retry would get the same answer. */
const REFUSALS = ["invalid", "forbidden", "not-found", "deleted", "conflict", "unprocessable"];

interface FinalChain extends FinalOutcome {
  /** Of the edits before this one in its chain. */
  readonly earlier?: readonly Receipt[];
}

/** Documents that wait for a batch. */
class Lane {
  readonly keys = new Set<string>();
  /** Halves when a request fails, in case the cause is its size or one of its writes. */
  writesMax = BATCH_WRITES_MAX;
  /** How many requests in a row have failed. */
  failures = 0;

  constructor(
    readonly route: Route,
    public freeRequests: number,
  ) {}

  hasRoom(writes: readonly BatchWrite[], next: BatchWrite): boolean {
    return writes.length < this.writesMax && fitsBatch(writes, next);
  }
}

export class Upload {
  readonly #outbox: Outbox;
  readonly #batches: Batches;
  readonly #unreplicated: Unreplicated;
  readonly #main: Lane;
  readonly #retries: Lane;
  /** The documents with an edit under way, each with the number of times that it has failed alone. */
  readonly #active = new Map<string, number>();
  /** Why the last attempt for each of those documents has failed. */
  readonly #errors = new Map<string, KnotError>();

  constructor(
    readonly session: Session,
    readonly onError: (error: KnotError | undefined) => void,
  ) {
    this.#outbox = new Outbox(session, () => this.#announce());
    this.#batches = new Batches(session);
    this.#unreplicated = new Unreplicated(session, this.#batches, {
      onReplicated: (key, receipts) => this.#outbox.record(acceptances(key, receipts), false),
      onErrorChange: () => this.#announce(),
      onRepeated: () => this.#findEdits(),
    });
    this.#main = new Lane(session.route, MAIN_REQUESTS);
    this.#retries = new Lane(session.route.fork(), 1);
  }

  /** Runs until the session ends. */
  async run(): Promise<void> {
    const unsubscribe = this.session.store.observers.subscribe(() => this.#findEdits());
    this.#findEdits();
    await pause(Infinity, this.session.signal);
    unsubscribe();
  }

  #findEdits(): void {
    const rows = this.session.store.editedRows().filter(({ key }) => !this.#active.has(key) && this.#next(key));
    rows.sort((one, other) => (one.branch?.createdAtMs ?? 0) - (other.branch?.createdAtMs ?? 0));
    for (const { key } of rows) {
      this.#active.set(key, 0);
      if (this.#next(key)?.isOpen) void this.#seal(key);
      else this.#main.keys.add(key);
    }
    this.#startBatches(this.#main);
  }

  #next(key: string): NextEdit | undefined {
    const unreplicated = this.#unreplicated.receiptsOf(key);
    const next = this.#outbox.next(key, unreplicated);
    // Otherwise the outbox seals the edit, when it stores the outcome of the previous one.
    return next?.isOpen && !unreplicated ? undefined : next;
  }

  async #seal(key: string): Promise<void> {
    const { signal } = this.session;
    await pause((this.#unreplicated.receiptsOf(key)?.size ?? 0) * OPEN_MS_PER_UNREPLICATED, signal);
    if (signal.aborted) return;

    try {
      await this.#outbox.seal(key);
      this.#finish(key);
      this.#findEdits();
    } catch (error) {
      await this.#retry(key, asKnotError(error));
    }
  }

  #startBatches(lane: Lane): void {
    while (lane.freeRequests > 0 && lane.keys.size > 0 && !this.session.signal.aborted) {
      const writes = this.#takeWrites(lane);
      if (writes.length > 0) void this.#send(lane, writes);
    }
  }

  /** Removes the documents of the next batch from the lane. */
  #takeWrites(lane: Lane): BatchWrite[] {
    const writes: BatchWrite[] = [];
    for (const key of lane.keys) {
      const next = this.#next(key);
      if (!next) {
        // The application has discarded the edits while they waited.
        this.#finish(key);
      } else if (next.isOpen) {
        void this.#seal(key);
      } else if (next.base === undefined) {
        void this.#record([{ key, editId: next.id, outcome: baseGone() }]);
      } else {
        const write = encodeWrite(key, next.base, next);
        if (!lane.hasRoom(writes, write)) break;
        writes.push(write);
        if (this.#batches.takesChains) this.#addChain(lane, writes, write);
      }
      lane.keys.delete(key);
    }
    return writes;
  }

  /** Adds the edits that follow `first`, as far as the batch has room. */
  #addChain(lane: Lane, writes: BatchWrite[], first: BatchWrite): void {
    for (const queued of this.#outbox.after(first.key, first.editId)) {
      const write = encodeWrite(first.key, PREVIOUS, queued);
      if (!lane.hasRoom(writes, write)) return;
      writes.push(write);
    }
  }

  async #send(lane: Lane, writes: BatchWrite[]): Promise<void> {
    lane.freeRequests--;
    try {
      void this.#settle(await this.#batches.send(lane.route, writes));
      lane.failures = 0;
      lane.writesMax = Math.min(2 * lane.writesMax, BATCH_WRITES_MAX);
    } catch (error) {
      await this.#onFailedRequest(lane, writes, lastFailure(error));
    }

    lane.freeRequests++;
    this.#startBatches(lane);
  }

  /** The request keeps its turn during the pause, so a long outbox causes no storm of requests. */
  async #onFailedRequest(lane: Lane, writes: BatchWrite[], error: KnotError): Promise<void> {
    const lacksRoute = error.status === 404;
    const mayFitInParts = error.status === 413 && writes.length > 1;
    if (isRefusal(error) && !lacksRoute && !mayFitInParts) {
      const firsts = writes.filter(({ base }) => base !== PREVIOUS);
      return this.#settle(new Map(firsts.map((write) => [write, error])));
    }

    // The server runs an earlier release, but the next one may not.
    if (lacksRoute && error.server !== undefined) lane.route.passOver(error.server);
    lane.writesMax = Math.ceil(writes.length / 2);
    for (const { key } of writes) this.#report(key, error);

    await backOff(lane.failures++, this.session.signal);
    for (const { key } of writes) lane.keys.add(key);
  }

  /** Records the final outcomes, and retries the other writes. */
  async #settle(outcomes: Outcomes): Promise<void> {
    const finals: FinalChain[] = [];
    for (const [write, answer] of outcomes) {
      const { key, editId } = write;
      if (answer instanceof KnotError) {
        const refused = { key, editId, outcome: answer };
        if (!isRefusal(answer)) void this.#retry(key, answer);
        else if (isInvalidResult(answer)) void this.#recordUnlessCorrected(refused);
        else finals.push(refused);
        continue;
      }

      const accepted = { key, editId, outcome: answer.receipt, earlier: answer.earlier };
      const isWatched = outcomes.size <= WATCHED_WRITES_MAX;
      if (!answer.isReplicated) this.#onUnreplicated(write, answer);
      else if (isWatched && this.#hidesOthers(key, answer)) void this.#recordWithLatest(accepted);
      else finals.push(accepted);
    }
    await this.#record(finals);
  }

  #onUnreplicated(write: BatchWrite, taken: Taken): void {
    // The receipts of the edits before the chain may have been forgotten during the request.
    const first = taken.earlier[0] ?? taken.receipt;
    if (this.#next(write.key)?.id === first.editId) this.#unreplicated.add(write, taken);
    this.#finish(write.key);
  }

  /** Whether others have changed the document, and further writes keep the mirror from showing that. */
  #hidesOthers(key: string, { earlier, receipt }: Taken): boolean {
    if (receipt.etag === receipt.base) return false;

    // After a single write, the feed shows the changes. If the branch has had several, the next may be on its way.
    let row = this.session.store.rows.get(key) ?? { key };
    for (const each of earlier) row = accept(row, each);
    const hasSeveralEdits = row.branch?.receipt !== undefined || countOpen(row) > 0;
    return hasSeveralEdits && mayMoveAfter(row, receipt.editId);
  }

  async #recordWithLatest(final: FinalChain): Promise<void> {
    await this.#record([{ ...final, latest: await readLatest(this.session, final.key) }]);
  }

  /** Gives the user a moment for a correction. The row then joins the two, instead of refusing them. */
  async #recordUnlessCorrected(final: FinalOutcome & { outcome: KnotError }): Promise<void> {
    const { store, signal } = this.session;
    const { key, editId, outcome } = final;
    const isCorrected = () => !lacksCorrection(store.rows.get(key) ?? { key }, editId, outcome);
    const patience = AbortSignal.any([signal, AbortSignal.timeout(CORRECTION_WAIT_MS)]);
    await store.observers.until(isCorrected, patience).catch(() => undefined);
    await this.#record([final]);
  }

  async #record(finals: readonly FinalChain[]): Promise<void> {
    // The feed is about to change the same rows. A receipt that is lost meanwhile costs only a retry.
    const mayDefer = this.#main.keys.size > 0;
    await this.#outbox.record(
      finals.flatMap((final) => this.#withEarlier(final)),
      mayDefer,
    );

    for (const { key, editId, outcome } of finals) {
      if (!(outcome instanceof KnotError)) this.#unreplicated.forget(key);
      // A refusal counts only once no earlier edit waits for replicas.
      if (outcome instanceof KnotError && this.#next(key)?.id === editId) void this.#retry(key, outcome);
      else this.#finish(key);
    }
    this.#findEdits();
  }

  /** The servers that hold an edit also hold the earlier ones of its document. */
  #withEarlier({ earlier = [], ...final }: FinalChain): FinalOutcome[] {
    if (final.outcome instanceof KnotError) return [final];
    const unreplicated = this.#unreplicated.receiptsOf(final.key)?.values() ?? [];
    return [...acceptances(final.key, [...unreplicated, ...earlier]), final];
  }

  async #retry(key: string, error: KnotError): Promise<void> {
    const failures = this.#active.get(key) ?? 0;
    this.#active.set(key, failures + 1);
    this.#report(key, error);
    // Another server may hold the base, or be less busy.
    if (error.server !== undefined && (error.status ?? 0) >= 500) this.#retries.route.passOver(error.server);

    await backOff(failures, this.session.signal);
    this.#retries.keys.add(key);
    this.#startBatches(this.#retries);
  }

  #finish(key: string): void {
    this.#active.delete(key);
    this.#report(key, undefined);
  }

  #report(key: string, error: KnotError | undefined): void {
    if (error) this.#errors.set(key, error);
    else if (!this.#errors.delete(key)) return;
    this.#announce(error);
  }

  #announce(latest?: KnotError): void {
    this.onError(latest ?? this.#errors.values().next().value ?? this.#outbox.error ?? this.#unreplicated.error);
  }
}

function acceptances(key: string, receipts: readonly Receipt[]): FinalOutcome[] {
  return receipts.map((receipt) => ({ key, editId: receipt.editId, outcome: receipt }));
}

/** The error of a proxy or a captive portal says nothing about the write, unless it is about its size. */
function isRefusal(error: KnotError): boolean {
  return error.status === 413 || (isFromKnot(error) && REFUSALS.includes(error.kind));
}

function baseGone(): KnotError {
  const error = "the server has trimmed the version that this write edits";
  const hint = "read the document, and edit it again";
  return new KnotError("conflict", error, { body: { error, hint, base: "gone" } });
}

/** The upload repeats every edit, so it reports the cause of an unknown outcome instead. */
function lastFailure(thrown: unknown): KnotError {
  const error = asKnotError(thrown);
  return error.kind === "outcome-unknown" ? asKnotError(error.cause) : error;
}

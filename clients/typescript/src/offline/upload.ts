/** Sends the outbox: the edits of one document in order, and several documents at once. */

import { Collection, type WriteOptions, type Written } from "../collection.js";
import { isFromKnot, KnotError } from "../error.js";
import { backOff, Limiter, pause } from "../pacing.js";
import { segment } from "../request.js";
import type { Edit } from "./edits.js";
import { accept, refuse, type Row, toReason } from "./row.js";
import { asKnotError, type Session } from "./session.js";

/** A few more than a browser has connections, so that none of them idles. */
const REQUESTS_MAX = 8;
/** Their pauses add up to 6 s. Then other documents go first, in case the failure concerns only this one. */
const RETRIES_PER_TURN = 6;
/** A retry would get the same answer. */
const REFUSALS = ["invalid", "forbidden", "not-found", "deleted", "conflict", "unprocessable"];

/** How the answer of a server changes the row. */
type Outcome = (row: Row) => Row;

export class Upload {
  readonly #collection: Collection<object>;
  readonly #requests = new Limiter(REQUESTS_MAX);
  /** The keys for which {@link #drain} runs. */
  readonly #draining = new Set<string>();
  /** Why the last attempt for each of those keys has failed. */
  readonly #errors = new Map<string, KnotError>();

  constructor(
    readonly session: Session,
    readonly onError: (error: KnotError | undefined) => void,
  ) {
    const { collection, zone } = session.store.header.subject;
    this.#collection = new Collection(session.route, collection, zone);
  }

  /** Runs until the session ends. */
  async run(): Promise<void> {
    const unsubscribe = this.session.store.observers.subscribe(() => this.#startDrains());
    this.#startDrains();
    await pause(Infinity, this.session.signal);
    unsubscribe();
  }

  #startDrains(): void {
    const rows = this.session.store.editedRows().filter(({ key }) => !this.#draining.has(key) && this.#hasWork(key));
    rows.sort((one, other) => (one.branch?.createdAtMs ?? 0) - (other.branch?.createdAtMs ?? 0));
    for (const { key } of rows) void this.#drain(key);
  }

  #hasWork(key: string): boolean {
    return !this.session.signal.aborted && Boolean(this.session.store.rows.get(key)?.branch?.queue.length);
  }

  /** Sends the edits of one document. Each outcome is on disk before the next edit leaves. */
  async #drain(key: string): Promise<void> {
    const { store, route, signal } = this.session;
    this.#draining.add(key);

    for (let retries = 0; this.#hasWork(key);) {
      try {
        const outcome = await this.#requests.admit(undefined, () => this.#sendWhenReachable(key));
        await store.update((draft) => {
          draft.update(key, outcome);
          draft.header = { ...draft.header, causalToken: route.cluster.ledger.exportLatest() };
        });
        retries = 0;
        this.#report(key, undefined);
      } catch (error) {
        this.#report(key, lastFailure(error));
        await backOff(retries++, signal);
      }
    }

    this.#draining.delete(key);
    this.#report(key, undefined);
  }

  /** While no server answers, this keeps its turn for some retries. A long outbox then causes no storm of requests. */
  async #sendWhenReachable(key: string): Promise<Outcome> {
    for (let retries = 0; ; retries++) {
      this.session.signal.throwIfAborted();
      try {
        return await this.#send(key);
      } catch (thrown) {
        const error = lastFailure(thrown);
        if (error.body?.base === "behind" || retries === RETRIES_PER_TURN) throw error;
        this.#report(key, error);
        await backOff(retries, this.session.signal);
      }
    }
  }

  /** Sends the first queued edit. Fails if that needs another attempt. */
  async #send(key: string): Promise<Outcome> {
    const { store, route, options, signal } = this.session;
    const branch = store.rows.get(key)?.branch;
    // The application has discarded the edits while they waited for their turn.
    if (!branch?.queue[0]) return (row) => row;

    const { id, edit } = branch.queue[0];
    if (branch.base === undefined) {
      const message = "the server has trimmed the version that this write edits";
      return (row) => refuse(row, id, { kind: "conflict", message, body: { error: message, base: "gone" } });
    }

    try {
      const wanted = { base: branch.base, idempotencyKey: id, replicas: options.replicas, signal };
      const { etag, base, replicated } = await this.#request(key, edit, wanted);
      if (!replicated) throw new KnotError("unavailable", "too few servers hold the write");

      const causalToken = route.cluster.ledger.tokenOf(`${store.header.subject.path}/${segment("the key", key)}`);
      return (row) => accept(row, { editId: id, etag, base, causalToken });
    } catch (error) {
      if (!isRefusal(error)) throw error;
      return (row) => refuse(row, id, toReason(error));
    }
  }

  #request(key: string, edit: Edit, options: WriteOptions): Promise<Written> {
    switch (edit.type) {
      case "put":
        return this.#collection.put(key, edit.value, options);
      case "merge":
        return this.#collection.merge(key, edit.patch, options);
      case "patch":
        return this.#collection.patch(key, edit.operations, options);
      case "increment":
        return this.#collection.increment(key, edit.pointer, edit.by, options);
      case "delete":
        return this.#collection.delete(key, options);
    }
  }

  #report(key: string, error: KnotError | undefined): void {
    if (error) this.#errors.set(key, error);
    else if (!this.#errors.delete(key)) return;
    this.onError(error ?? this.#errors.values().next().value);
  }
}

/** The error of a proxy or a captive portal says nothing about the write, unless it is about its size. */
function isRefusal(error: unknown): error is KnotError {
  if (error instanceof KnotError && (error.status === 413 || error.status === 414)) return true;
  return isFromKnot(error) && REFUSALS.includes(error.kind);
}

/** An unknown outcome is no news here, because every edit is repeated. */
function lastFailure(thrown: unknown): KnotError {
  const error = asKnotError(thrown);
  return error.kind === "outcome-unknown" ? asKnotError(error.cause) : error;
}

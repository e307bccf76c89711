/** The offline mirror as an application uses it. */

import type { Client } from "../client.js";
import { Collection, type Conflict, type MergePatch, type PatchOperation, randomKey } from "../collection.js";
import { KnotError, positive } from "../error.js";
import type { CallOptions } from "../failover.js";
import { decodeJson, encodeJson } from "../json.js";
import { pause } from "../pacing.js";
import { headerValue, segment } from "../request.js";
import { resultLimits } from "../result.js";
import type { OfflineQuery } from "./database.js";
import { Draft } from "./draft.js";
import type { Edit } from "./edits.js";
import { eraseJournals, recover, recoverAll } from "./journal.js";
import { isStoreFull } from "./reserve.js";
import { discard, discardBranch, type Row, shownBranch, shownValue, type Unsent, unsentOf } from "./row.js";
import { copyQuery, Selection } from "./selection.js";
import type { SyncOptions } from "./session.js";
import { DRAINING, erase, Store, type UnsentInCollection } from "./store.js";
import { Sync } from "./sync.js";
import { Uncommitted, untilCommitted } from "./uncommitted.js";
import { Version } from "./version.js";

/** How long a logout waits for the store before it ends the session all the same. */
const ERASE_WAIT_MS = 5000;

export interface OfflineOptions extends SyncOptions {
  /** By default, all documents that the user may read. Each mirror has a query of its own. */
  query?: OfflineQuery;
}

export interface OfflineWriteOptions<T extends object> {
  /** The {@link OfflineMirror.version} that you have edited. By default, it is what the mirror shows at the call. */
  base?: Version<T>;
}

export type OfflineState =
  /** It follows a server's changes as they happen. */
  | "live"
  /** It shows what it has stored while it connects. */
  | "stale"
  /** The login has expired, the user has lost access, or the result exceeds a limit. It still takes writes. */
  | "paused"
  /** Reading and writing throw {@link OfflineMirror.error}. */
  | "ended";

/** If several apply to a document, it has the first of these. */
export type DocumentStatus = "pending" | "refused" | "conflict" | "synced";

/**
 * The documents of a collection and the user's unsent writes, in IndexedDB. Reads show a write as soon as its call
 * returns. Its promise resolves once it is on the local disk, or rejects after the mirror has taken it back. Do not
 * modify the values that you read.
 */
export class OfflineMirror<T extends object> implements Iterable<[string, T]> {
  readonly #sync: Sync;
  readonly #uncommitted: Uncommitted;
  readonly #selection: Selection;
  readonly #closing = new AbortController();
  /** Aborts with the reason why the mirror has ended. */
  readonly #ended: AbortSignal;

  private constructor(sync: Sync, selection: Selection) {
    this.#sync = sync;
    this.#selection = selection;
    this.#uncommitted = new Uncommitted(sync.store, sync.route.cluster.bigints);
    this.#ended = AbortSignal.any([this.#closing.signal, sync.store.closed]);
  }

  /** Resolves once the stored documents are readable, without waiting for a server. */
  static async open<T extends object>(collection: Collection<T>, options: OfflineOptions): Promise<OfflineMirror<T>> {
    const checked = { ...options, ...resultLimits(options), login: { ...options.login } };
    if (options.silenceMs !== undefined) positive("silenceMs", options.silenceMs);

    const { route, subject } = Collection.parts(collection);
    const ownRoute = route.fork();
    ownRoute.token = headerValue("the token", checked.login.token);

    const query = copyQuery(options.query ?? {});
    await untilCommitted(checked.login.userId);
    const store = await Store.open(checked.login.userId, subject, query);
    // A full store must open all the same.
    await recover(store).catch(() => undefined);

    const selection = new Selection(store, query, options.trackConflicts !== false);
    return new OfflineMirror(new Sync(store, ownRoute, checked, query), selection);
  }

  get state(): OfflineState {
    return this.#ended.aborted ? "ended" : this.#sync.status.state;
  }

  /** Why the mirror is not live, or cannot send a write. */
  get error(): KnotError | undefined {
    return (this.#ended.reason as KnotError | undefined) ?? this.#sync.status.error;
  }

  /** The URL of the server in use. */
  get server(): string {
    return this.#sync.status.server;
  }

  /** Whether the store holds a complete result of the query, however old. */
  get isLoaded(): boolean {
    this.#ended.throwIfAborted();
    return this.#selection.isLoaded;
  }

  get query(): OfflineQuery {
    this.#ended.throwIfAborted();
    return this.#selection.query;
  }

  /** Counts the documents. */
  get size(): number {
    return [...this].length;
  }

  get(key: string): T | undefined {
    return shownValue(this.#row(key)) as T | undefined;
  }

  /** The document as the mirror shows it now. Keep it while a user edits its value, and pass it as `base`. */
  version(key: string): Version<T> {
    return new Version(this.#row(key));
  }

  /** Holds the edits of a form until it is saved. A draft needs no closing. */
  draft(key: string): Draft<T> {
    return new Draft(this, key);
  }

  /** Keys and values, in no particular order. */
  *[Symbol.iterator](): Generator<[string, T], void> {
    for (const row of this.#uncommitted.over(this.#store.rows.values())) {
      const value = shownValue(this.#selection.view(row));
      if (value) yield [row.key, value as T];
    }
  }

  status(key: string): DocumentStatus {
    const row = this.#row(key);
    if (shownBranch(row)) return "pending";
    if (row.refused?.length) return "refused";
    return this.conflicts(key).length > 0 ? "conflict" : "synced";
  }

  /** The conflicts of the server's version. They can arrive a moment after its value. */
  conflicts(key: string): readonly Conflict[] {
    const { remote, conflicted } = this.#row(key);
    return (remote && conflicted?.conflicts) ?? [];
  }

  /** The pending writes, and the refused ones, which have a `reason`. */
  unsent(): Unsent<T>[] {
    return [...this.#uncommitted.over(this.#store.editedRows())].flatMap(unsentOf) as Unsent<T>[];
  }

  /** Creates or replaces a document. The server records only how `value` differs from the base. */
  put(key: string, value: T, options?: OfflineWriteOptions<T>): Promise<void> {
    return this.#write(key, { type: "put", value }, options);
  }

  /** Sets the fields of `patch`, and removes those that are null. */
  merge(key: string, patch: MergePatch<T>, options?: OfflineWriteOptions<T>): Promise<void> {
    return this.#write(key, { type: "merge", patch }, options);
  }

  /** Applies a JSON Patch. Its indexes and tests refer to the base. */
  patch(key: string, operations: readonly PatchOperation[], options?: OfflineWriteOptions<T>): Promise<void> {
    return this.#write(key, { type: "patch", operations }, options);
  }

  /** Adds `by` to the counter at `pointer`, such as `/visits`. */
  increment(key: string, pointer: string, by: number, options?: OfflineWriteOptions<T>): Promise<void> {
    return this.#write(key, { type: "increment", pointer, by }, options);
  }

  /** Deletes a document. If it has an edit that the base lacks, the server refuses. */
  delete(key: string, options?: OfflineWriteOptions<T>): Promise<void> {
    return this.#write(key, { type: "delete" }, options);
  }

  /** Forgets an entry of {@link unsent}. A pending write may have reached a server all the same. */
  async discard(id: string): Promise<void> {
    const key = this.unsent().find((unsent) => unsent.id === id)?.key;
    if (key === undefined) return;

    await this.#uncommitted.settled();
    try {
      await this.#store.update((staged) => staged.update(key, (row) => discard(row, id)), DRAINING);
    } catch (error) {
      if (!isStoreFull(error)) throw error;
      // Keeping the accepted edits of a branch needs space, but deleting all of it does not.
      await this.#store.update((staged) => staged.update(key, (row) => discardBranch(row, id)), DRAINING);
    }
  }

  /** Changes the query of this mirror. It shows the old documents until the new result is complete. */
  async select(given: OfflineQuery): Promise<void> {
    const store = this.#store;
    const query = copyQuery(given);
    this.#selection.select(query);
    const posted = this.#sync.select(query);
    store.observers.notify();
    await posted;
  }

  /** Calls `listener` after any change except {@link close}. Returns the function that unsubscribes. */
  subscribe(listener: () => void): () => void {
    return this.#sync.store.observers.subscribe(listener);
  }

  /** Resolves once `condition` holds, and checks it after each change. Rejects if the mirror ends first. */
  async until(condition: () => boolean, { signal }: CallOptions = {}): Promise<void> {
    await this.#store.observers.until(() => {
      this.#ended.throwIfAborted();
      return condition();
    }, signal);
  }

  /** Releases the connections and the memory. Earlier writes still reach the disk, where the outbox stays. */
  close(): void {
    const { store } = this.#sync;
    const reason = new KnotError("closed", "the mirror is closed");
    store.observers.unsubscribeAll();
    this.#closing.abort(reason);
    store.observers.notify();
    void this.#uncommitted.settled().then(() => store.close(reason));
  }

  get #store(): Store {
    this.#ended.throwIfAborted();
    return this.#sync.store;
  }

  #row(key: string): Row {
    this.#ended.throwIfAborted();
    return this.#selection.view(this.#uncommitted.row(key) ?? { key });
  }

  async #write(key: string, given: Edit, { base }: OfflineWriteOptions<T> = {}): Promise<void> {
    segment("the key", key);
    if (base !== undefined && (!(base instanceof Version) || base.key !== key)) {
      throw new KnotError("invalid", "the base must be a version of this document");
    }

    // This copy holds exactly what the server will get, whatever the caller does to the original.
    const edit = decodeJson(encodeJson(given), this.#sync.route.cluster.bigints) as Edit;
    const shown = this.#row(key);
    this.#selection.noteWrite(this.#uncommitted.row(key) ?? { key });
    await this.#uncommitted.add(base ? Version.rowOf(base) : shown, { id: randomKey(), edit });
  }
}

/**
 * Erases the user's store, which ends their mirrors in all tabs, and then logs the client out. If the user has unsent
 * writes in any collection, it only returns them, unless `discardUnsent` is set. The session also ends if the store
 * fails or is blocked.
 */
export async function logout(
  client: Client,
  userId: string,
  { discardUnsent = false, signal }: CallOptions & { discardUnsent?: boolean } = {},
): Promise<UnsentInCollection[]> {
  const answered = new AbortController();
  const erased = eraseUser(userId, discardUnsent);
  const outcome = await Promise.race([erased.catch(() => undefined), pause(ERASE_WAIT_MS, answered.signal)]);
  answered.abort();

  if (!outcome?.length) await client.logout({ signal });
  return erased;
}

/** The writes that are still on their way to the store count as unsent too. */
async function eraseUser(userId: string, discardsUnsent: boolean): Promise<UnsentInCollection[]> {
  await untilCommitted(userId);
  if (!discardsUnsent) await recoverAll(userId);

  const unsent = await erase(userId, discardsUnsent);
  if (unsent.length === 0) eraseJournals(userId);
  return unsent;
}

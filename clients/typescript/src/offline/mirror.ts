/** The offline mirror as an application uses it. */

import type { Client } from "../client.js";
import { Collection, type Conflict, type MergePatch, type PatchOperation, randomKey } from "../collection.js";
import { KnotError, positive } from "../error.js";
import type { CallOptions } from "../failover.js";
import { decodeJson, encodeJson } from "../json.js";
import { headerValue, segment } from "../request.js";
import { resultLimits } from "../result.js";
import type { Edit } from "./edits.js";
import { isStoreFull } from "./reserve.js";
import { discard, discardBranch, enqueue, type Row, shownBranch, shownValue, type Unsent, unsentOf } from "./row.js";
import type { SyncOptions } from "./session.js";
import { type Draft, DRAINING, erase, type OfflineQuery, Store, type UnsentInCollection } from "./store.js";
import { Sync } from "./sync.js";

export interface OfflineOptions extends SyncOptions {
  /** By default, all documents that the user may read. It applies to all tabs, like {@link OfflineMirror.select}. */
  query?: OfflineQuery;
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
 * The documents of a collection and the user's unsent writes, in IndexedDB. A write resolves once it is on the local
 * disk, and reads show it from then on. Do not modify the values that you read.
 */
export class OfflineMirror<T extends object> implements Iterable<[string, T]> {
  readonly #sync: Sync;

  private constructor(sync: Sync) {
    this.#sync = sync;
  }

  /** Resolves once the stored documents are readable, without waiting for a server. */
  static async open<T extends object>(collection: Collection<T>, options: OfflineOptions): Promise<OfflineMirror<T>> {
    const checked = { ...options, ...resultLimits(options), login: { ...options.login } };
    if (options.silenceMs !== undefined) positive("silenceMs", options.silenceMs);

    const { route, subject } = Collection.parts(collection);
    const ownRoute = route.fork();
    ownRoute.token = headerValue("the token", checked.login.token);

    const store = await Store.open(checked.login.userId, subject, options.query ?? {});
    return new OfflineMirror(new Sync(store, ownRoute, checked));
  }

  get state(): OfflineState {
    return this.#sync.store.closed.aborted ? "ended" : this.#sync.status.state;
  }

  /** Why the mirror is not live, or cannot send a write. */
  get error(): KnotError | undefined {
    return (this.#sync.store.closed.reason as KnotError | undefined) ?? this.#sync.status.error;
  }

  /** The URL of the server in use. */
  get server(): string {
    return this.#sync.status.server;
  }

  /** Whether the store holds a complete result of the query, however old. */
  get isLoaded(): boolean {
    return this.#store.positions.remote !== undefined;
  }

  get query(): OfflineQuery {
    return this.#store.header.query;
  }

  /** Counts the documents. */
  get size(): number {
    return [...this].length;
  }

  get(key: string): T | undefined {
    return shownValue(this.#row(key)) as T | undefined;
  }

  /** Keys and values, in no particular order. */
  *[Symbol.iterator](): Generator<[string, T], void> {
    for (const [key, row] of this.#store.rows) {
      const value = shownValue(row);
      if (value) yield [key, value as T];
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
    return this.#store.editedRows().flatMap(unsentOf) as Unsent<T>[];
  }

  /** Creates or replaces a document. The server records only how `value` differs from what the mirror shows. */
  put(key: string, value: T): Promise<void> {
    return this.#write(key, { type: "put", value });
  }

  /** Sets the fields of `patch`, and removes those that are null. */
  merge(key: string, patch: MergePatch<T>): Promise<void> {
    return this.#write(key, { type: "merge", patch });
  }

  /** Applies a JSON Patch. Its indexes and tests refer to what the mirror shows. */
  patch(key: string, operations: readonly PatchOperation[]): Promise<void> {
    return this.#write(key, { type: "patch", operations });
  }

  /** Adds `by` to the counter at `pointer`, such as `/visits`. */
  increment(key: string, pointer: string, by: number): Promise<void> {
    return this.#write(key, { type: "increment", pointer, by });
  }

  /** Deletes a document. If it has an edit that the mirror does not show, the server refuses. */
  delete(key: string): Promise<void> {
    return this.#write(key, { type: "delete" });
  }

  /** Forgets an entry of {@link unsent}. A pending write may have reached a server all the same. */
  async discard(id: string): Promise<void> {
    const key = this.unsent().find((unsent) => unsent.id === id)?.key;
    if (key === undefined) return;

    try {
      await this.#store.update((draft) => draft.update(key, (row) => discard(row, id)), DRAINING);
    } catch (error) {
      if (!isStoreFull(error)) throw error;
      // Keeping the accepted edits of a branch needs space, but deleting all of it does not.
      await this.#store.update((draft) => draft.update(key, (row) => discardBranch(row, id)), DRAINING);
    }
  }

  /** Changes the query in all tabs. The old documents stay until the new result is complete. */
  async select(query: OfflineQuery): Promise<void> {
    await this.#store.select(query);
  }

  /** Calls `listener` after any change except {@link close}. Returns the function that unsubscribes. */
  subscribe(listener: () => void): () => void {
    return this.#sync.store.observers.subscribe(listener);
  }

  /** Resolves once `condition` holds, and checks it after each change. Rejects if the mirror ends first. */
  async until(condition: () => boolean, { signal }: CallOptions = {}): Promise<void> {
    const { observers, closed } = this.#store;
    await observers.until(() => {
      closed.throwIfAborted();
      return condition();
    }, signal);
  }

  /** Releases the connections and the memory. The documents and the outbox stay on disk. */
  close(): void {
    const { store } = this.#sync;
    store.observers.unsubscribeAll();
    store.close(new KnotError("closed", "the mirror is closed"));
  }

  get #store(): Store {
    this.#sync.store.closed.throwIfAborted();
    return this.#sync.store;
  }

  #row(key: string): Row {
    return this.#store.rows.get(key) ?? { key };
  }

  async #write(key: string, given: Edit): Promise<void> {
    segment("the key", key);
    // This copy holds exactly what the server will get, whatever the caller does to the original.
    const edit = decodeJson(encodeJson(given), this.#sync.route.cluster.bigints) as Edit;
    const seen = this.#row(key);
    const change = (draft: Draft) => draft.update(key, (row) => enqueue(row, seen, { id: randomKey(), edit }));
    await this.#store.update(change, { mayUseReserve: edit.type === "delete" });
  }
}

/**
 * Erases the user's store, which ends their mirrors in all tabs, and then logs the client out. If the user has unsent
 * writes in any collection, it only returns them, unless `discardUnsent` is set.
 */
export async function logout(
  client: Client,
  userId: string,
  { discardUnsent = false, signal }: CallOptions & { discardUnsent?: boolean } = {},
): Promise<UnsentInCollection[]> {
  const unsent = await erase(userId, discardUnsent);
  if (unsent.length === 0) await client.logout({ signal });
  return unsent;
}

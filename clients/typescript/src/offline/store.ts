/**
 * The rows of one collection, in IndexedDB and in the memory of each tab. Each user has a database.
 *
 * Every commit has a *revision* number, and a log names the keys that the latest revisions have changed. A transaction
 * first rereads what other tabs have changed, so updates are plain functions of current rows. Memory changes only after
 * the commit. A message between tabs merely starts a transaction, so losing one loses no data.
 *
 * A full store cannot write a new revision number. A commit that only deletes records then erases the log instead. A
 * tab that misses the entry of its own revision thus knows that records may be gone.
 */

import { randomKey } from "../collection.js";
import { KnotError } from "../error.js";
import type { Subject } from "../feed.js";
import { Observers } from "../observers.js";
import {
  Database,
  type Header,
  type OfflineQuery,
  rangeOf,
  storageError,
  TABLES,
  type Transaction,
} from "./database.js";
import { countRecords, diffRecords, joinRecords, type RecordChange } from "./records.js";
import { isStoreFull, padding } from "./reserve.js";
import { type Positions, positionsOfFirstQuery } from "./results.js";
import { type Row, type Unsent, unsentOf } from "./row.js";

/** A tab that is further behind reads all rows again. */
const LOGGED_REVISIONS = 128;
/** How long a deferred update waits for a flush. */
const DEFERRAL_MAX_MS = 400;
/** How long a transaction waits for its turn before the store reports that. */
const BLOCKED_AFTER_MS = 3000;
const RESERVE_KEY = 0;

/** The stores of this tab. A logout closes them before it returns. */
const openStores = new Set<Store>();

export interface UpdateOptions {
  /** The update helps to drain a full store, so it may take the space of the reserve. */
  mayUseReserve?: boolean;
}

export const DRAINING: UpdateOptions = { mayUseReserve: true };

interface Update extends UpdateOptions {
  /** Its caller has been told that it has no effect, so it must not run again. */
  hasThrown?: boolean;
  change: (staged: Staged) => void;
  resolve: () => void;
  reject: (error: unknown) => void;
}

/** The changes of one transaction. */
export class Staged {
  readonly changed = new Map<string, Row>();
  /** Also erases the log, which may name documents that the user has lost. */
  clearsLog = false;

  constructor(
    readonly committed: ReadonlyMap<string, Row>,
    public header: Header,
    public positions: Positions,
  ) {}

  update(key: string, change: (row: Row) => Row): void {
    const before = this.changed.get(key) ?? this.committed.get(key) ?? { key };
    const after = change(before);
    if (after !== before) this.changed.set(key, after);
  }

  changedRecords(): RecordChange[] {
    return [...this.changed].flatMap(([key, row]) => diffRecords(this.committed.get(key) ?? { key }, row));
  }
}

export class Store {
  /** Equal in all tabs that share the store. */
  readonly name: string;
  readonly userId: string;
  readonly observers = new Observers();
  readonly #database: Database;
  readonly #path: string;
  readonly #channel: BroadcastChannel;
  readonly #closed = new AbortController();
  readonly #rows = new Map<string, Row>();
  readonly #edited = new Map<string, Row>();
  #header: Header;
  #positions: Positions = {};
  readonly #updates: Update[] = [];
  readonly #deferred: Update[] = [];
  #isCommitting = false;
  #blockage: KnotError | undefined;
  /** The connection was lost, and no transaction has found the store since. */
  #mayBeRemoved = false;
  #isRefreshDue = false;

  private constructor(userId: string, subject: Subject) {
    this.#database = new Database(userId, { onReplaced: () => this.close(erased()), onLost: () => this.#onLost() });
    this.name = this.#database.name + subject.path;
    this.userId = userId;
    this.#path = subject.path;
    this.#header = { subject, revision: 0, query: {}, causalToken: "" };

    this.#channel = new BroadcastChannel(this.name);
    this.#channel.onmessage = () => this.#refreshSoon();
    openStores.add(this);
  }

  /** Creates the store if the database lacks it. */
  static async open(userId: string, subject: Subject, query: OfflineQuery): Promise<Store> {
    const store = new Store(userId, subject);
    await store.#begin((staged) => {
      if (staged.header.revision === 0) staged.header = { ...staged.header, query, id: randomKey() };
    });
    return store;
  }

  /** Opens a store unless the database lacks it, as it does after a logout. */
  static async openExisting(userId: string, subject: Subject): Promise<Store | undefined> {
    const store = new Store(userId, subject);
    await store.#begin(() => undefined);
    if (store.header.revision > 0) return store;
    store.close(erased());
    return undefined;
  }

  /** A store of this tab that is open and has read its rows. */
  static find(userId: string, { path }: Subject): Store | undefined {
    return [...openStores].find(
      (store) => store.userId === userId && store.#path === path && store.header.revision > 0,
    );
  }

  /** Aborts when the store closes, with a {@link KnotError} as its reason. */
  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  /** Set while a transaction cannot start, as when a tab is frozen inside another. */
  get blockage(): KnotError | undefined {
    return this.#blockage;
  }

  get header(): Header {
    return this.#header;
  }

  get positions(): Positions {
    return this.#positions;
  }

  get rows(): ReadonlyMap<string, Row> {
    return this.#rows;
  }

  /** The rows that have a branch or refused writes. */
  editedRows(): Row[] {
    return [...this.#edited.values()];
  }

  /** Resolves once the change is on disk. `change` can run twice. If it throws, it must have changed nothing. */
  update(change: (staged: Staged) => void, options?: UpdateOptions): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#updates.push({ ...options, change, resolve, reject });
      if (!this.#isCommitting) void this.#commitAll();
    });
  }

  /** Like {@link update}, but waits for the next {@link flush}, so that a row which both change is written once. */
  defer(change: (staged: Staged) => void, options?: UpdateOptions): Promise<void> {
    return new Promise((resolve, reject) => {
      const update = { ...options, change, resolve, reject };
      this.#deferred.push(update);
      setTimeout(() => {
        if (this.#deferred.includes(update)) this.flush(() => undefined, DRAINING).catch(reject);
      }, DEFERRAL_MAX_MS);
    });
  }

  /** Like {@link update}, and commits the deferred updates in the same transaction. */
  flush(change: (staged: Staged) => void, options?: UpdateOptions): Promise<void> {
    this.#updates.push(...this.#deferred.splice(0));
    return this.update(change, options);
  }

  /** Reads the changes of other tabs. */
  refresh(): Promise<void> {
    return this.update(() => undefined, DRAINING);
  }

  close(reason: KnotError): void {
    if (this.closed.aborted) return;
    this.#closed.abort(reason);
    this.#database.close(reason);
    openStores.delete(this);
    if (!this.#isCommitting) this.#release();
    this.observers.notify();
    this.observers.unsubscribeAll();
  }

  async #begin(change: (staged: Staged) => void): Promise<void> {
    try {
      await this.update(change, DRAINING);
    } catch (error) {
      // A full store must open to send its outbox.
      if (isStoreFull(error) && this.#header.revision > 0) return;
      this.close(storageError(error));
      throw error;
    }
  }

  /** A frozen tab still gets messages, so they share one refresh. If it fails, the next one reads the same. */
  #refreshSoon(): void {
    if (this.#isRefreshDue) return;
    this.#isRefreshDue = true;
    const onRead = () => void (this.#isRefreshDue = false);
    this.update(onRead, DRAINING).catch(onRead);
  }

  #onLost(): void {
    if (this.#mayBeRemoved) return;
    this.#mayBeRemoved = true;
    this.#refreshSoon();
  }

  #release(): void {
    this.#channel.close();
    this.#rows.clear();
    this.#edited.clear();
  }

  /** The updates that arrive during one commit share the next. */
  async #commitAll(): Promise<void> {
    this.#isCommitting = true;
    while (this.#updates.length > 0) {
      const updates = this.#updates.splice(0);
      try {
        await this.#commit(updates);
        for (const { resolve } of updates) resolve();
      } catch (error) {
        for (const update of updates) {
          if (isStoreFull(error) && update.mayUseReserve && !update.hasThrown) await this.#retryWithReserve(update);
          else update.reject(storageError(error));
        }
      }
    }

    this.#isCommitting = false;
    if (this.closed.aborted) this.#release();
  }

  async #retryWithReserve(update: Update): Promise<void> {
    try {
      // A full store still allows a transaction that only deletes.
      await this.#database.transact((transaction) => transaction.objectStore("reserve").clear());
      await this.#commit([update], { isFull: true });
      update.resolve();
    } catch (error) {
      update.reject(storageError(error));
    }
  }

  async #commit(updates: Update[], { isFull = false } = {}): Promise<void> {
    const needsReserve = updates.some((update) => !update.mayUseReserve);
    this.closed.throwIfAborted();
    const staged = await this.#database.transact(async (transaction) => {
      const reserve = transaction.objectStore("reserve");
      const [reserveKey, hasChanged] = await Promise.all([
        this.#awaitTurn(reserve.getKey(RESERVE_KEY)),
        this.#readChanges(transaction),
      ]);
      if (hasChanged) this.observers.notify();

      const isChecked = this.#header.checkedRevision === this.#header.revision;
      const positions = isChecked ? this.#positions : positionsOfFirstQuery(this.#positions);
      const staged = new Staged(this.#rows, this.#header, positions);
      for (const update of updates.filter(({ hasThrown }) => !hasThrown)) {
        try {
          update.change(staged);
        } catch (error) {
          update.hasThrown = true;
          update.reject(error);
        }
      }
      const keepsHeader = staged.header === this.#header;
      if (staged.changed.size === 0 && keepsHeader && staged.positions === this.#positions) return undefined;

      const records = staged.changedRecords();
      const names = Object.keys({ ...this.#positions, ...staged.positions });
      const moved = names.filter((name) => staged.positions[name] !== this.#positions[name]);
      const hasPuts =
        records.some(({ record }) => record) || moved.some((name) => staged.positions[name] !== undefined);
      // Other tabs notice such a commit by the number of records, so it must delete one.
      const skipsRevision = isFull && keepsHeader && !hasPuts && records.length > 0;
      const revision = staged.header.revision + 1;
      if (!skipsRevision) staged.header = { ...staged.header, revision, checkedRevision: revision };

      await Promise.all([
        this.#writeRecords(transaction, records),
        ...moved.map((name) => this.#writePosition(transaction, name, staged.positions[name])),
        skipsRevision ? this.#clearLog(transaction) : this.#writeRevision(transaction, staged),
      ]);
      if (needsReserve && reserveKey === undefined) await reserve.put(padding(), RESERVE_KEY);
      return staged;
    });
    if (!staged) return;

    this.#header = staged.header;
    this.#positions = staged.positions;
    for (const row of staged.changed.values()) this.#remember(row);
    this.#channel.postMessage(null);
    this.observers.notify();
  }

  /** Waits for the first request of a transaction, and reports a {@link blockage} if that takes long. */
  async #awaitTurn<T>(request: Promise<T>): Promise<T> {
    const timer = setTimeout(() => {
      this.#blockage = new KnotError("unavailable", "another tab or mirror blocks the browser's store");
      this.observers.notify();
    }, BLOCKED_AFTER_MS);

    try {
      return await request;
    } finally {
      clearTimeout(timer);
      if (this.#blockage) {
        this.#blockage = undefined;
        this.observers.notify();
      }
    }
  }

  /** Returns whether another tab has committed anything. */
  async #readChanges(transaction: Transaction): Promise<boolean> {
    const path = this.#path;
    const known = this.#header.revision;
    const table = transaction.objectStore("rows");
    const log = transaction.objectStore("log");
    const [header, knownEntry] = await Promise.all([
      transaction.objectStore("headers").get(path),
      log.getKey([path, known]),
    ]);
    if (known > 0 && (!header || header.id !== this.#header.id)) {
      const reason = this.#mayBeRemoved ? new KnotError("storage", "the browser has removed the store") : erased();
      this.close(reason);
      throw reason;
    }
    this.#mayBeRemoved = false;
    if (!header) return false;

    // Within one revision, records can only vanish, so their number tells whether any has.
    if (header.revision === known && (knownEntry || (await table.count(rangeOf(path))) === this.#countRecords())) {
      return false;
    }

    const positions = transaction.objectStore("positions");
    const [keys, values] = await Promise.all([positions.getAllKeys(rangeOf(path)), positions.getAll(rangeOf(path))]);

    let rows: Row[];
    if (knownEntry) {
      const entries = await log.getAll(IDBKeyRange.bound([path, known + 1], [path, header.revision]));
      const read = async (key: string) => joinRecords(await table.getAll(rangeOf(path, key)))[0] ?? { key };
      rows = await Promise.all([...new Set(entries.flat())].map(read));
    } else {
      rows = joinRecords(await table.getAll(rangeOf(path)));
      this.#rows.clear();
      this.#edited.clear();
    }

    this.#header = header;
    this.#positions = Object.fromEntries(keys.map(([, name], index) => [name, values[index]]));
    for (const row of rows) this.#remember(row);
    return true;
  }

  #countRecords(): number {
    return [...this.#rows.values()].reduce((sum, row) => sum + countRecords(row), 0);
  }

  async #writeRecords(transaction: Transaction, changes: RecordChange[]): Promise<void> {
    const table = transaction.objectStore("rows");
    await Promise.all(
      changes.map(({ key, name, record }) =>
        record ? table.put(record, [this.#path, key, name]) : table.delete([this.#path, key, name]),
      ),
    );
  }

  async #writePosition(transaction: Transaction, name: string, position: string | undefined): Promise<void> {
    const table = transaction.objectStore("positions");
    await (position === undefined ? table.delete([this.#path, name]) : table.put(position, [this.#path, name]));
  }

  /** The log loses only its oldest entries, so a tab that finds the entry of its revision also finds all later ones. */
  async #writeRevision(transaction: Transaction, { header, changed, clearsLog }: Staged): Promise<void> {
    const path = this.#path;
    const log = transaction.objectStore("log");
    await Promise.all([
      transaction.objectStore("headers").put(header, path),
      clearsLog ? this.#clearLog(transaction) : log.delete([path, header.revision - LOGGED_REVISIONS]),
      log.put(clearsLog ? [] : [...changed.keys()], [path, header.revision]),
    ]);
  }

  #clearLog(transaction: Transaction): Promise<void> {
    return transaction.objectStore("log").delete(rangeOf(this.#path));
  }

  #remember(row: Row): void {
    if (countRecords(row) === 0) this.#rows.delete(row.key);
    else this.#rows.set(row.key, row);

    if (isEdited(row)) this.#edited.set(row.key, row);
    else this.#edited.delete(row.key);
  }
}

/** Unsent writes, and the collection that they belong to. */
export type UnsentInCollection = Unsent & Pick<Subject, "collection" | "zone">;

/**
 * Empties the user's database and ends its stores in all tabs, or returns the writes that prevent that. Deleting the
 * database would wait for every tab, and a frozen one cannot close its connection.
 */
export async function erase(userId: string, discardsUnsent: boolean): Promise<UnsentInCollection[]> {
  const database = new Database(userId);
  // One transaction checks and clears, so that no tab can write in between.
  const check = async (transaction: Transaction) => {
    const paths = await transaction.objectStore("headers").getAllKeys();
    const unsent = discardsUnsent ? [] : await readUnsent(transaction);
    if (unsent.length === 0) await Promise.all(TABLES.map((table) => transaction.objectStore(table).clear()));
    return { paths, unsent };
  };
  const { paths, unsent } = await database.transact(check).finally(() => database.close());
  if (unsent.length > 0) return unsent;

  for (const store of openStores) if (store.userId === userId) store.close(erased());
  for (const path of paths) {
    const channel = new BroadcastChannel(database.name + path);
    channel.postMessage(null);
    channel.close();
  }
  return [];
}

/** The collections that the user's database holds. */
export async function storedSubjects(userId: string): Promise<Subject[]> {
  const database = new Database(userId);
  const read = (transaction: Transaction) => transaction.objectStore("headers").getAll();
  const headers = await database.transact(read).finally(() => database.close());
  return headers.map(({ subject }) => subject);
}

async function readUnsent(transaction: Transaction): Promise<UnsentInCollection[]> {
  const found = [];
  for (const { subject } of await transaction.objectStore("headers").getAll()) {
    const { collection, zone, path } = subject;
    const rows = joinRecords(await transaction.objectStore("rows").getAll(rangeOf(path)));
    for (const unsent of rows.flatMap(unsentOf)) found.push({ ...unsent, collection, zone });
  }
  return found;
}

function isEdited(row: Row): boolean {
  return row.branch !== undefined || Boolean(row.refused?.length);
}

function erased(): KnotError {
  return new KnotError("closed", "the user has logged out, or another tab has replaced the store");
}

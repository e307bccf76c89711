/**
 * One tab's connection to a user's IndexedDB database.
 *
 * A browser can freeze a hidden tab at any moment, and its transaction would then block all other tabs. So a freeze
 * aborts the transaction, which runs again once the tab resumes. A connection that the browser has dropped, as Safari
 * does, is opened again.
 */

import { KnotError } from "../error.js";
import type { FeedQuery, Subject } from "../feed.js";
import { type DBSchema, type IDBPDatabase, type IDBPTransaction, openDB } from "../idb/index.js";
import { Observers } from "../observers.js";
import type { RowRecord } from "./records.js";

export const TABLES = ["headers", "positions", "rows", "log", "reserve"] as const;
/** The names of the errors with which browsers report a lost connection. */
const CONNECTION_ERRORS = ["InvalidStateError", "UnknownError"];

/** Which documents of the collection the mirror holds. */
export type OfflineQuery = Pick<FeedQuery, "prefix" | "where">;

/** A feed, named after the field of the rows that it fills. */
export type FeedName = "remote" | "conflicted";

/** What the store keeps of a collection besides its rows and positions. */
export interface Header {
  readonly subject: Subject;
  /** Tells this store from the one after a logout and a new login. Release 0.1.3 wrote none. */
  readonly id?: string;
  readonly revision: number;
  /** Equals `revision`, unless release 0.1.3 has committed last. */
  readonly checkedRevision?: number;
  /** The query with which the store was created. */
  readonly query: OfflineQuery;
  /** Of the latest accepted writes. */
  readonly causalToken: string;
  /** For the [journals](./journal.ts): the last committed write of each mirror that has written lately. */
  readonly writers?: readonly { writer: string; number: number }[];
}

/** Each key, except that of the reserve, begins with the collection's path. */
interface Schema extends DBSchema {
  headers: { key: string; value: Header };
  positions: { key: [path: string, name: string]; value: string };
  rows: { key: [path: string, key: string, name: string]; value: RowRecord };
  log: { key: [string, number]; value: string[] };
  reserve: { key: number; value: ArrayBuffer };
}

export type Transaction = IDBPTransaction<Schema, typeof TABLES, "readwrite">;

export interface DatabaseEvents {
  /** Another tab deletes or upgrades the database, and waits for this connection to close. */
  onReplaced?: () => void;
  /** The browser has dropped the connection, and may have removed the database. */
  onLost?: () => void;
}

export class Database {
  readonly name: string;
  readonly #events: DatabaseEvents;
  readonly #closed = new AbortController();
  readonly #resumed = new Observers();
  #connection: IDBPDatabase<Schema> | undefined;
  #transaction: Transaction | undefined;
  #isFrozen = false;

  /** The first transaction connects. */
  constructor(userId: string, events: DatabaseEvents = {}) {
    this.name = databaseName(userId);
    this.#events = events;

    const page = pageEvents();
    const { signal } = this.#closed;
    page?.addEventListener("freeze", () => this.#onFreeze(), { signal });
    page?.addEventListener("resume", () => this.#onResume(), { signal });
  }

  /** Commits all requests of `work` to disk, or none. `work` can run again. Calls must not overlap. */
  async transact<T>(work: (transaction: Transaction) => Promise<T>): Promise<T> {
    for (let losses = 0; ;) {
      const attempt: { transaction?: Transaction; isCommitting?: true } = {};
      try {
        const connection = this.#connection ?? (await this.#connect());
        if (this.#isFrozen) await this.#resumed.until(() => !this.#isFrozen, this.#closed.signal);

        const transaction = connection.transaction(TABLES, "readwrite", { durability: "strict" });
        this.#transaction = attempt.transaction = transaction;
        const worked = work(transaction).then((result) => {
          attempt.isCommitting = true;
          return result;
        });
        return (await Promise.all([worked, transaction.done]))[0];
      } catch (thrown) {
        const wasFrozen = attempt.transaction !== this.#transaction;
        if (attempt.transaction) abort(attempt.transaction);
        if (wasFrozen) continue;

        const error = attempt.transaction?.error ?? thrown;
        if (!(error instanceof DOMException) || !CONNECTION_ERRORS.includes(error.name)) throw storageError(error);
        this.#onLoss();
        // A commit that has begun may have succeeded, so repeating it could apply a write twice.
        if (attempt.isCommitting || ++losses > 1) throw storageError(error);
      } finally {
        this.#transaction = undefined;
      }
    }
  }

  /** A running transaction still commits. */
  close(reason?: KnotError): void {
    this.#closed.abort(reason);
    this.#connection?.close();
    this.#connection = undefined;
  }

  async #connect(): Promise<IDBPDatabase<Schema>> {
    this.#closed.signal.throwIfAborted();
    if (!("locks" in navigator)) throw new Error("the page has no Web Locks; serve it over HTTPS");
    const connection = await openDB<Schema>(this.name, 1, {
      upgrade(database) {
        for (const table of TABLES) database.createObjectStore(table);
      },
    });
    if (this.#closed.signal.aborted) connection.close();
    this.#closed.signal.throwIfAborted();

    connection.addEventListener("versionchange", () => (this.#events.onReplaced ?? (() => this.close()))());
    connection.addEventListener("close", () => {
      if (this.#connection === connection) this.#onLoss();
    });
    this.#connection = connection;
    return connection;
  }

  #onLoss(): void {
    if (!this.#connection) return;
    this.#connection.close();
    this.#connection = undefined;
    this.#events.onLost?.();
  }

  #onFreeze(): void {
    this.#isFrozen = true;
    if (this.#transaction && abort(this.#transaction)) this.#transaction = undefined;
  }

  #onResume(): void {
    this.#isFrozen = false;
    this.#resumed.notify();
  }
}

export function databaseName(userId: string): string {
  // All users with the id `undefined` would share one database.
  if (typeof userId !== "string" || userId === "") throw new KnotError("invalid", "the user's id is missing");
  return `knot/${userId}`;
}

/** The source of the events `freeze` and `resume`. A worker has none. */
export function pageEvents(): EventTarget | undefined {
  return (globalThis as { document?: EventTarget }).document;
}

/** The keys that begin with these elements. IndexedDB sorts numbers and strings before arrays. */
export function rangeOf(...prefix: string[]): IDBKeyRange {
  return IDBKeyRange.bound(prefix, [...prefix, []]);
}

export function storageError(cause: unknown): KnotError {
  if (cause instanceof KnotError) return cause;
  return new KnotError("storage", `the browser's store has failed: ${String(cause)}`, { cause });
}

/** Returns false if the transaction is committing or has ended. */
function abort(transaction: Transaction): boolean {
  try {
    transaction.abort();
    return true;
  } catch {
    return false;
  }
}

/**
 * Keeps the writes that a page makes just before it unloads, as in `mirror.merge(key, patch); location.reload()`.
 *
 * A commit to IndexedDB takes several turns of the event loop, which such a page does not get. So it copies its
 * uncommitted writes to a *journal* in `localStorage`, and any mirror of the collection commits them later.
 *
 * Each write must count once, although its own commit may have been under way, and several tabs may read the journal.
 * So a mirror numbers its writes in the order in which they can reach the store, and the store's header has the last
 * number that it holds.
 */

import { randomKey } from "../collection.js";
import { KnotError } from "../error.js";
import { type BigInts, decodeJson, encodeJson } from "../json.js";
import { databaseName } from "./database.js";
import { enqueue, type QueuedEdit, refuseAtOnce, type Row, toReason, versionOnly } from "./row.js";
import { type Staged, Store, storedSubjects } from "./store.js";

/** The header has a number for the mirrors that have written last. A new mirror empties all journals before it writes. */
const WRITERS_MAX = 32;

export interface SeenEdit extends QueuedEdit {
  /** The row that its author saw. */
  readonly seen: Row;
}

interface Entry extends SeenEdit {
  /** The `id` in the header of the store. */
  readonly storeId: string | undefined;
  readonly writer: string;
  readonly number: number;
  readonly bigints: BigInts;
}

/** The journal of one mirror. */
export class Journal {
  readonly #writer = randomKey();
  readonly #numbers = new WeakMap<SeenEdit, number>();
  #lastNumber = 0;
  /** In the order of their numbers. */
  readonly #entries = new Map<SeenEdit, Entry>();

  constructor(
    readonly store: Store,
    readonly bigints: BigInts,
  ) {}

  has(write: SeenEdit): boolean {
    return this.#entries.has(write);
  }

  /** Records in the transaction that it holds these writes. */
  markStaged(staged: Staged, writes: readonly SeenEdit[]): void {
    for (const write of writes) this.#numbers.set(write, ++this.#lastNumber);
    if (writes.length > 0) setLastNumber(staged, this.#writer, this.#lastNumber);
  }

  /** Copies those of the writes that it lacks, as far as they fit. */
  save(writes: readonly SeenEdit[]): void {
    const numbered = writes
      .filter((write) => !this.has(write))
      .map((write) => ({ write, number: this.#numbers.get(write) ?? ++this.#lastNumber }))
      .sort((one, other) => one.number - other.number);

    for (const { write, number } of numbered) {
      const { id, edit, seen } = write;
      const origin = { storeId: this.store.header.id, writer: this.#writer, number, bigints: this.bigints };
      const entry = { ...origin, id, edit, seen: versionOnly(seen) };
      try {
        localStorage.setItem(keyOf(this.store, entry), encodeJson(entry));
      } catch {
        // The later writes may build on this one.
        return;
      }
      this.#entries.set(write, entry);
    }
  }

  /** Adds the saved writes that no other tab has committed. A page needs that if it returns from the browser's cache. */
  replay(staged: Staged): void {
    applyEntries(staged, [...this.#entries.values()]);
  }

  /** Call it once the write is committed or has failed. */
  forget(write: SeenEdit): void {
    const entry = this.#entries.get(write);
    if (entry) localStorage.removeItem(keyOf(this.store, entry));
    this.#entries.delete(write);
  }
}

/** Whether this key of `localStorage` belongs to a journal of the store. */
export function isJournalKey(store: Store, key: string | null): boolean {
  return key?.startsWith(`${store.name} `) === true;
}

/** Commits the journals of a collection, and removes them. If that fails, they stay. */
export async function recover(store: Store): Promise<void> {
  const keys = storageKeys().filter((key) => isJournalKey(store, key));
  if (keys.length === 0) return;

  const entries = keys.flatMap((key) => readEntry(key) ?? []).sort((one, other) => one.number - other.number);
  await store.update((staged) => applyEntries(staged, entries));
  for (const key of keys) localStorage.removeItem(key);
}

/** Commits the journals of all collections of a user. */
export async function recoverAll(userId: string): Promise<void> {
  if (keysOfUser(userId).length === 0) return;

  for (const subject of await storedSubjects(userId)) {
    const store = await Store.openExisting(userId, subject);
    if (store) await recover(store).finally(() => store.close(new KnotError("closed", "the journals are recovered")));
  }
}

export function eraseJournals(userId: string): void {
  for (const key of keysOfUser(userId)) localStorage.removeItem(key);
}

function applyEntries(staged: Staged, entries: readonly Entry[]): void {
  for (const { storeId, writer, number, id, edit, seen } of entries) {
    const isHeld = staged.header.writers?.some((held) => held.writer === writer && held.number >= number);
    // Another id means that the user has logged out since.
    if (isHeld || storeId !== staged.header.id) continue;

    staged.update(seen.key, (row) => {
      try {
        return enqueue(row, seen, { id, edit });
      } catch (error) {
        if (!(error instanceof KnotError)) throw error;
        // No promise is left to reject.
        return refuseAtOnce(row, seen, { id, edit }, toReason(error));
      }
    });
    setLastNumber(staged, writer, number);
  }
}

function setLastNumber(staged: Staged, writer: string, number: number): void {
  const others = staged.header.writers?.filter((held) => held.writer !== writer) ?? [];
  staged.header = { ...staged.header, writers: [...others, { writer, number }].slice(-WRITERS_MAX) };
}

function keyOf(store: Store, { writer, number }: Entry): string {
  return `${store.name} ${writer} ${number}`;
}

/** Returns `undefined` if another tab has just removed the entry, or if it is damaged. */
function readEntry(key: string): Entry | undefined {
  const text = localStorage.getItem(key) ?? "";
  try {
    return decodeJson(text, (JSON.parse(text) as Entry).bigints) as Entry;
  } catch {
    return undefined;
  }
}

function keysOfUser(userId: string): string[] {
  return storageKeys().filter((key) => key.startsWith(`${databaseName(userId)}/api/`));
}

/** A worker has no `localStorage`, and a browser can forbid it. */
function storageKeys(): string[] {
  try {
    return Object.keys(localStorage);
  } catch {
    return [];
  }
}

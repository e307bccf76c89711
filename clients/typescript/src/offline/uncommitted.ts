/**
 * The writes of this tab that are not on disk yet. Reads show them at once, on top of the stored rows.
 *
 * Each document has at most one commit under way, and its later writes share the next. If a write fails, the later ones
 * of its document fail with it, because their author has seen it. If the page unloads, a [journal](./journal.ts) keeps
 * the writes.
 */

import type { BigInts } from "../json.js";
import { isJournalKey, Journal, recover, type SeenEdit } from "./journal.js";
import { enqueue, type QueuedEdit, type Row } from "./row.js";
import type { Staged, Store } from "./store.js";

/** The commits of all mirrors in this tab, with the user of each. */
const commitsInTab = new Map<Promise<void>, string>();

interface Write extends SeenEdit {
  readonly resolve: () => void;
  readonly reject: (error: unknown) => void;
}

interface Overlay {
  /** The stored row with all of these writes. */
  row: Row;
  /** Oldest first. */
  readonly writes: Write[];
}

/** How many writes, from the oldest, have fit a row, and why the next has not. */
interface Applied {
  row: Row;
  count: number;
  failure?: { error: unknown };
}

export class Uncommitted {
  readonly #overlays = new Map<string, Overlay>();
  readonly #commits = new Set<Promise<void>>();
  /** The observers have heard of a change in this turn of the event loop. */
  #notice: "none" | "given" | "due" = "none";
  readonly #journal: Journal;
  #isUnloading = false;

  constructor(
    readonly store: Store,
    bigints: BigInts,
  ) {
    this.#journal = new Journal(store, bigints);

    const options = { signal: store.closed };
    addEventListener("pagehide", () => this.#onPageHide(), options);
    addEventListener("pageshow", () => (this.#isUnloading = false), options);
    addEventListener("storage", (event) => this.#onStorage(event), options);
  }

  /** The row that the tab shows. */
  row(key: string): Row | undefined {
    return this.#overlays.get(key)?.row ?? this.store.rows.get(key);
  }

  /** Replaces those of the stored rows that have uncommitted writes, and adds the rest of those. */
  *over(stored: Iterable<Row>): Generator<Row, void> {
    const overlays = new Map(this.#overlays);
    for (const row of stored) if (!overlays.has(row.key)) yield row;
    for (const { row } of overlays.values()) yield row;
  }

  /** Shows the write, or throws. Resolves once it is on disk. */
  add(seen: Row, next: QueuedEdit): Promise<void> {
    const { key } = seen;
    const row = enqueue(this.row(key) ?? { key }, seen, next);
    const earlier = this.#overlays.get(key);
    const overlay = earlier ?? { row, writes: [] };
    overlay.row = row;
    this.#overlays.set(key, overlay);

    const durable = new Promise<void>((resolve, reject) => overlay.writes.push({ ...next, seen, resolve, reject }));
    if (!earlier) {
      const commit: Promise<void> = this.#commitAll(key, overlay).finally(() => {
        this.#commits.delete(commit);
        commitsInTab.delete(commit);
      });
      this.#commits.add(commit);
      commitsInTab.set(commit, this.store.userId);
    }
    if (this.#isUnloading) this.#saveJournal();
    this.#notify();
    return durable;
  }

  /** Resolves once the present writes are on disk or have failed. */
  async settled(): Promise<void> {
    await Promise.all(this.#commits);
  }

  #onPageHide(): void {
    this.#isUnloading = true;
    this.#saveJournal();
  }

  #saveJournal(): void {
    this.#journal.save([...this.#overlays.values()].flatMap(({ writes }) => writes));
  }

  /** Another tab has unloaded. If its writes cannot be committed now, the next mirror that opens tries again. */
  #onStorage({ key, newValue }: StorageEvent): void {
    if (newValue !== null && isJournalKey(this.store, key)) recover(this.store).catch(() => undefined);
  }

  async #commitAll(key: string, overlay: Overlay): Promise<void> {
    // The caller may open a dialog next. A transaction would block all other tabs until that closes.
    await Promise.resolve();

    const { writes } = overlay;
    while (writes.length > 0) {
      const { count, failure } = await this.#commit(key, [...writes]);
      for (const write of failure ? writes : writes.slice(0, count)) this.#journal.forget(write);
      for (const { resolve } of writes.splice(0, count)) resolve();
      if (failure) for (const { reject } of writes.splice(0)) reject(failure.error);

      // The stored row may have gained the changes of others. A write that no longer fits fails in the next commit.
      overlay.row = applyWrites(this.store.rows.get(key) ?? { key }, writes).row;
      if (writes.length === 0) this.#overlays.delete(key);
      this.#notify();
    }
  }

  async #commit(key: string, writes: readonly Write[]): Promise<Omit<Applied, "row">> {
    let outcome: Omit<Applied, "row"> = { count: 0 };
    const change = (staged: Staged) => {
      this.#journal.replay(staged);
      const others = writes.filter((write) => !this.#journal.has(write));
      staged.update(key, (row) => {
        const applied = applyWrites(row, others);
        outcome = { count: writes.length - others.length + applied.count, failure: applied.failure };
        this.#journal.markStaged(staged, others.slice(0, applied.count));
        return applied.row;
      });
    };

    try {
      await this.store.update(change, { mayUseReserve: writes.every(({ edit }) => edit.type === "delete") });
      return outcome;
    } catch (error) {
      return { count: 0, failure: { error } };
    }
  }

  /**
   * Notifies at once, because a controlled input must get its value before its event ends. Further changes share one
   * later call, so that a loop of writes does not render each, and a listener that writes does not recurse.
   */
  #notify(): void {
    if (this.#notice !== "none") {
      this.#notice = "due";
      return;
    }

    this.#notice = "given";
    queueMicrotask(() => {
      const isDue = this.#notice === "due";
      this.#notice = "none";
      if (isDue) this.#notify();
    });
    this.store.observers.notify();
  }
}

/** Resolves once the user's present writes in this tab are on disk or have failed. */
export async function untilCommitted(userId: string): Promise<void> {
  await Promise.all([...commitsInTab].flatMap(([commit, user]) => (user === userId ? [commit] : [])));
}

function applyWrites(stored: Row, writes: readonly Write[]): Applied {
  let row = stored;
  for (const [count, { seen, id, edit }] of writes.entries()) {
    try {
      row = enqueue(row, seen, { id, edit });
    } catch (error) {
      return { row, count, failure: { error } };
    }
  }
  return { row, count: writes.length };
}

/** Removes documents that the user may no longer read, or that no mirror wants. All of it works in a full store. */

import type { KnotError } from "../error.js";
import { recover } from "./journal.js";
import { isStoreFull } from "./reserve.js";
import { FEEDS, StoredResult } from "./results.js";
import { hasQueuedEdits, refuse, type Row, toReason } from "./row.js";
import { DRAINING, type Staged, Store, storedSubjects } from "./store.js";

/** A user's write can wait for one commit. */
const COMMIT_ROWS_MAX = 2000;

/** Removes these results with their positions. */
export async function eraseResults(store: Store, results: readonly StoredResult[]): Promise<void> {
  let isDone = results.length === 0;
  const step = (remove: typeof removeFromResult) => (staged: Staged) => {
    for (const result of results) staged.positions = result.setPositions(staged.positions, {});
    const keys = firstKeys(staged.committed.values(), (row) => results.some((result) => result.documentOf(row)));
    for (const key of keys) for (const result of results) remove(staged, result, key);
    isDone = keys.length < COMMIT_ROWS_MAX;
    staged.clearsLog ||= isDone;
  };

  while (!isDone) {
    await store.update(step(removeFromResult), DRAINING).catch((error: unknown) => {
      if (!isStoreFull(error)) throw error;
      return store.update(step(removeFromAllResults), DRAINING);
    });
  }
}

/** Deletes a document of this result, which needs no space. Every result that had it then needs a snapshot. */
export function removeFromAllResults(staged: Staged, result: StoredResult, key: string): void {
  staged.update(key, (row) => {
    if (!result.documentOf(row)) return row;
    for (const other of StoredResult.allWith(row, result.feed)) {
      staged.positions = other.setPositions(staged.positions, {});
    }
    return { ...row, [result.feed]: undefined };
  });
}

/** Removes the documents of all collections of a deleted user. No server will take the pending writes any more. */
export async function eraseDocuments(userId: string, reason: KnotError): Promise<void> {
  for (const subject of await storedSubjects(userId)) {
    const store = await Store.openExisting(userId, subject);
    if (!store) continue;
    try {
      await recover(store).catch(() => undefined);
      await store.update(removeAllButOutbox, DRAINING);
      // If the store is full, the writes stay pending.
      await store.update((staged) => refuseAll(store, staged, reason), DRAINING).catch(() => undefined);
    } finally {
      store.close(reason);
    }
  }
}

function removeFromResult(staged: Staged, result: StoredResult, key: string): void {
  staged.update(key, (row) => result.remove(row));
}

function removeAllButOutbox(staged: Staged): void {
  if (Object.keys(staged.positions).length > 0) staged.positions = {};
  staged.clearsLog = true;
  for (const key of staged.committed.keys()) {
    for (const feed of FEEDS) staged.update(key, (row) => (row[feed] ? { ...row, [feed]: undefined } : row));
    staged.update(key, (row) => (row.branch && !hasQueuedEdits(row) ? { ...row, branch: undefined } : row));
  }
}

function refuseAll(store: Store, staged: Staged, reason: KnotError): void {
  for (const { key, branch } of store.editedRows()) {
    const first = branch?.queue[0];
    if (first) staged.update(key, (row) => ({ ...refuse(row, first.id, toReason(reason)), branch: undefined }));
  }
}

function firstKeys(rows: Iterable<Row>, isChosen: (row: Row) => boolean): string[] {
  const keys = [];
  for (const row of rows) {
    if (isChosen(row) && keys.push(row.key) === COMMIT_ROWS_MAX) break;
  }
  return keys;
}

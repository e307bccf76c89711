/** What a download can still store when its commits no longer fit. */

import { removeFromAllResults } from "./erasure.js";
import type { Portion, Reader } from "./reader.js";
import { isSamePositions } from "./results.js";
import { catchUp, dropMergedBranch, hasQueuedEdits } from "./row.js";
import { DRAINING, type Staged, type Store } from "./store.js";

/**
 * Whether a commit may use the reserve. A feed may always remove documents from a full store. Once the outbox is empty,
 * it may finish its writes too.
 */
export function drains(store: Store, { result }: Reader, { changes }: Portion): boolean {
  const isOutboxEmpty = !store.editedRows().some(hasQueuedEdits);
  return [...changes].every(([key, { document }]) => {
    const row = store.rows.get(key);
    if (!document || document.etag === row?.[result.feed]?.etag) return true;
    return isOutboxEmpty && row?.branch !== undefined;
  });
}

/**
 * Stores the parts of a whole snapshot that should not wait for the rest. Erasing lost documents needs no space. A sent
 * document replaces its branch, so it needs only its own space for a moment, if it has a commit to itself.
 *
 * The snapshot includes the accepted edits with `coveredIds`.
 */
export async function makeRoom(store: Store, reader: Reader, coveredIds: ReadonlySet<string>): Promise<void> {
  const part = (keys: string[]) => (staged: Staged) => stagePart(staged, reader, keys, coveredIds);
  if (reader.since === undefined) {
    const lost = [...reader.changes].flatMap(([key, { document }]) => (document ? [] : [key]));
    await store.update(part(lost), DRAINING);
  }
  if (reader.result.feed !== "remote") return;

  for (const row of store.editedRows()) {
    if (row.branch && !hasQueuedEdits(row)) await store.update(part([row.key]), DRAINING);
  }
  // Chromium counts what a failed commit has written, so a small commit should fail before the large one does.
  for (const { key } of store.editedRows().filter(hasQueuedEdits)) await store.update(part([key]));
}

/** Afterwards the stored documents are the result at no position, so the feed starts over. */
function stagePart(staged: Staged, reader: Reader, keys: string[], coveredIds: ReadonlySet<string>): void {
  const { result } = reader;
  const hasPosition = !isSamePositions(result.positionsIn(staged.positions), {});
  if (hasPosition && !reader.isCurrent(staged)) return;

  for (const key of keys) {
    const change = reader.changes.get(key);
    if (change?.document) reader.stage(staged, key, change);
    else if (change) removeFromAllResults(staged, result, key);
    if (result.feed === "remote") staged.update(key, (row) => dropMergedBranch(catchUp(row, coveredIds)));
  }
  if (!keys.some((key) => staged.changed.has(key))) return;
  staged.positions = result.setPositions(staged.positions, {});
  staged.clearsLog ||= keys.some((key) => !staged.changed.get(key)?.[result.feed]);
}

/**
 * Splits a row into the records that IndexedDB holds.
 *
 * A full store refuses every put, even one that shrinks a record, but it allows deletes. So each part of a row that
 * must be removable from a full store is a record of its own: a version from a feed, the branch, the number of its open
 * edits, and each refusal. A record is a row with only that part.
 */

import type { Row } from "./row.js";

const FIELDS = ["remote", "conflicted", "branch"] as const;
/** The record of the open edits. Release 0.1.3 knows only the last of them, and writes the record without a number. */
const OPEN = "isLastEditOpen";

export type RowRecord = Row & { readonly [OPEN]?: true };

export interface RecordChange {
  readonly key: string;
  /** The row's field, or the id of a refusal. */
  readonly name: string;
  /** Missing for a delete. */
  readonly record?: RowRecord;
}

/** The puts and deletes that turn the records of one row into those of the other. */
export function diffRecords(before: Row, after: Row): RecordChange[] {
  const { key } = after;
  const changes: RecordChange[] = [];
  for (const name of FIELDS) {
    if (after[name] && after[name] !== before[name]) changes.push({ key, name, record: { key, [name]: after[name] } });
    if (before[name] && !after[name]) changes.push({ key, name });
  }

  const { openEdits } = after;
  if (openEdits !== before.openEdits) {
    changes.push({ key, name: OPEN, record: openEdits === undefined ? undefined : { key, [OPEN]: true, openEdits } });
  }

  for (const refusal of after.refused ?? []) {
    if (before.refused?.includes(refusal)) continue;
    changes.push({ key, name: refusal.id, record: { key, refused: [refusal] } });
  }
  for (const refusal of before.refused ?? []) {
    if (!after.refused?.includes(refusal)) changes.push({ key, name: refusal.id });
  }
  return changes;
}

export function countRecords(row: Row): number {
  return FIELDS.filter((name) => row[name]).length + (row.openEdits === undefined ? 0 : 1) + (row.refused?.length ?? 0);
}

export function joinRecords(records: readonly RowRecord[]): Row[] {
  const rows = new Map<string, Row>();
  for (const { [OPEN]: isOpen, ...record } of records) {
    const row = rows.get(record.key);
    const refused = record.refused && [...(row?.refused ?? []), ...record.refused];
    refused?.sort((one, other) => one.refusedAtMs - other.refusedAtMs);
    rows.set(record.key, { ...row, ...(isOpen && { openEdits: 1 }), ...record, ...(refused && { refused }) });
  }
  return [...rows.values()];
}

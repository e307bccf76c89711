/**
 * Splits a row into the records that IndexedDB holds.
 *
 * A full store refuses every put, even one that shrinks a record, but it allows deletes. So each part of a row that
 * must be removable from a full store is a record of its own: a version from a feed, the branch, its mark
 * `isLastEditOpen`, and each refusal. A record is a row with only that part.
 */

import type { Row } from "./row.js";

const FIELDS = ["remote", "conflicted", "branch", "isLastEditOpen"] as const;

export interface RecordChange {
  readonly key: string;
  /** The row's field, or the id of a refusal. */
  readonly name: string;
  /** Missing for a delete. */
  readonly record?: Row;
}

/** The puts and deletes that turn the records of one row into those of the other. */
export function diffRecords(before: Row, after: Row): RecordChange[] {
  const { key } = after;
  const changes: RecordChange[] = [];
  for (const name of FIELDS) {
    if (after[name] && after[name] !== before[name]) changes.push({ key, name, record: { key, [name]: after[name] } });
    if (before[name] && !after[name]) changes.push({ key, name });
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
  return FIELDS.filter((name) => row[name]).length + (row.refused?.length ?? 0);
}

export function joinRecords(records: readonly Row[]): Row[] {
  const rows = new Map<string, Row>();
  for (const record of records) {
    const row = rows.get(record.key);
    const refused = record.refused && [...(row?.refused ?? []), ...record.refused];
    refused?.sort((one, other) => one.refusedAtMs - other.refusedAtMs);
    rows.set(record.key, { ...row, ...record, ...(refused && { refused }) });
  }
  return [...rows.values()];
}

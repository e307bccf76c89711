/**
 * Reads and writes in a browser without a connection. `docs/develop/offline.md` states the laws.
 *
 *     any tab     mirror.ts --- write --->  store.ts  <--- documents --- download.ts  \  leader.ts, in one tab,
 *                           <-- read -----  IndexedDB ---- outbox -----> upload.ts    /  for every open collection
 *
 * `sync.ts` connects a mirror with the leader, and `connection.ts` carries the feeds of all downloads. `results.ts` says
 * which queries have a document, and `selection.ts` hides the others from a mirror.
 *
 * `uncommitted.ts` shows a tab's writes until they are stored, and `journal.ts` keeps them if the page unloads first.
 *
 * `row.ts` has the state of one document, and `records.ts` its stored form. `edits.ts` computes the effect of a write,
 * `rebase.ts` moves it onto a later version, and `correction.ts` joins an invalid one with a later one. These five do
 * no I/O.
 *
 * @module
 */

export { type FieldText, showText } from "./caret.js";
export type { OfflineQuery } from "./database.js";
export type { Draft } from "./draft.js";
export type { Edit } from "./edits.js";
export { editLines, type Line, type Lines, textOf } from "./lines.js";
export { logout, OfflineMirror } from "./mirror.js";
export type { DocumentStatus, OfflineOptions, OfflineState, OfflineWriteOptions } from "./mirror.js";
export type { Reason, Unsent } from "./row.js";
export type { UnsentInCollection } from "./store.js";
export type { Version } from "./version.js";

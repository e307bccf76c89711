/**
 * Reads and writes in a browser without a connection. `docs/develop/offline.md` states the laws.
 *
 *     any tab     mirror.ts --- write --->  store.ts  <--- documents --- download.ts  \  the leading tab,
 *                           <-- read -----  IndexedDB ---- outbox -----> upload.ts    /  chosen in sync.ts
 *
 * `row.ts` has the state of one document, `records.ts` its stored form, and `edits.ts` computes the effect of a write.
 * None of them does I/O.
 *
 * @module
 */

export type { Edit } from "./edits.js";
export { type DocumentStatus, logout, OfflineMirror, type OfflineOptions, type OfflineState } from "./mirror.js";
export type { Reason, Unsent } from "./row.js";
export type { OfflineQuery, UnsentInCollection } from "./store.js";

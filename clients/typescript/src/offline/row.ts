/**
 * All that the mirror knows of one document. Rows are immutable, and each function here returns the next one.
 *
 * The first write of a document starts a *branch* at the version that the tab showed. Further writes extend the branch,
 * and readers see its value instead of the server's. Each response names the base of the branch's next edit.
 *
 *               write            last response              the feed has the writes           10 s
 *     no branch -----> sending ----------------> accepted --------------------------> merged ------> no branch
 *                         ^------- write -----------'                                    |
 *                         ^------- write by a tab that still showed the branch ----------'
 */

import type { Written } from "../collection.js";
import { KnotError } from "../error.js";
import type { Reported } from "../result.js";
import { applyEdit, combineEdits, type Edit } from "./edits.js";

/** Each write stores its whole branch again. */
const EDITS_MAX = 10_000;

export interface Row {
  readonly key: string;
  /** From the feed of all documents. */
  readonly remote?: Reported<object>;
  /** From the feed of the documents with conflicts. */
  readonly conflicted?: Reported<object>;
  readonly branch?: Branch;
  /** No tab has sent the branch's last edit, so the next write may combine with it. Never true of the first edit. */
  readonly isLastEditOpen?: boolean;
  /** Oldest first. */
  readonly refused?: readonly Refusal[];
}

export interface Branch {
  /** The id of its first edit. */
  readonly id: string;
  /** The version at which it began. Values with one root differ only by this user's writes. */
  readonly root: string;
  /** When it began, in Unix milliseconds. The outbox sends older branches first. */
  readonly createdAtMs: number;
  /** The version that the first of `queue` edits. Missing if the server could not name it. */
  readonly base: string | undefined;
  readonly baseValue: object | undefined;
  readonly queue: readonly QueuedEdit[];
  /** `baseValue` with all queued edits. */
  readonly value: object | undefined;
  /** Of the last edit that a server has accepted. */
  readonly receipt?: Receipt;
  readonly mergedAtMs?: number;
}

export interface QueuedEdit {
  /** Also its idempotency key. */
  readonly id: string;
  readonly edit: Edit;
}

export interface Receipt extends Pick<Written, "etag" | "base"> {
  readonly editId: string;
  readonly causalToken: string | undefined;
}

/** The fields of a {@link KnotError} that can be stored. */
export type Reason = Pick<KnotError, "kind" | "message" | "status" | "body">;

/** Successive writes of one document that no server is known to have taken. */
export interface Unsent<T = object> {
  /** For `discard`. */
  id: string;
  key: string;
  /** The document after these writes, or `undefined` after a delete. */
  value: T | undefined;
  edits: Edit[];
  /** Why a server has refused the first of the writes. Missing while they are pending. */
  reason?: Reason;
}

interface Refusal extends Unsent {
  /** In Unix milliseconds. */
  refusedAtMs: number;
}

export function toReason({ kind, message, status, body }: KnotError): Reason {
  return { kind, message, status, body };
}

/** The branch, unless it is merged. */
export function shownBranch({ branch }: Row): Branch | undefined {
  return branch?.mergedAtMs === undefined ? branch : undefined;
}

export function shownValue(row: Row): object | undefined {
  return (shownBranch(row) ?? row.remote)?.value;
}

export function hasQueuedEdits({ branch }: Row): boolean {
  return Boolean(branch?.queue.length);
}

/** The last receipt of a branch that waits only for the feed. */
export function awaitedReceipt(row: Row): Receipt | undefined {
  const branch = shownBranch(row);
  return branch?.queue.length === 0 ? branch.receipt : undefined;
}

export function unsentOf(row: Row): Unsent[] {
  const pending = pendingOf(row);
  return [...(row.refused ?? []), ...(pending ? [pending] : [])];
}

/** Adds a write. `seen` is the row that the tab showed when the application made it, and can be older than `row`. */
export function enqueue(row: Row, seen: Row, next: QueuedEdit): Row {
  const branch = branchFor(row, seen, next);
  const value = applyEdit(branch.value, next.edit);

  const last = row.isLastEditOpen ? branch.queue.at(-1) : undefined;
  const combined = last && combineEdits(last.edit, next.edit);
  const queue = combined ? [...branch.queue.slice(0, -1), { id: next.id, edit: combined }] : [...branch.queue, next];
  if (queue.length > EDITS_MAX) throw new KnotError("too-large", `the document has ${EDITS_MAX} unsent writes`);

  return { ...row, branch: { ...branch, queue, value, mergedAtMs: undefined }, isLastEditOpen: queue.length > 1 };
}

/** Stops writes from combining with the last edit, so that it may be sent. */
export function seal(row: Row): Row {
  return row.isLastEditOpen ? { ...row, isLastEditOpen: false } : row;
}

/** A server has taken the first queued edit. */
export function accept(row: Row, receipt: Receipt): Row {
  const [first, ...queue] = row.branch?.queue ?? [];
  if (!row.branch || first?.id !== receipt.editId) return row;

  const baseValue = applyEdit(row.branch.baseValue, first.edit);
  const accepted = { ...row, branch: { ...row.branch, base: receipt.base, baseValue, queue, receipt } };
  return catchUp(queue.length > 1 ? accepted : seal(accepted));
}

/** A server has refused the first queued edit, and so the others have no base. */
export function refuse(row: Row, editId: string, reason: Reason): Row {
  const pending = pendingOf(row);
  if (pending?.id !== editId) return row;
  const refusal = { ...pending, reason, refusedAtMs: Date.now() };
  return { ...discard(row, editId), refused: [...(row.refused ?? []), refusal] };
}

/** Drops the pending or refused writes with this {@link Unsent.id}. */
export function discard(row: Row, id: string): Row {
  const { branch } = row;
  if (branch?.queue[0]?.id !== id) return { ...row, refused: row.refused?.filter((unsent) => unsent.id !== id) };
  if (!branch.receipt) return discardBranch(row, id);

  // The accepted edits stay visible. The new root stops a tab that still shows the dropped ones from building on them.
  return catchUp({ ...seal(row), branch: { ...branch, root: id, queue: [], value: branch.baseValue } });
}

/** Drops the pending writes with this id, and also hides the accepted ones before them until the feed has those. */
export function discardBranch(row: Row, id: string): Row {
  return row.branch?.queue[0]?.id === id ? { ...seal(row), branch: undefined } : row;
}

/** Returns to the server's version if that has all writes of the branch. The feed is known to have `coveredIds`. */
export function catchUp(row: Row, coveredIds?: ReadonlySet<string>): Row {
  const receipt = awaitedReceipt(row);
  if (!row.branch || !receipt) return row;
  if (receipt.etag !== row.remote?.etag && !coveredIds?.has(receipt.editId)) return row;
  return { ...row, branch: { ...row.branch, mergedAtMs: Date.now() } };
}

/** Chooses a branch without any change of another user that the application has not seen. */
function branchFor(row: Row, seen: Row, { id, edit }: QueuedEdit): Branch {
  const seenRoot = shownBranch(seen)?.root ?? seen.remote?.etag ?? "none";
  const hasSeenMerge = !shownBranch(seen) && seen.branch?.id === row.branch?.id;
  if (row.branch?.root === seenRoot && !hasSeenMerge) return row.branch;
  if (!shownBranch(row) && !shownBranch(seen)) return newBranch(seen, id);

  // The version that the tab showed is out of reach. These edits name their fields, so they fit any version.
  if (edit.type === "merge" || edit.type === "increment") return shownBranch(row) ?? newBranch(row, id);
  throw new KnotError("precondition-failed", "the document has just changed; read it again");
}

function newBranch({ remote }: Row, id: string): Branch {
  const base = remote?.etag ?? "none";
  return { id, root: base, createdAtMs: Date.now(), base, baseValue: remote?.value, queue: [], value: remote?.value };
}

function pendingOf({ key, branch }: Row): Unsent | undefined {
  if (!branch?.queue[0]) return undefined;
  return { id: branch.queue[0].id, key, value: branch.value, edits: branch.queue.map(({ edit }) => edit) };
}

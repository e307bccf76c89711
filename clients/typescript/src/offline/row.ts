/**
 * All that the mirror knows of one document. Rows are immutable, and each function here returns the next one.
 *
 * The first write of a document starts a *branch* at the version that the tab showed. Further writes extend the branch,
 * and readers see its value instead of the server's. Each response names the base of the branch's next edit. If others
 * have changed the document meanwhile, the branch [moves](./rebase.ts) onto their version, unless the two clash.
 *
 *               write            last response              the feed has the writes           10 s
 *     no branch -----> sending ----------------> accepted --------------------------> merged ------> no branch
 *                         ^------- write -----------'                                    |
 *                         ^------- write by a tab that still showed the branch ----------'
 */

import type { Conflict, Versioned, Written } from "../collection.js";
import { KnotError } from "../error.js";
import type { Reported } from "../result.js";
import { joinWithCorrection } from "./correction.js";
import { applyEdit, combineEdits, type Edit, parsePointer } from "./edits.js";
import { rebase, tryEdit } from "./rebase.js";
import { fieldOf, type Fields, isEqual } from "./values.js";

/** Each write stores its whole branch again. */
const EDITS_MAX = 10_000;

export interface Row {
  readonly key: string;
  /** From the feeds of documents. */
  readonly remote?: StoredDocument;
  /** From the feeds of the documents with conflicts. */
  readonly conflicted?: StoredDocument;
  readonly branch?: Branch;
  /**
   * So many edits at the end of the branch are *open*: no tab has sent them, so they may still combine or move. Read it
   * with {@link countOpen}.
   */
  readonly openEdits?: number;
  /** Oldest first. */
  readonly refused?: readonly Refusal[];
}

export interface StoredDocument extends Reported<object> {
  /** The ids of the queries whose [results](./results.ts) have it. Missing if that is only the store's first query. */
  queries?: readonly string[];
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

/** A server's version of a document. */
export interface Latest extends Versioned<object> {
  readonly conflicts: readonly Conflict[];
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

/** Whether the values of two rows of one document differ at most by writes of this user. */
export function differsOnlyByOwnWrites(one: Row, other: Row): boolean {
  return rootOf(one) === rootOf(other);
}

/** Adds a write. `seen` is the row that its author saw, and can be older than `row`. */
export function enqueue(row: Row, seen: Row, given: QueuedEdit): Row {
  const { branch, edit } = place(row, seen, given);
  const next = { id: given.id, edit };
  const value = applyEdit(branch.value, next.edit);

  const open = countOpen({ ...row, branch });
  const last = open > 0 ? branch.queue.at(-1) : undefined;
  const combined = last && combineEdits(last.edit, next.edit, () => valueBefore(branch, branch.queue.length - 1));
  const queue = combined ? [...branch.queue.slice(0, -1), { id: next.id, edit: combined }] : [...branch.queue, next];
  if (queue.length > EDITS_MAX) throw new KnotError("too-large", `the document has ${EDITS_MAX} unsent writes`);

  const openEdits = queue.length > 1 ? open + (combined ? 0 : 1) : undefined;
  return { ...row, branch: { ...branch, queue, value, mergedAtMs: undefined }, openEdits };
}

/** The number of open edits. The first edit is never among them. */
export function countOpen({ branch, openEdits = 0 }: Row): number {
  return Math.min(openEdits, Math.max((branch?.queue.length ?? 0) - 1, 0));
}

/** The parts of a row that {@link enqueue} needs of `seen`. Of the queue, it only asks whether that is empty. */
export function versionOnly(seen: Row): Row {
  const branch = shownBranch(seen);
  if (!branch) return { key: seen.key, remote: seen.remote };
  return { key: seen.key, branch: { ...branch, queue: branch.queue.slice(-1) } };
}

/** Lists a write that {@link enqueue} has rejected. */
export function refuseAtOnce(row: Row, seen: Row, { id, edit }: QueuedEdit, reason: Reason): Row {
  const value = tryEdit(shownValue(seen), edit);
  const refusal = { id, key: row.key, value, edits: [edit], reason, refusedAtMs: Date.now() };
  return { ...row, refused: [...(row.refused ?? []), refusal] };
}

/** Keeps the open edits as they are from now on, so that they may be sent. */
export function seal(row: Row): Row {
  return row.openEdits === undefined ? row : { ...row, openEdits: undefined };
}

/** Whether the branch may move onto a later version once this edit is accepted: no tab has sent what follows it. */
export function mayMoveAfter(row: Row, editId: string): boolean {
  return row.branch?.queue[0]?.id === editId && row.branch.queue.length === 1 + countOpen(row);
}

/** A server has taken the first queued edit. `latest` is a version that includes it. */
export function accept(row: Row, receipt: Receipt, latest?: Latest): Row {
  const [first, ...queue] = row.branch?.queue ?? [];
  if (!row.branch || first?.id !== receipt.editId) return row;

  const baseValue = applyEdit(row.branch.baseValue, first.edit);
  const branch = { ...row.branch, base: receipt.base, baseValue, queue, receipt };
  if (!mayMoveAfter(row, first.id)) return catchUp({ ...row, branch });

  // The open edits are the next to leave.
  return catchUp({ ...seal(row), branch: latest ? moveBranch(branch, latest) : branch });
}

/** Whether the edit's result breaks the collection's schema. A later edit may make it valid again. */
export function isInvalidResult({ status, body }: Reason): boolean {
  return status === 422 && body?.field !== undefined;
}

/** Whether the edit is queued, and {@link refuse} would find no later edit to join it with. */
export function lacksCorrection({ branch }: Row, editId: string, reason: Reason): boolean {
  const position = branch?.queue.findIndex(({ id }) => id === editId) ?? -1;
  return branch !== undefined && position >= 0 && !correctedQueue(branch, position, reason);
}

/**
 * A server has refused a queued edit, and so the later ones have no base. While earlier edits wait for replicas, the
 * edit stays in the queue.
 */
export function refuse(row: Row, editId: string, reason: Reason): Row {
  const position = row.branch?.queue.findIndex(({ id }) => id === editId) ?? -1;
  const pending = pendingOf(row);
  if (!row.branch || !pending || position < 0) return row;

  const queue = correctedQueue(row.branch, position, reason);
  if (queue?.length === 0) return discard(row, editId);
  if (queue) {
    const retried = { ...row, branch: { ...row.branch, queue } };
    return queue.length > 1 && queue.at(-1) === row.branch.queue.at(-1) ? retried : seal(retried);
  }
  if (position > 0) return row;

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

export function dropMergedBranch(row: Row): Row {
  return row.branch?.mergedAtMs === undefined ? row : { ...row, branch: undefined };
}

function rootOf(row: Row): string {
  return shownBranch(row)?.root ?? row.remote?.etag ?? "none";
}

/** Chooses the branch for a write, and its edit there. That undoes no change which its author has not seen. */
function place(row: Row, seen: Row, { id, edit }: QueuedEdit): { branch: Branch; edit: Edit } {
  const shown = shownBranch(row) ?? newBranch(row, id);
  const from = shownValue(seen);
  const moved = rebase(edit, { from, onto: shown.value, overwrites: differsOnlyByOwnWrites(seen, row) });
  if (moved) return { branch: shown, edit: moved };

  // The server must get the edit with its own base, in order to list the clash. A row has room for only one branch.
  const fork = shownBranch(row) ? undefined : branchAt(row, seen, id);
  if (fork) return { branch: fork, edit };
  throw new KnotError("precondition-failed", "another write has just changed the same value; read the document again");
}

/** A branch without queued edits at the version that `seen` shows, if a server can name that version. */
function branchAt(row: Row, seen: Row, id: string): Branch | undefined {
  const earlier = shownBranch(seen);
  if (!earlier) return newBranch(seen, id);
  if (earlier.queue.length === 0) return earlier;

  // Its edits have been accepted since.
  return row.branch?.root === earlier.root && isEqual(row.branch.value, earlier.value) ? row.branch : undefined;
}

/** Moves a branch onto a version that has all its accepted edits, unless one of the queued edits clashes with that. */
function moveBranch(branch: Branch, { etag, value: latest, conflicts }: Latest): Branch {
  if (branch.queue.length === 0 && conflicts.length > 0) return branch;
  const conflictedFields = conflicts.map(({ pointer }) => parsePointer(pointer)[0] ?? "");

  const queue: QueuedEdit[] = [];
  let from = branch.baseValue;
  let onto = latest;
  for (const queued of branch.queue) {
    const edit = rebase(queued.edit, { from, onto });
    const value = edit && applyEdit(onto, edit);
    if (!edit || !value) return branch;

    // On the new base, the edit would resolve a conflict whose other value its author has not seen.
    const isChanged = (name: string) => !isEqual(fieldOf(latest as Fields, name), fieldOf(value as Fields, name));
    if (conflictedFields.some(isChanged)) return branch;

    queue.push({ ...queued, edit });
    from = applyEdit(from, queued.edit);
    onto = value;
  }
  return { ...branch, root: etag, base: etag, baseValue: latest, queue, value: onto };
}

/** The queue after {@link joinWithCorrection} for the edit at this position, if its result is invalid. */
function correctedQueue(branch: Branch, position: number, reason: Reason): QueuedEdit[] | undefined {
  if (!isInvalidResult(reason)) return undefined;
  const rest = joinWithCorrection(valueBefore(branch, position), branch.queue.slice(position), reason.body?.field);
  return rest && [...branch.queue.slice(0, position), ...rest];
}

/** The value that the queued edit at this position edits. */
function valueBefore({ baseValue, queue }: Branch, position: number): object | undefined {
  return queue.slice(0, position).reduce((value, { edit }) => applyEdit(value, edit), baseValue);
}

function newBranch({ remote }: Row, id: string): Branch {
  const base = remote?.etag ?? "none";
  return { id, root: base, createdAtMs: Date.now(), base, baseValue: remote?.value, queue: [], value: remote?.value };
}

function pendingOf({ key, branch }: Row): Unsent | undefined {
  if (!branch?.queue[0]) return undefined;
  return { id: branch.queue[0].id, key, value: branch.value, edits: branch.queue.map(({ edit }) => edit) };
}

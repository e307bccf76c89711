/**
 * Joins an edit whose result breaks the schema with the next edit that may correct it, so that the server does not see
 * the value in between. If the joined edit is refused too, the same happens again.
 *
 * A put would turn increments into plain numbers, so the correction overtakes them:
 *
 *     clear the title, add a like, set the title   -->   set the title, add a like
 */

import { applyEdit, combineEdits, type Edit, parsePointer, valueAt } from "./edits.js";
import { rebase, tryEdit } from "./rebase.js";
import type { QueuedEdit } from "./row.js";
import { isEqual } from "./values.js";

/** An edit, and the values before and after it. */
interface Step extends QueuedEdit {
  readonly before: object | undefined;
  readonly after: object | undefined;
}

/**
 * A shorter queue with the same result, or `undefined` if no edit can be joined with the first. `field` points to the
 * invalid value. The joined edit has the id of the correction, which the server has not run.
 */
export function joinWithCorrection(
  base: object | undefined,
  queue: readonly QueuedEdit[],
  field: unknown,
): QueuedEdit[] | undefined {
  const [refused, ...between] = stepsToCorrection(base, queue, field);
  const correction = between.pop();
  if (!refused || !correction) return undefined;

  const { id } = correction;
  const rest = queue.slice(between.length + 2);
  // A delete leaves nothing of the edits before it.
  if (correction.edit.type === "delete") return base ? [{ id, edit: correction.edit }, ...rest] : rest;

  let edit: Edit = correction.edit;
  const overtaken: QueuedEdit[] = [];
  for (const step of between.reverse()) {
    const swapped = swap(step, edit);
    if (!swapped) return undefined;
    edit = swapped.first;
    if (swapped.second) overtaken.unshift({ id: step.id, edit: swapped.second });
  }

  const value = applyEdit(refused.after, edit);
  const joined = combineEdits(refused.edit, edit, () => base) ?? (value && { type: "put", value });
  return joined && [{ id, edit: joined }, ...overtaken, ...rest];
}

/** The steps from the first edit up to its correction. There are none if the queue has no correction. */
function stepsToCorrection(base: object | undefined, queue: readonly QueuedEdit[], field: unknown): Step[] {
  const steps: Step[] = [];
  let before = base;
  for (const queued of queue) {
    const step = { ...queued, before, after: applyEdit(before, queued.edit) };
    if (steps[0] && mayCorrect(step, steps[0].edit, field)) return [...steps, step];
    steps.push(step);
    before = step.after;
  }
  return [];
}

function mayCorrect({ edit, before, after }: Step, refused: Edit, field: unknown): boolean {
  if (refused.type === "increment") {
    const counter = parsePointer(refused.pointer);
    return valueAt(before, counter) !== valueAt(after, counter);
  }

  // An increment joins another kind of edit only if that has left an invalid number in its counter.
  return edit.type !== "increment" || edit.pointer === field;
}

/**
 * Two edits that do the same as `step` and then `next`, in the other order. `second` is missing if `next` overwrites
 * all that `step` has written. Returns `undefined` if the order matters.
 */
function swap(step: Step, next: Edit): { first: Edit; second?: Edit } | undefined {
  const result = applyEdit(step.after, next);
  const withSecond = (first: Edit) => {
    const onto = tryEdit(step.before, first);
    if (!onto) return undefined;
    const candidates = [step.edit, rebase(step.edit, { from: step.before, onto })];
    const second = candidates.find((edit) => edit && isEqual(tryEdit(onto, edit), result));
    return second && { first, second };
  };
  const unchanged = withSecond(next);
  if (unchanged) return unchanged;

  // `next` depends on `step`, as a put does that repeats a counter's new number.
  const first = rebase(next, { from: step.after, onto: step.before, overwrites: true });
  if (!first) return undefined;
  return isEqual(tryEdit(step.before, first), result) ? { first } : withSecond(first);
}

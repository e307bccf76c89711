/**
 * Moves an edit from the version that its author saw onto a later version, so that the page can show both.
 *
 * Ann removes "a" from `["a", "b"]` with a patch of index 0, while Bob inserts "x" at the start. On Bob's version, her
 * edit becomes one that gives `["x", "b"]`.
 *
 * The two *clash* if both have changed one field or element. The edit then stays on its own version, and the server
 * merges it, because only the server can keep both values as a conflict.
 */

import type { PatchOperation } from "../collection.js";
import { KnotError } from "../error.js";
import { Alignment } from "./alignment.js";
import { applyEdit, type Edit, parsePointer, pointerTo } from "./edits.js";
import { fieldOf, type Fields, isEqual, isObject, namesIn } from "./values.js";

export interface Move {
  /** The version that the edit was made on. `undefined` stands for a missing document. */
  from: object | undefined;
  onto: object | undefined;
  /** The edit wins each clash. That is right if only earlier writes of the same user lie between the versions. */
  overwrites?: boolean;
}

/** The edit that has the same effect on the later version, or `undefined` if they clash. */
export function rebase(edit: Edit, { from, onto, overwrites = false }: Move): Edit | undefined {
  if (isEqual(from, onto)) return edit;
  if (edit.type === "delete") return overwrites && onto ? edit : undefined;
  if (edit.type === "increment") {
    const pointer = followPointer(parsePointer(edit.pointer), from, onto);
    if (pointer === undefined) return undefined;
    const moved = { ...edit, pointer };
    return tryEdit(onto, moved) && moved;
  }

  // Two patches insert two elements, equal or not. Two differences insert one.
  const merger = new Merger({ overwrites, joinsEqualInsertions: edit.type !== "patch" });
  const value = merger.merge(from, applyEdit(from, edit), onto);
  if (merger.hasClashed || !isObject(value)) return undefined;
  if (isEqual(tryEdit(onto, edit), value)) return edit;
  if (edit.type !== "patch" || !onto) return { type: "put", value };

  // A patch stays one. In a put, the server would take a removal beside an insertion for a replacement.
  if (edit.operations.some(({ op }) => op === "move")) return undefined;
  const mayRemove = edit.operations.some(({ op, path }) => op === "remove" && /\/\d+$/.test(path));
  return { type: "patch", operations: [...operationsBetween("", onto, value, mayRemove)] };
}

/**
 * Applies the differences between `from` and `value` to `onto`. They win each clash. If an array cannot be merged, that
 * of `value` replaces it as a whole.
 */
export function overwrite<T extends object>(value: T, from: T | undefined, onto: T | undefined): T {
  const merged = new Merger({ overwrites: true, joinsEqualInsertions: true }).merge(from, value, onto);
  return isObject(merged) ? (merged as T) : value;
}

/** Turns one value into another. With `mayRemove`, a changed element without an identifier counts as another one. */
function* operationsBetween(path: string, old: unknown, next: unknown, mayRemove: boolean): Generator<PatchOperation> {
  if (isEqual(old, next)) return;

  if (isObject(old) && isObject(next)) {
    for (const name of namesIn(old, next)) {
      yield* operationsBetween(path + pointerTo(name), fieldOf(old, name), fieldOf(next, name), mayRemove);
    }
  } else if (Array.isArray(old) && Array.isArray(next)) {
    // Going backwards keeps the earlier indexes valid.
    const alignment = new Alignment(old, next);
    for (let index = old.length; index >= 0; index--) {
      const element = `${path}/${index}`;
      const successor = alignment.successorOf(index);
      if (mayRemove && successor !== undefined && alignment.placeOf(index) === undefined) {
        yield* [{ op: "remove", path: element } as const, { op: "add", path: element, value: successor } as const];
      } else {
        yield* operationsBetween(element, old[index], successor, mayRemove);
      }
      for (const value of [...alignment.insertedBefore(index)].reverse()) yield { op: "add", path: element, value };
    }
  } else if (next === undefined) {
    yield { op: "remove", path };
  } else {
    yield { op: old === undefined ? "add" : "replace", path, value: next };
  }
}

/** A three-way merge of what the edit has made of a value, `mine`, with the later version, `theirs`. */
class Merger {
  /** The result then lacks a change of `theirs`. */
  hasClashed = false;

  constructor(readonly rules: { overwrites: boolean; joinsEqualInsertions: boolean }) {}

  /** `undefined` stands for a missing value. */
  merge(base: unknown, mine: unknown, theirs: unknown): unknown {
    if (isEqual(base, mine)) return theirs;
    if (isEqual(base, theirs)) return mine;

    if (isObject(mine) && isObject(theirs) && (isObject(base) || base === undefined)) {
      return this.#mergeObjects(base ?? {}, mine, theirs);
    }
    if (Array.isArray(base) && Array.isArray(mine) && Array.isArray(theirs)) {
      return this.#mergeArrays(new Alignment(base, mine), new Alignment(base, theirs));
    }
    return isEqual(mine, theirs) ? mine : this.#clash(mine);
  }

  #mergeObjects(base: Fields, mine: Fields, theirs: Fields): Fields {
    const fields = new Map<string, unknown>();
    for (const name of namesIn(theirs, mine)) {
      const value = this.merge(fieldOf(base, name), fieldOf(mine, name), fieldOf(theirs, name));
      if (value !== undefined) fields.set(name, value);
    }
    return Object.fromEntries(fields);
  }

  #mergeArrays(mine: Alignment, theirs: Alignment): readonly unknown[] {
    const pieces: (readonly unknown[])[] = [];
    for (let index = 0; index <= mine.before.length; index++) {
      // One side has moved an element that the other has changed too. Merging would duplicate or revive it, and letting
      // one array win would drop the other side's insertions.
      if (isMovedAndChanged(index, mine, theirs) || isMovedAndChanged(index, theirs, mine)) {
        this.hasClashed = true;
        return mine.after;
      }

      const [myNew, theirNew] = [mine.insertedBefore(index), theirs.insertedBefore(index)];
      pieces.push(theirNew);
      if (!this.rules.joinsEqualInsertions || !isEqual(myNew, theirNew)) pieces.push(myNew);

      const element = this.#mergeElement(index, mine, theirs);
      if (element !== undefined) pieces.push([element]);
    }
    return pieces.flat();
  }

  #mergeElement(index: number, mine: Alignment, theirs: Alignment): unknown {
    const [base, myValue, theirValue] = [mine.before[index], mine.successorOf(index), theirs.successorOf(index)];
    const isOneElement = mine.placeOf(index) !== undefined && theirs.placeOf(index) !== undefined;
    if (isOneElement || isEqual(base, myValue) || isEqual(base, theirValue)) {
      return this.merge(base, myValue, theirValue);
    }

    // Without an identifier, a changed object may be another item, so its fields must not mix with the edited ones.
    if (isEqual(myValue, theirValue)) return myValue;
    // Whether the others have replaced the element, or removed it and inserted another, the server keeps their value.
    if (myValue === undefined && !mayBeEditOf(base, theirValue)) return theirValue;
    // A removal never wins: what stands there now may be a new element.
    return this.#clash(myValue === undefined ? theirValue : myValue);
  }

  #clash<Value>(mine: Value): Value {
    this.hasClashed ||= !this.rules.overwrites;
    return mine;
  }
}

/** Whether writes inside a value can turn it into the later one. For a number, those are increments. */
function mayBeEditOf(value: unknown, later: unknown): boolean {
  const isNumber = (each: unknown) => typeof each === "number" || typeof each === "bigint";
  return [isObject, Array.isArray, isNumber].some((isOfKind) => isOfKind(value) && isOfKind(later));
}

function isMovedAndChanged(index: number, mover: Alignment, other: Alignment): boolean {
  return mover.hasMoved(index) && !isEqual(other.before[index], other.successorOf(index));
}

/** The pointer to the same place in the later version, unless an element on the way is gone. */
function followPointer([name, ...rest]: string[], from: unknown, onto: unknown): string | undefined {
  if (name === undefined) return "";

  let step: [name: string, from: unknown, onto: unknown];
  if (isObject(from) && isObject(onto)) {
    step = [name, fieldOf(from, name), fieldOf(onto, name)];
  } else if (Array.isArray(from) && Array.isArray(onto)) {
    const place = new Alignment(from, onto).placeOf(Number(name));
    if (place === undefined) return undefined;
    step = [String(place), from[Number(name)], onto[place]];
  } else {
    return undefined;
  }

  const inner = followPointer(rest, step[1], step[2]);
  return inner === undefined ? undefined : pointerTo(step[0]) + inner;
}

/** The document after the edit, or `undefined` if the edit does not fit it. */
export function tryEdit(document: object | undefined, edit: Edit): object | undefined {
  try {
    return applyEdit(document, edit);
  } catch (error) {
    if (error instanceof KnotError) return undefined;
    throw error;
  }
}

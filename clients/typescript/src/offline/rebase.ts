/**
 * Moves an edit from the version that its author saw onto a later version, so that the page can show both.
 *
 * Ann removes "a" from `["a", "b"]` with a patch of index 0, while Bob inserts "x" at the start. On Bob's version, her
 * edit becomes one that gives `["x", "b"]`.
 *
 * The two *clash* if both have changed one field or element. The edit then stays on its own version, and the server
 * merges it, because only the server can keep both values as a conflict.
 */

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
  return isEqual(tryEdit(onto, edit), value) ? edit : { type: "put", value };
}

/** A three-way merge of what the edit has made of a value, `mine`, with the later version, `theirs`. */
class Merger {
  /** The result is then useless. */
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

  #mergeArrays(mine: Alignment, theirs: Alignment): unknown[] {
    const pieces: (readonly unknown[])[] = [];
    for (let index = 0; index <= mine.before.length; index++) {
      // One side has moved an element that the other has changed too. Merging would duplicate or revive it.
      if (isMovedAndChanged(index, mine, theirs) || isMovedAndChanged(index, theirs, mine)) {
        return this.#clash([...mine.after]);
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
    return isEqual(myValue, theirValue) ? myValue : this.#clash(myValue);
  }

  #clash<Value>(mine: Value): Value {
    this.hasClashed ||= !this.rules.overwrites;
    return mine;
  }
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

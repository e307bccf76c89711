/**
 * Finds out what has become of each element of an array. It follows the section "Differences" of `docs/merging.md`,
 * except that a moved element counts as removed and inserted.
 */

import { canonical, fieldOf, isObject } from "./values.js";

/** The fields that identify an object, in order of preference. */
const IDENTIFIERS = ["id", "_id", "key", "uuid", "name"];
/** The most pairs of elements to compare. Beyond that, all between the first and the last change count as changed. */
const PAIRS_MAX = 4_000_000;

export class Alignment {
  /** For each old element, the index of the new one that is the same element or has replaced it. */
  readonly #places: (number | undefined)[];
  /** The new elements before each old index, which can be the old length. */
  readonly #insertions = new Map<number, unknown[]>();
  /** The identities of the new elements that continue no old one in its place. */
  readonly #arrived = new Set<string>();
  readonly #oldIdentities: string[];
  readonly #newIdentities: string[];

  constructor(
    readonly before: readonly unknown[],
    readonly after: readonly unknown[],
  ) {
    this.#places = before.map(() => undefined);
    this.#oldIdentities = identities(before);
    this.#newIdentities = identities(after);

    const end: Pair = [before.length, after.length];
    let next: Pair = [0, 0];
    for (const kept of [...commonElements(this.#oldIdentities, this.#newIdentities), end]) {
      this.#fillGap(next, kept);
      if (kept !== end) this.#places[kept[0]] = kept[1];
      next = [kept[0] + 1, kept[1] + 1];
    }
  }

  /** The new index of an old element, unless that was removed, replaced or moved. */
  placeOf(index: number): number | undefined {
    const place = this.#places[index];
    return place !== undefined && this.#newIdentities[place] === this.#oldIdentities[index] ? place : undefined;
  }

  /** What stands in the place of an old element. `undefined` if that was removed or moved. */
  successorOf(index: number): unknown {
    const place = this.#places[index];
    return place === undefined ? undefined : this.after[place];
  }

  insertedBefore(index: number): readonly unknown[] {
    return this.#insertions.get(index) ?? [];
  }

  hasMoved(index: number): boolean {
    return this.placeOf(index) === undefined && this.#arrived.has(this.#oldIdentities[index] ?? "");
  }

  /** Handles the old and new elements between two that have stayed. */
  #fillGap([oldStart, newStart]: Pair, [oldEnd, newEnd]: Pair): void {
    const removed = this.before.slice(oldStart, oldEnd);
    const added = this.after.slice(newStart, newEnd);
    for (const identity of this.#newIdentities.slice(newStart, newEnd)) this.#arrived.add(identity);

    const isAnonymous = (element: unknown) => identifierOf(element) === undefined;
    if (removed.length === added.length && removed.every(isAnonymous) && added.every(isAnonymous)) {
      for (const offset of removed.keys()) this.#places[oldStart + offset] = newStart + offset;
    } else if (added.length > 0) {
      this.#insertions.set(oldStart, added);
    }
  }
}

/** An old and a new index. */
type Pair = [number, number];

/** Two elements are the same if they are equal, or have one identifier that no other element of their arrays has. */
function identities(elements: readonly unknown[]): string[] {
  const identifiers = elements.map(identifierOf);
  const counts = new Map<string | undefined, number>();
  for (const identifier of identifiers) counts.set(identifier, (counts.get(identifier) ?? 0) + 1);

  return identifiers.map((identifier, index) =>
    identifier !== undefined && counts.get(identifier) === 1 ? identifier : canonical(elements[index]),
  );
}

function identifierOf(element: unknown): string | undefined {
  if (!isObject(element)) return undefined;
  const name = IDENTIFIERS.find((name) => ["string", "number", "bigint"].includes(typeof fieldOf(element, name)));
  return name === undefined ? undefined : `#${name}=${canonical(element[name])}`;
}

/** A longest common subsequence. */
function commonElements(before: readonly string[], after: readonly string[]): Pair[] {
  const shorter = Math.min(before.length, after.length);
  let head = 0;
  while (head < shorter && before[head] === after[head]) head++;
  let tail = 0;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;

  const middle = commonMiddle(before.slice(head, before.length - tail), after.slice(head, after.length - tail));
  return [
    ...Array.from({ length: head }, (_, index): Pair => [index, index]),
    ...middle.map(([old, fresh]): Pair => [head + old, head + fresh]),
    ...Array.from({ length: tail }, (_, index): Pair => [before.length - tail + index, after.length - tail + index]),
  ];
}

function commonMiddle(before: readonly string[], after: readonly string[]): Pair[] {
  if (before.length * after.length > PAIRS_MAX) return [];

  // The table has the length of the longest common subsequence of each two suffixes.
  const width = after.length + 1;
  const table = new Uint16Array((before.length + 1) * width);
  const lengthFrom = (old: number, fresh: number) => table[old * width + fresh] ?? 0;
  for (let old = before.length - 1; old >= 0; old--) {
    for (let fresh = after.length - 1; fresh >= 0; fresh--) {
      const skipping = Math.max(lengthFrom(old + 1, fresh), lengthFrom(old, fresh + 1));
      table[old * width + fresh] = before[old] === after[fresh] ? lengthFrom(old + 1, fresh + 1) + 1 : skipping;
    }
  }

  const pairs: Pair[] = [];
  for (let old = 0, fresh = 0; old < before.length && fresh < after.length;) {
    if (before[old] === after[fresh]) pairs.push([old++, fresh++]);
    else if (lengthFrom(old + 1, fresh) >= lengthFrom(old, fresh + 1)) old++;
    else fresh++;
  }
  return pairs;
}

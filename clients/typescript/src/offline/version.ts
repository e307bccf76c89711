import { type Row, shownValue } from "./row.js";

/** A document as the mirror showed it at one moment. Pass it as the `base` of a write that edits this value. */
// eslint-disable-next-line @typescript-eslint/no-unnecessary-type-parameters -- it carries the type of its mirror
export class Version<T extends object> {
  readonly #row: Row;

  constructor(row: Row) {
    this.#row = row;
  }

  /** For the mirror. Applications cannot call it, because the package exports only the type of this class. */
  static rowOf(version: Version<object>): Row {
    return version.#row;
  }

  get key(): string {
    return this.#row.key;
  }

  /** `undefined` if the mirror had no such document. */
  get value(): T | undefined {
    return shownValue(this.#row) as T | undefined;
  }
}

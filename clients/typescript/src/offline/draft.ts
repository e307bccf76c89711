/**
 * The state of a form: a version of a document, and the user's unsaved edits of it.
 *
 * A draft moves its edits onto each new version, until one [clashes](./rebase.ts) with them. It then keeps the last
 * version before the clash as its base, so that saving makes the server list both values as a conflict.
 */

import type { MergePatch } from "../collection.js";
import { KnotError } from "../error.js";
import { Observers } from "../observers.js";
import { applyEdit } from "./edits.js";
import { overwrite, rebase } from "./rebase.js";
import { differsOnlyByOwnWrites } from "./row.js";
import { isEqual } from "./values.js";
import { Version } from "./version.js";

/** What a draft needs of its mirror. */
export interface DraftSource<T extends object> {
  version(key: string): Version<T>;
  put(key: string, value: T, options: { base: Version<T> }): Promise<void>;
  subscribe(listener: () => void): () => void;
}

/** Holds a user's edits of one document until {@link save}, and shows the changes of others meanwhile. */
export class Draft<T extends object> {
  readonly #mirror: DraftSource<T>;
  readonly #observers = new Observers();
  #base: Version<T>;
  /** `#base` with the user's edits. */
  #edited: T | undefined;
  /** The last version that the application has read. It is later than `#base` only after a clash. */
  #latest: Version<T>;
  /** `#latest` with the user's edits. */
  #shown: T | undefined;

  constructor(
    mirror: DraftSource<T>,
    readonly key: string,
  ) {
    this.#mirror = mirror;
    this.#base = this.#latest = mirror.version(key);
    this.#edited = this.#shown = this.#base.value;
  }

  /** The mirror's document with the unsaved edits. Do not modify it. */
  get value(): T | undefined {
    this.#follow();
    return this.#shown;
  }

  /** Whether there is anything to save. */
  get isDirty(): boolean {
    return !isEqual(this.#base.value, this.#edited);
  }

  /** Whether another user has changed something that this draft changes too. */
  get hasClash(): boolean {
    this.#follow();
    return this.#base !== this.#latest;
  }

  /** Replaces the value. Only its differences from the {@link value} that you last read count as edits. */
  set(value: T): void {
    this.#edited = this.#base === this.#latest ? value : overwrite(value, this.#shown, this.#edited);
    this.#shown = value;
    this.#observers.notify();
  }

  /** Sets the fields of `patch`, and removes those that are null. It also begins a missing document. */
  merge(patch: MergePatch<T>): void {
    this.set(applyEdit(this.#shown ?? {}, { type: "merge", patch }) as T);
  }

  /**
   * Writes the edits to the mirror, and resolves once they are on disk. If that fails, they stay in the draft. After
   * `precondition-failed`, saving again overwrites the clashing values.
   */
  async save(): Promise<void> {
    const [base, edited] = [this.#base, this.#edited];
    if (!edited || !this.isDirty) return;

    const written = this.#mirror.put(this.key, edited, { base });
    this.reset();
    try {
      await written;
    } catch (error) {
      this.#restore(base, edited, error instanceof KnotError && error.kind === "precondition-failed");
      throw error;
    }
  }

  /** Drops the unsaved edits. */
  reset(): void {
    this.#startAt(this.#mirror.version(this.key));
    this.#observers.notify();
  }

  /** Calls `listener` after any change of the draft or its mirror. Returns the function that unsubscribes. */
  subscribe(listener: () => void): () => void {
    const subscriptions = [this.#observers.subscribe(listener), this.#mirror.subscribe(listener)];
    return () => {
      for (const unsubscribe of subscriptions) unsubscribe();
    };
  }

  #startAt(version: Version<T>, edited = version.value): void {
    this.#base = this.#latest = version;
    this.#edited = this.#shown = edited;
  }

  /** Takes in the mirror's version. Only a read does that, so {@link set} refers to a value that the page has had. */
  #follow(): void {
    const latest = this.#mirror.version(this.key);
    const isMissingAsBefore = !latest.value && !this.#latest.value;
    if (isMissingAsBefore || Version.rowOf(latest) === Version.rowOf(this.#latest)) return;
    if (!this.#edited || !this.isDirty) {
      this.#startAt(latest);
      return;
    }

    const overwrites = differsOnlyByOwnWrites(Version.rowOf(this.#base), Version.rowOf(latest));
    const put = { type: "put", value: this.#edited } as const;
    const moved = rebase(put, { from: this.#base.value, onto: latest.value, overwrites });
    if (moved) {
      this.#startAt(latest, applyEdit(latest.value, moved) as T);
    } else {
      this.#latest = latest;
      this.#shown = overwrite(this.#edited, this.#base.value, latest.value);
    }
  }

  /** Brings back the edits of a failed save, under those that the user has made since. */
  #restore(base: Version<T>, edited: T, givesUpBase: boolean): void {
    const all = this.#edited && this.isDirty ? overwrite(this.#edited, this.#base.value, edited) : edited;
    this.#startAt(base, all);
    if (givesUpBase && this.hasClash) this.#startAt(this.#latest, this.#shown);
    this.#observers.notify();
  }
}

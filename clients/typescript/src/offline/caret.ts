/** Changes the text of a field while its user types in it. */

import { Alignment } from "./alignment.js";
import { type Lines, textOf } from "./lines.js";

type Field = HTMLInputElement | HTMLTextAreaElement;

/** A string, or lines whose ids tell equal ones apart. A missing text is empty. */
export type FieldText = string | Lines | undefined;

const displays = new WeakMap<Field, Display>();

/**
 * Sets the text of a field, and keeps its caret and selection beside the same characters. Assigning to `value` would
 * move them to the end, so another user's edit would send the rest of a typed sentence there.
 *
 * While the user composes characters with an input method, a new text waits until those are committed.
 */
export function showText(field: Field, text: FieldText): void {
  const display = displays.get(field) ?? new Display(field);
  displays.set(field, display);
  display.show(text);
}

/**
 * Any change of a field's value would break a composition, so a new text is held back meanwhile. The field's value then
 * lacks the changes of others, and saving it would undo them. So the application gets no `input` event until the
 * composition has ended, and the field shows the new text with the composed characters.
 */
class Display {
  /** The last text that the field has had in common with the application. */
  #shown: FieldText;
  #held: { text: FieldText } | undefined;
  #isComposing = false;

  constructor(readonly field: Field) {
    // Capturing listeners run before those of the application.
    const listen = (type: string, listener: (event: Event) => void) => field.addEventListener(type, listener, true);
    listen("compositionstart", () => (this.#isComposing = true));
    listen("compositionend", () => this.#endComposition());
    // A browser need not report the end of a composition that a script has broken.
    listen("blur", () => this.#endComposition());
    listen("input", (event) => {
      if (this.#held) event.stopImmediatePropagation();
      if (!(event as InputEvent).isComposing) this.#endComposition();
    });
  }

  show(text: FieldText): void {
    this.#held = undefined;
    if (plain(text) === this.field.value) this.#shown = text;
    else if (!this.#isComposing) this.#replace(text);
    else if (plain(text) !== plain(this.#shown)) this.#held = { text };
  }

  #replace(text: FieldText): void {
    const { field } = this;
    const { selectionStart, selectionEnd, selectionDirection, scrollTop } = field;
    const before = asShown(this.#shown, field.value);
    field.value = plain(text);
    this.#shown = asShown(text, field.value);

    // Some types of input have no selection.
    if (selectionStart === null || selectionEnd === null) return;
    const follow = follower(before, this.#shown);
    field.setSelectionRange(follow(selectionStart), follow(selectionEnd), selectionDirection ?? undefined);
    field.scrollTop = scrollTop;
  }

  /** Shows the held text, and repeats in it what the user has typed meanwhile. */
  #endComposition(): void {
    const { field } = this;
    const held = this.#held;
    this.#held = undefined;
    this.#isComposing = false;
    if (!held) return;

    const before = this.#shown;
    const { start, removed, inserted } = changeBetween(plain(before), field.value, field.selectionEnd);
    this.#replace(held.text);

    const follow = follower(before, this.#shown);
    const end = follow(start + removed.length);
    // If others have changed the characters that the user has replaced, theirs stay.
    const from = field.value.endsWith(removed, end) ? end - removed.length : end;
    // React ignores an event for a value that a script has assigned, so this avoids an assignment where it can.
    if (field.selectionEnd === null) field.value = field.value.slice(0, from) + inserted + field.value.slice(end);
    else field.setRangeText(inserted, from, end, "end");
    field.dispatchEvent(new InputEvent("input", { bubbles: true, composed: true }));
  }
}

/** The one replacement that turns a text into the next. It reaches at least to the caret. */
function changeBetween(
  before: string,
  after: string,
  caret: number | null,
): { start: number; removed: string; inserted: string } {
  const tailMax = Math.min(before.length, after.length - (caret ?? 0));
  let tail = 0;
  while (tail < tailMax && before.at(-1 - tail) === after.at(-1 - tail)) tail++;

  const startMax = Math.min(before.length, after.length) - tail;
  let start = 0;
  while (start < startMax && before[start] === after[start]) start++;
  return {
    start,
    removed: before.slice(start, before.length - tail),
    inserted: after.slice(start, after.length - tail),
  };
}

function plain(text: FieldText): string {
  return typeof text === "string" ? text : textOf(text);
}

/** The text, unless the field's value differs from it. The user may have typed, and a field alters line breaks. */
function asShown(text: FieldText, value: string): FieldText {
  return plain(text) === value ? text : value;
}

/** Maps offsets in one text to the corresponding ones in the next. */
function follower(before: FieldText, after: FieldText): (offset: number) => number {
  const hasIds = typeof before === "object" && typeof after === "object";
  // A line that was edited counts as another one, because it may have been split.
  const identify = (text: FieldText) =>
    hasIds && typeof text === "object"
      ? text.flatMap((line) => line.text.split("\n").map((part) => `${line.id} ${part}`))
      : plain(text).split("\n");
  const lines = new Alignment(identify(before), identify(after));
  return (offset) => followOffset(offset, plain(before), plain(after), lines);
}

/** The place in the new text that corresponds to an offset in the old one. */
function followOffset(offset: number, before: string, after: string, lines: Alignment): number {
  const [oldLines, newLines] = [before.split("\n"), after.split("\n")];
  const line = before.slice(0, offset).split("\n").length - 1;
  const place = lines.placeOf(line);
  if (place !== undefined) return startOf(newLines, place) + offset - startOf(oldLines, line);

  // The line has changed. Compare the text between the nearest lines that have not.
  let [first, end] = [line, line + 1];
  while (first > 0 && lines.placeOf(first - 1) === undefined) first--;
  while (end < oldLines.length && lines.placeOf(end) === undefined) end++;
  const newFirst = (lines.placeOf(first - 1) ?? -1) + 1;
  const newEnd = lines.placeOf(end) ?? newLines.length;

  const oldPart = oldLines.slice(first, end).join("\n");
  const newPart = newLines.slice(newFirst, newEnd).join("\n");
  return startOf(newLines, newFirst) + followWithin(offset - startOf(oldLines, first), oldPart, newPart);
}

/** An offset in the common beginning stays. Any other keeps its distance from the end, as far as that is common. */
function followWithin(offset: number, before: string, after: string): number {
  if (after.startsWith(before.slice(0, offset))) return offset;

  let common = 0;
  while (common < before.length - offset && before.at(-1 - common) === after.at(-1 - common)) common++;
  return after.length - common;
}

function startOf(lines: readonly string[], line: number): number {
  return lines.slice(0, line).reduce((offset, { length }) => offset + length + 1, 0);
}

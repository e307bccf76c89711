/** Changes the text of a field while its user types in it. */

import { Alignment } from "./alignment.js";
import { type Lines, textOf } from "./lines.js";

type Field = HTMLInputElement | HTMLTextAreaElement;

/** A string, or lines whose ids tell equal ones apart. A missing text is empty. */
export type FieldText = string | Lines | undefined;

const shownTexts = new WeakMap<Field, FieldText>();

/**
 * Sets the text of a field, and keeps its caret and selection beside the same characters. Assigning to `value` would
 * move them to the end, so another user's edit would send the rest of a typed sentence there.
 */
export function showText(field: Field, text: FieldText): void {
  const { value: before, selectionStart, selectionEnd, selectionDirection, scrollTop } = field;
  const shown = shownTexts.get(field);
  shownTexts.set(field, text);
  if (before === plain(text)) return;
  field.value = plain(text);

  // Some types of input have no selection.
  if (selectionStart === null || selectionEnd === null) return;
  const follow = follower(asShown(shown, before), asShown(text, field.value));
  field.setSelectionRange(follow(selectionStart), follow(selectionEnd), selectionDirection ?? undefined);
  field.scrollTop = scrollTop;
}

function plain(text: FieldText): string {
  return typeof text === "string" ? text : textOf(text);
}

/** The text, unless the field's value differs from it. The user may have typed, and a field changes some line breaks. */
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

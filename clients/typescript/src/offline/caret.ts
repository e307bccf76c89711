/** Changes the text of a field while its user types in it. */

import { Alignment } from "./alignment.js";

/**
 * Sets the text of a field, and keeps its caret and selection beside the same characters. Assigning to `value` would
 * move them to the end, so another user's edit would send the rest of a typed sentence there.
 */
export function showText(field: HTMLInputElement | HTMLTextAreaElement, text: string): void {
  const { value: before, selectionStart, selectionEnd, selectionDirection, scrollTop } = field;
  if (before === text) return;
  field.value = text;

  // Some types of input have no selection.
  if (selectionStart === null || selectionEnd === null) return;
  const lines = new Alignment(before.split("\n"), field.value.split("\n"));
  const follow = (offset: number) => followOffset(offset, before, field.value, lines);
  field.setSelectionRange(follow(selectionStart), follow(selectionEnd), selectionDirection ?? undefined);
  field.scrollTop = scrollTop;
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

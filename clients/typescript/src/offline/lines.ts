/** Text that several users can edit at once. */

import { randomKey } from "../collection.js";
import { Alignment } from "./alignment.js";

/** An id need only differ from the others of its text. */
const ID_LENGTH = 12;

export interface Line {
  /** Stays the same while the line is edited. Without it, a merge would have to guess which line that is. */
  readonly id: string;
  readonly text: string;
}

/**
 * A text as the array of its lines. knot replaces a string as a whole, but merges an array element by element. Two
 * users who edit different lines therefore keep both edits, and two edits of one line are a conflict.
 */
export type Lines = readonly Line[];

/**
 * The lines after a user has changed their text to `text`. For a new text, `lines` is `undefined`.
 *
 * `caret` is the field's `selectionEnd` after the edit. Without it, an edit among equal or blank lines can count as one
 * of another line, and so clash with the user who edits that.
 */
export function editLines(lines: Lines | undefined, text: string, caret = text.length): Lines {
  const before = lines ?? [];
  const texts = text.split("\n");

  // An edit ends at the caret. If the caret's line is blank, it may be the one that the edit has inserted.
  const [restOfLine, ...laterLines] = text.slice(caret).split("\n");
  const isBeforeLine = restOfLine !== "" && (caret === 0 || text[caret - 1] === "\n");
  const untouchedMax = laterLines.length + (isBeforeLine ? 1 : 0);
  let untouched = 0;
  while (untouched < untouchedMax && before.at(-1 - untouched)?.text === texts.at(-1 - untouched)) untouched++;

  const end = before.length - untouched;
  return [...alignLines(before.slice(0, end), texts.slice(0, texts.length - untouched)), ...before.slice(end)];
}

/** A missing field is an empty text. */
export function textOf(lines: Lines | undefined): string {
  return lines?.map(({ text }) => text).join("\n") ?? "";
}

/** Keeps the lines whose text is still there. Among equal lines, it prefers the first. */
function alignLines(before: Lines, texts: readonly string[]): Lines {
  const alignment = new Alignment(
    before.map((line) => line.text),
    texts,
  );

  const pieces: Lines[] = [];
  let [oldStart, newStart] = [0, 0];
  for (const [index, line] of before.entries()) {
    const place = alignment.placeOf(index);
    if (place === undefined) continue;
    pieces.push(replaceLines(before.slice(oldStart, index), texts.slice(newStart, place)), [line]);
    [oldStart, newStart] = [index + 1, place + 1];
  }
  pieces.push(replaceLines(before.slice(oldStart), texts.slice(newStart)));
  return pieces.flat();
}

/**
 * Passes the ids of changed lines on. If their numbers differ, it pairs them from the end that fits better. A line that
 * is split lives on in its first part.
 */
function replaceLines(lines: Lines, texts: readonly string[]): Lines {
  const likenessAt = (shift: number) =>
    texts.reduce((sum, text, index) => sum + likeness(lines[index + shift]?.text ?? "", text), 0);
  const surplus = lines.length - texts.length;
  const isSplit = texts[0] !== undefined && lines[0]?.text.startsWith(texts[0]) === true;
  const shift = !isSplit && likenessAt(surplus) > likenessAt(0) ? surplus : 0;
  return texts.map((text, index) => ({ id: lines[index + shift]?.id ?? randomKey().slice(0, ID_LENGTH), text }));
}

/** The number of characters that two lines share at their starts and ends. */
function likeness(one: string, other: string): number {
  const shorter = Math.min(one.length, other.length);
  let head = 0;
  while (head < shorter && one[head] === other[head]) head++;
  let tail = 0;
  while (head + tail < shorter && one.at(-1 - tail) === other.at(-1 - tail)) tail++;
  return head + tail;
}

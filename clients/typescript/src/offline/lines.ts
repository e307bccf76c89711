/** Text that several users can edit at once. */

/**
 * A text as the array of its lines. knot replaces a string as a whole, but merges an array element by element. Two
 * users who edit different lines therefore keep both edits, and two edits of one line are a conflict.
 */
export type Lines = readonly string[];

export function toLines(text: string): Lines {
  return text.split("\n");
}

/** The inverse of {@link toLines}. A missing field is an empty text. */
export function fromLines(lines: Lines | undefined): string {
  return lines?.join("\n") ?? "";
}

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { SOURCE } from "./cluster.js";

export interface Snippet {
  /** The heading above it. */
  section: string;
  language: string;
  code: string;
}

/** The fenced blocks of a page in `docs`. */
export function snippets(page: string): Snippet[] {
  const text = readFileSync(join(SOURCE, "docs", page), "utf8");
  let section = "";
  return [...text.matchAll(/^#+ ([^\n]*)|^```(\w*)\n(.*?)^```/gms)].flatMap(([, heading, language = "", code]) => {
    section = heading ?? section;
    return code === undefined ? [] : { section, language, code };
  });
}

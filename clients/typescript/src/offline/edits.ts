/** Computes what a write does to one version of a document, as the server will. No function modifies its arguments. */

import type { PatchOperation } from "../collection.js";
import { KnotError } from "../error.js";
import { encodeJson } from "../json.js";
import { fieldOf, type Fields, isEqual, isObject } from "./values.js";

/** Characters of a combined patch. It is far below the server's limits, so that combining causes no refusal. */
const COMBINED_LENGTH_MAX = 32 * 1024;

/** One write, named after the method that makes it. */
export type Edit =
  | { type: "put"; value: object }
  | { type: "merge"; patch: object }
  | { type: "patch"; operations: readonly PatchOperation[] }
  | { type: "increment"; pointer: string; by: number }
  | { type: "delete" };

/** The document after the edit. `undefined` stands for a missing one. */
export function applyEdit(document: object | undefined, edit: Edit): object | undefined {
  if (edit.type === "put") return asDocument(edit.value);
  if (!document) throw new KnotError("not-found", "the mirror has no such document");

  switch (edit.type) {
    case "merge":
      return asDocument(merge(document, edit.patch));
    case "patch":
      return asDocument(edit.operations.reduce(applyOperation, document));
    case "increment":
      return asDocument(increment(document, parsePointer(edit.pointer), edit.by));
    case "delete":
      return undefined;
  }
}

/** One edit that has the effect of these two, if there is one. `valueBefore` computes the document that they edit. */
export function combineEdits(first: Edit, second: Edit, valueBefore: () => object | undefined): Edit | undefined {
  if (first.type === "put" && second.type === "put") return second;

  if (first.type === "increment" && second.type === "increment" && first.pointer === second.pointer) {
    const by = first.by + second.by;
    return Number.isSafeInteger(by) ? { ...first, by } : undefined;
  }

  if (first.type === "merge" && second.type === "merge") {
    const patch = combineMerges(first.patch, second.patch);
    return patch && isSmall(patch) ? { type: "merge", patch } : undefined;
  }

  if ([first, second].some(({ type }) => type === "increment" || type === "delete")) return undefined;
  if (first.type === "patch" && second.type === "patch") return combinePatches(first.operations, second.operations);

  // What a merge writes depends on the values that it finds.
  const before = valueBefore();
  const between = applyEdit(before, first);
  if (first.type === "put" || second.type === "put") {
    const other = first.type === "put" ? second : first;
    const after = applyEdit(between, second);
    const isCovered = after && other.type === "merge" && putCoversMerge(other.patch, { before, between, after });
    return isCovered ? { type: "put", value: after } : undefined;
  }

  const earlier = asOperations(first, before);
  const later = asOperations(second, between);
  return earlier && later && combinePatches(earlier, later);
}

function combinePatches(first: readonly PatchOperation[], second: readonly PatchOperation[]): Edit | undefined {
  const operations = [...first, ...second];
  // The server does not record the single operations of a patch that sets the whole document.
  const setsDocument = operations.some(({ path }) => path === "");
  return !setsDocument && isSmall(operations) ? { type: "patch", operations } : undefined;
}

/** The JSON Patch that writes the same as the edit in this document, if there is one. */
function asOperations(edit: Edit, document: object | undefined): readonly PatchOperation[] | undefined {
  if (edit.type === "patch") return edit.operations;
  return edit.type === "merge" ? fieldOperations("", document as Fields, edit.patch as Fields) : undefined;
}

function fieldOperations(parent: string, stored: Fields, patch: Fields): PatchOperation[] | undefined {
  const perField = Object.entries(patch).map(([name, value]) =>
    valueOperations(parent + pointerTo(name), fieldOf(stored, name), value),
  );
  return perField.every((operations) => operations !== undefined) ? perField.flat() : undefined;
}

function valueOperations(path: string, stored: unknown, patch: unknown): PatchOperation[] | undefined {
  if (patch === null) {
    // A missing field can have a conflict, which the merge resolves. A patch must add the field to do that.
    const removal = { op: "remove", path } as const;
    return stored === undefined ? [{ op: "add", path, value: null }, removal] : [removal];
  }

  // A merge that names a whole object resolves its conflict without replacing it. No operation does that.
  if (isObject(stored) && isObject(patch)) {
    return isEqual(stored, patch) ? undefined : fieldOperations(path, stored, patch);
  }
  // Two merges that insert one value give one element, but two patches give two.
  if (Array.isArray(stored) && Array.isArray(patch)) return undefined;
  return [{ op: "add", path, value: merge(undefined, patch) }];
}

/** One place of a document, before, between and after two edits. */
interface Steps {
  before: unknown;
  between: unknown;
  after: unknown;
}

/**
 * Whether a put of the result of a put and a merge, in either order, writes all that the merge names. A put skips equal
 * values, and so would leave their conflicts. It also edits containers in place, where the two may have replaced them.
 */
function putCoversMerge(patch: unknown, { before, between, after }: Steps): boolean {
  if (isObject(patch) && isObject(before) && isObject(between) && isObject(after)) {
    if (isEqual(patch, before) || isEqual(patch, between)) return false;
    return Object.entries(patch).every(([name, value]) => {
      const steps = { before: fieldOf(before, name), between: fieldOf(between, name), after: fieldOf(after, name) };
      return putCoversMerge(value, steps);
    });
  }

  const staysContainer = [before, after].every((value) => isObject(value) || Array.isArray(value));
  return !staysContainer && !isEqual(before, after);
}

function combineMerges(first: object, second: object): object | undefined {
  const fields = new Map<string, unknown>(Object.entries(first));
  for (const [name, later] of Object.entries(second)) {
    const earlier = fields.get(name);
    if (earlier === undefined || !isObject(later)) {
      fields.set(name, later);
      continue;
    }

    // One merge patch cannot both drop an object's old fields and set new ones.
    const both = isObject(earlier) && combineMerges(earlier, later);
    if (!both) return undefined;
    fields.set(name, both);
  }
  return Object.fromEntries(fields);
}

/** Follows RFC 7396. In a `Map`, `__proto__` is a name like any other. */
function merge(target: unknown, patch: unknown): unknown {
  if (!isObject(patch)) return patch;
  const fields = new Map(isObject(target) ? Object.entries(target) : []);
  for (const [name, value] of Object.entries(patch)) {
    if (value === null) fields.delete(name);
    else fields.set(name, merge(fields.get(name), value));
  }
  return Object.fromEntries(fields);
}

/** Follows RFC 6902. */
function applyOperation(document: unknown, operation: PatchOperation): unknown {
  const path = parsePointer(operation.path);
  switch (operation.op) {
    case "add":
    case "replace":
      if (operation.value === undefined) throw new KnotError("invalid", `${operation.op} needs a value`);
      return change(document, path, operation.op, operation.value);
    case "remove":
      return change(document, path, "remove");
    case "copy":
      return change(document, path, "add", parsePointer(operation.from).reduce(child, document));
    case "move": {
      if (operation.path.startsWith(`${operation.from}/`))
        throw new KnotError("invalid", "a value cannot contain itself");
      const from = parsePointer(operation.from);
      return change(change(document, from, "remove"), path, "add", from.reduce(child, document));
    }
    case "test":
      if (isEqual(valueAt(document, path), operation.value)) return document;
      throw new KnotError("conflict", `the test of ${operation.path} has failed`);
    default:
      throw new KnotError("invalid", "the patch has an unknown operation");
  }
}

/** A missing field counts as 0, but its parent must exist. */
function increment(document: object, path: string[], by: number): unknown {
  const present = valueAt(document, path);
  const start = present === undefined ? 0 : present;
  if (typeof start !== "number" || ![start, by, start + by].every(Number.isSafeInteger)) {
    throw new KnotError("invalid", "a counter and its increment must be safe integers");
  }

  const isElement = Array.isArray(path.slice(0, -1).reduce(child, document));
  return change(document, path, isElement ? "replace" : "add", start + by);
}

/** Copies the containers along the path, and shares everything else with `target`. */
function change(target: unknown, path: string[], action: "add" | "replace" | "remove", value?: unknown): unknown {
  const [name, ...rest] = path;
  if (name === undefined) return value;
  if (rest.length > 0) return change(target, [name], "replace", change(child(target, name), rest, action, value));
  if (action !== "add" && optionalChild(target, name) === undefined) throw missing(name);

  if (Array.isArray(target)) {
    const index = name === "-" ? target.length : parseIndex(name);
    if (index > target.length) throw missing(name);
    const elements: unknown[] = target.slice();
    if (action === "add") elements.splice(index, 0, value);
    else if (action === "remove") elements.splice(index, 1);
    else elements[index] = value;
    return elements;
  }

  if (!isObject(target)) throw missing(name);
  return action === "remove" ? merge(target, { [name]: null }) : { ...target, [name]: value };
}

function child(parent: unknown, name: string): unknown {
  const value = optionalChild(parent, name);
  if (value === undefined) throw missing(name);
  return value;
}

function optionalChild(parent: unknown, name: string): unknown {
  if (Array.isArray(parent)) return parent[parseIndex(name)];
  return isObject(parent) ? fieldOf(parent, name) : undefined;
}

/** The value at a parsed JSON Pointer, or `undefined` if there is none. */
export function valueAt(document: unknown, path: readonly string[]): unknown {
  return path.reduce(optionalChild, document);
}

export function parsePointer(pointer: string): string[] {
  if (!/^(\/([^/~]|~[01])*)*$/.test(pointer)) throw new KnotError("invalid", `${pointer} is no JSON Pointer`);
  const [, ...names] = pointer.split("/");
  return names.map((name) => name.replaceAll("~1", "/").replaceAll("~0", "~"));
}

export function pointerTo(name: string): string {
  return `/${name.replaceAll("~", "~0").replaceAll("/", "~1")}`;
}

/** A name that is no index lies beyond every array. */
function parseIndex(name: string): number {
  return /^(0|[1-9]\d*)$/.test(name) ? Number(name) : Infinity;
}

function missing(name: string): KnotError {
  return new KnotError("invalid", `the document has no field or element ${JSON.stringify(name)} at that path`);
}

function isSmall(patch: object): boolean {
  return encodeJson(patch).length <= COMBINED_LENGTH_MAX;
}

function asDocument(value: unknown): object {
  if (!isObject(value)) throw new KnotError("invalid", "a document must be a JSON object");
  return value;
}

/** Compares JSON values. */

import { encodeJson } from "../json.js";

export type Fields = Record<string, unknown>;

export function isObject(value: unknown): value is Fields {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** A field's value. Unlike `object[name]`, it finds nothing inherited, such as `__proto__`. */
export function fieldOf(object: Fields, name: string): unknown {
  return Object.hasOwn(object, name) ? object[name] : undefined;
}

/** The names of the fields that any of these objects has. */
export function namesIn(...objects: Fields[]): string[] {
  return [...new Set(objects.flatMap((object) => Object.keys(object)))];
}

/** The order of fields does not matter. */
export function isEqual(one: unknown, other: unknown): boolean {
  if (one === other) return true;
  if (Array.isArray(one) && Array.isArray(other)) {
    return one.length === other.length && one.every((element, index) => isEqual(element, other[index]));
  }
  if (!isObject(one) || !isObject(other)) return false;
  return namesIn(one, other).every((name) => isEqual(fieldOf(one, name), fieldOf(other, name)));
}

/** A text that exactly the equal values share. */
export function canonical(value: unknown): string {
  if (Array.isArray(value)) return `[${value.map(canonical).join()}]`;
  if (!isObject(value)) return encodeJson(value);

  const names = Object.keys(value).sort();
  return `{${names.map((name) => `${JSON.stringify(name)}:${canonical(value[name])}`).join()}}`;
}

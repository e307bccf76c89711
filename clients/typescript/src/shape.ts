/** Checks that a response is the one expected. A proxy or another service can also answer 200 with JSON. */

import { KnotError } from "./error.js";
import { type BigInts, decodeJson } from "./json.js";

/**
 * A type's name, a test, an array with the shape of its elements, or an object with the shapes of its fields. Further
 * fields are allowed, because a later release may add them.
 */
export type Shape =
  | "string"
  | "number"
  | "boolean"
  | ((value: unknown) => boolean)
  | Shape[]
  | { readonly [field: string]: Shape };

/** Every response and event of knot is an object or an array. */
const ANY_RESPONSE: Shape = (value) => typeof value === "object" && value !== null;

/** Parses what `server` has sent, and fails with `decode` unless it has the shape. */
export function parseResponse(server: string, text: string, bigints: BigInts, shape = ANY_RESPONSE): object {
  let value;
  try {
    value = decodeJson(text, bigints);
  } catch (cause) {
    throw new KnotError("decode", `${server} has sent no JSON object`, { server, cause });
  }
  const pointer = mismatch(value, shape);
  if (pointer === undefined) return value as object;
  const detail = pointer === "" ? "it has the wrong type" : `${pointer} is missing or invalid`;
  throw new KnotError("decode", `${server} has sent unexpected JSON: ${detail}`, { server });
}

/** The field is missing, or has the shape. */
export function optional(shape: Shape): Shape {
  return (value) => value === undefined || mismatch(value, shape) === undefined;
}

/** The JSON Pointer of the first part that does not fit. */
function mismatch(value: unknown, shape: Shape): string | undefined {
  if (typeof shape === "string") return typeof value === shape ? undefined : "";
  if (typeof shape === "function") return shape(value) ? undefined : "";
  if (typeof value !== "object" || value === null || Array.isArray(value) !== Array.isArray(shape)) return "";
  for (const name of Object.keys(Array.isArray(shape) ? value : shape)) {
    const expected = Array.isArray(shape) ? shape[0] : shape[name];
    const rest = expected && mismatch((value as Record<string, unknown>)[name], expected);
    if (rest !== undefined) return `/${name}${rest}`;
  }
  return undefined;
}

/**
 * Converts between values and JSON text. The built-in functions lose data without an error: `JSON.parse` rounds 64-bit
 * integers, and `JSON.stringify` writes `{}` for a `Map`, and `null` for NaN, which removes a field in a merge.
 */

import { KnotError } from "./error.js";

/** The integers that a server stores. */
const INTEGER_MIN = -(2n ** 63n);
const INTEGER_MAX = 2n ** 64n - 1n;
/** Every integer of up to 15 digits is safe, and none of more than 20 fits 64 bits. */
const LONG_INTEGER = /^-?\d{16,20}$/;
/** It can also match inside a string, which costs only time. */
const MAY_HAVE_LONG_INTEGER = /[:,[\s]-?\d{16}/;
/** An escape, a quotation mark or a number. A pattern for whole strings would overflow the stack on long ones. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;

/** Which integers the client reads as `bigint`. */
export type BigInts =
  /** Those that a `number` would write back with other digits. What you wrote as a `number` stays one. */
  | "if-needed"
  /** All beyond `Number.MAX_SAFE_INTEGER`, in both directions. */
  | "beyond-safe";

/**
 * Like `JSON.parse` for an object or array, but keeps the digits of 64-bit integers.
 *
 * In older browsers, a reviver does not see the digits. So this parses the text again with the large integers in quotes.
 * Where the first result has a number and the second a string, that string has the digits:
 *
 *     rounded   {"id": 9007199254740992,   "name": "7"}
 *     quoted    {"id": "9007199254740993", "name": "7"}
 */
export function decodeJson(text: string, bigints: BigInts): unknown {
  const rounded: unknown = JSON.parse(text);
  if (!MAY_HAVE_LONG_INTEGER.test(text)) return rounded;
  let isInString = false;
  const quoted = text.replace(TOKEN, (token) => {
    if (token === '"') isInString = !isInString;
    return !isInString && needsBigInt(token, bigints) ? `"${token}"` : token;
  });
  return quoted.length === text.length ? rounded : restoreIntegers(rounded, JSON.parse(quoted));
}

/** Like `JSON.stringify`, but writes a `bigint`, and fails with `invalid` for a value that JSON cannot hold. */
export function encodeJson(value: unknown): string {
  const encoder = new Encoder();
  try {
    return encoder.encode(jsonForm(value, ""));
  } catch (cause) {
    const place = encoder.pointer === "" ? "" : ` at ${encoder.pointer}`;
    const reason = cause instanceof Error ? cause.message : String(cause);
    throw new KnotError("invalid", `the value${place} is not JSON: ${reason}`, { cause });
  }
}

/** Whether a server can store this integer, signed or unsigned. */
export function fits64Bits(value: bigint): boolean {
  return value >= INTEGER_MIN && value <= INTEGER_MAX;
}

function needsBigInt(token: string, bigints: BigInts): boolean {
  if (!LONG_INTEGER.test(token)) return false;
  return bigints === "beyond-safe" ? !Number.isSafeInteger(Number(token)) : String(Number(token)) !== token;
}

function restoreIntegers(rounded: unknown, quoted: unknown): unknown {
  if (typeof rounded === "number" && typeof quoted === "string") return BigInt(quoted);
  if (typeof rounded !== "object" || rounded === null) return rounded;
  const [fields, digits] = [rounded as Record<string, unknown>, quoted as Record<string, unknown>];
  for (const name of Object.keys(fields)) fields[name] = restoreIntegers(fields[name], digits[name]);
  return fields;
}

/** Encodes one value. */
class Encoder {
  readonly #path: string[] = [];
  readonly #ancestors = new Set<object>();

  /** After an exception, the JSON Pointer of its cause. */
  get pointer(): string {
    return this.#path.map((name) => `/${name.replaceAll("~", "~0").replaceAll("/", "~1")}`).join("");
  }

  /** Takes a result of {@link jsonForm}. */
  encode(value: unknown): string {
    switch (typeof value) {
      case "string":
      case "boolean":
        return JSON.stringify(value);
      case "number":
        if (!Number.isFinite(value)) throw new RangeError(`it is ${value}`);
        return String(value);
      case "bigint":
        if (!fits64Bits(value)) throw new RangeError("it exceeds 64 bits; store it as a string");
        return String(value);
      case "object":
        return value === null || isRawJson(value) ? JSON.stringify(value) : this.#container(value);
      default:
        throw new TypeError(value === undefined ? "it is undefined" : `it is a ${typeof value}`);
    }
  }

  #container(value: object): string {
    if (this.#ancestors.has(value)) throw new TypeError("it contains itself");
    this.#ancestors.add(value);
    const text = Array.isArray(value) ? this.#array(value) : this.#object(value);
    this.#ancestors.delete(value);
    return text;
  }

  #array(elements: unknown[]): string {
    const parts = [];
    for (const [index, element] of elements.entries()) {
      this.#path.push(String(index));
      parts.push(this.encode(jsonForm(element, String(index))));
      this.#path.pop();
    }
    return `[${parts.join(",")}]`;
  }

  #object(object: object): string {
    const isInstance = classesOf(object).length > 0;
    if (isInstance && hidesContent(object)) {
      const type = tag(object) === "Object" ? object.constructor.name : tag(object);
      throw new TypeError(`it has the type ${type}; convert it to a plain object, an array or a string`);
    }
    const parts = [];
    for (const [name, field] of Object.entries(object)) {
      this.#path.push(name);
      const value = jsonForm(field, name);
      const isMethod = isInstance && typeof value === "function";
      if (value !== undefined && !isMethod) parts.push(`${JSON.stringify(name)}:${this.encode(value)}`);
      this.#path.pop();
    }
    return `{${parts.join(",")}}`;
  }
}

/** Applies `toJSON`, and unwraps a boxed primitive. */
function jsonForm(value: unknown, name: string): unknown {
  let form = value;
  const toJson = (value as { toJSON?: unknown } | null | undefined)?.toJSON;
  if (typeof toJson === "function") {
    form = toJson.call(value, name);
    // Without `instanceof`, this also finds the dates of other frames and of libraries.
    if (form === null && Number.isNaN((value as object).valueOf())) throw new RangeError("it is an invalid date");
  }
  if (typeof form !== "object" || form === null) return form;
  return ["Number", "String", "Boolean", "BigInt"].includes(tag(form)) ? form.valueOf() : form;
}

/** Whether the content of an instance is evidently something other than its public fields. */
function hidesContent(instance: object): boolean {
  const hasFields = Object.keys(instance).length > 0;
  if (tag(instance) !== "Object") return !hasFields || Symbol.iterator in instance || tag(instance) === "Error";
  if (hasFields) return false;
  const inherited = classesOf(instance).flatMap((type) => Object.values(Object.getOwnPropertyDescriptors(type)));
  return Symbol.iterator in instance || inherited.some((property) => typeof property.value !== "function");
}

/** The prototypes except the last, which is the `Object.prototype` of some frame. */
function classesOf(object: object): object[] {
  const chain = [];
  for (let next = Reflect.getPrototypeOf(object); next; next = Reflect.getPrototypeOf(next)) chain.push(next);
  return chain.slice(0, -1);
}

/** Such as `Map` or `Uint8Array`. It is `Object` for an instance of an ordinary class. */
function tag(object: object): string {
  return Object.prototype.toString.call(object).slice("[object ".length, -1);
}

/** Older browsers lack `JSON.rawJSON`. */
function isRawJson(object: object): boolean {
  return (JSON as { isRawJSON?: (value: object) => boolean }).isRawJSON?.(object) ?? false;
}

/** Describes a request, and encodes its parts. */

import { KnotError } from "./error.js";
import type { Shape } from "./shape.js";

/** Query parameters. An array repeats its name, and `undefined` omits it. */
export type Parameters = Record<string, string | number | boolean | readonly string[] | undefined>;

export interface ApiRequest {
  readonly method: string;
  /** Already encoded. */
  readonly path: string;
  readonly query?: Parameters;
  readonly headers?: Record<string, string>;
  readonly body?: string;
  /** Of the JSON of a successful response. */
  readonly shape?: Shape;
  /** It changes nothing, although its method is POST. */
  readonly isRead?: boolean;
  /** Sending this write twice does no harm. */
  readonly isRepeatable?: boolean;
  /** The caller decides whether later calls depend on this write, and records its causal token itself. */
  readonly skipsToken?: boolean;
  /** How long the server may wait on purpose. */
  readonly extraWaitMs?: number;
  /** Another path that the server must serve first. */
  readonly prerequisite?: string;
  readonly signal?: AbortSignal;
}

/** The path and the query. */
export function target({ path, query = {} }: Pick<ApiRequest, "path" | "query">): string {
  const pairs = Object.entries(query).flatMap(([name, given]) => {
    const values = given ?? [];
    // Unlike `map`, this visits the holes of an array.
    return Array.from(Array.isArray(values) ? values : [values], (value) => `${name}=${parameter(name, value)}`);
  });
  return pairs.length === 0 ? path : `${path}?${pairs.join("&")}`;
}

/** Encodes one part of a path. An empty name would select another route, and `fetch` resolves dots. */
export function segment(what: string, name: string): string {
  if (typeof name !== "string" || ["", ".", ".."].includes(name)) {
    throw new KnotError("invalid", `${what} must be a string other than "", "." and ".."`);
  }
  return percentEncode(name);
}

/** Returns `value` if it fits a header. The error does not quote it, because it may be a secret. */
export function headerValue(what: string, value: string): string {
  if (!/^[!-~]+$/.test(value)) throw new KnotError("invalid", `${what} must consist of visible ASCII characters`);
  return value;
}

/** A server would take `undefined` or `[object Set]` for a key, and find nothing. */
function parameter(name: string, value: unknown): string {
  const text = String(value);
  if (typeof value !== "string" && /^(undefined$|null$|NaN$|Invalid Date$|\[object )/.test(text)) {
    throw new KnotError("invalid", `the parameter ${name} cannot be ${text}`);
  }
  return percentEncode(text);
}

function percentEncode(text: string): string {
  try {
    return encodeURIComponent(text);
  } catch (cause) {
    throw new KnotError("invalid", "a name or parameter has an unpaired surrogate", { cause });
  }
}

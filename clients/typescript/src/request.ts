/** Describes a request, and encodes its parts. */

import { KnotError } from "./error.js";

/** Query parameters. An array repeats its name, and `undefined` omits it. */
export type Parameters = Record<string, string | number | boolean | readonly string[] | undefined>;

export interface ApiRequest {
  readonly method: string;
  /** Already encoded. */
  readonly path: string;
  readonly query?: Parameters;
  readonly headers?: Record<string, string>;
  readonly body?: string;
  /** Sending this write twice does no harm. */
  readonly isRepeatable?: boolean;
  /** How long the server may wait on purpose. */
  readonly extraWaitMs?: number;
  /** Another path that the server must serve first. */
  readonly prerequisite?: string;
  readonly signal?: AbortSignal;
}

/** The path and the query. */
export function target({ path, query = {} }: ApiRequest): string {
  const pairs = Object.entries(query).flatMap(([name, values]) =>
    [values ?? []].flat().map((value) => `${name}=${percentEncode(String(value))}`),
  );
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

/** Rejects NaN and infinities. JSON would turn them into null, which removes a field in a merge. */
export function encodeJson(value: unknown): string {
  try {
    return JSON.stringify(value, (name, part: unknown) => {
      if (typeof part === "number" && !Number.isFinite(part)) throw new RangeError(`the field ${name} is ${part}`);
      return part;
    });
  } catch (cause) {
    throw new KnotError("invalid", `the value is not JSON: ${String(cause)}`, { cause });
  }
}

function percentEncode(text: string): string {
  try {
    return encodeURIComponent(text);
  } catch (cause) {
    throw new KnotError("invalid", "a name or parameter has an unpaired surrogate", { cause });
  }
}

/**
 * A full store refuses every put, and deleting small records frees no space until Chromium compacts its files. So it
 * could not record that a write was sent, nor take a delete. Each database therefore has a *reserve*: a record of
 * padding that is large enough for a file of its own, which the browser frees at once.
 *
 * If an update that drains the store does not fit, the store deletes the reserve and retries. Any other update must
 * restore the reserve in its own transaction, so it cannot take that space.
 */

import { KnotError } from "../error.js";

/** Room for a row with several versions of a large document. */
const RESERVE_BYTES = 4 * 1024 * 1024;
/** The most that `getRandomValues` fills at once. */
const RANDOM_BYTES_MAX = 65_536;

/** The bytes are random, because browsers compress records. */
export function padding(): ArrayBuffer {
  const array = new Uint8Array(RESERVE_BYTES);
  for (let start = 0; start < RESERVE_BYTES; start += RANDOM_BYTES_MAX) {
    crypto.getRandomValues(array.subarray(start, start + RANDOM_BYTES_MAX));
  }
  return array.buffer;
}

export function isStoreFull(error: unknown): boolean {
  return error instanceof KnotError && error.cause instanceof DOMException && error.cause.name === "QuotaExceededError";
}

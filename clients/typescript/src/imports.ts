/** Writes many documents with one request. */

import { KnotError } from "./error.js";
import type { CallOptions, Route } from "./failover.js";
import { optional, parseResponse, type Shape } from "./shape.js";

const FAILED_RECORD: Shape = { line: "number", status: "number", error: "string" };
const SUMMARY: Shape = {
  done: "boolean",
  created: "number",
  failed: "number",
  warnings: ["string"],
  causal: optional("string"),
};

export interface ImportOptions extends CallOptions {
  /** The field that holds the key, or a path such as `owner.email`. By default, it is `key`, `id` or `_id`. */
  key?: string;
  /** What happens to an existing document: `replace` by default, `create` leaves it, and `merge` patches it. */
  mode?: "replace" | "create" | "merge";
}

/** The numbers of records with each result. */
export interface Imported {
  created: number;
  changed: number;
  unchanged: number;
  deleted: number;
  failed: number;
  /** The records that `failed` counts. */
  failures: FailedRecord[];
  /** Remarks about the input, for people. */
  warnings: string[];
}

/** A record that is invalid, or whose write the server has refused. */
export interface FailedRecord {
  /** The line on which the record begins, from 1. */
  line: number;
  /** Missing if the record has no valid key. */
  key?: string;
  /** The HTTP status of the same write as a single request. */
  status: number;
  error: string;
  hint?: string;
}

/** The last line of the response. */
interface Summary extends Omit<Imported, "failures"> {
  done: boolean;
  causal?: string;
  error?: string;
}

export async function importText(route: Route, path: string, text: string, options: ImportOptions): Promise<Imported> {
  const { key, mode, signal } = options;
  const { ledger, timeoutMs, bigints } = route.cluster;
  // `fetch` would send `[object Object]` for an array of records.
  if (typeof text !== "string") throw new KnotError("invalid", "an import takes text");

  const request = { method: "POST", path, query: { key, mode, errors_only: true }, body: text, signal };
  const { server, summary, failures } = await route.send(request, async (exchange) => {
    const { server } = exchange;
    const lines = (await exchange.text(timeoutMs)).trimEnd().split("\n");
    const summary = parseResponse(server, lines.pop() ?? "", bigints, SUMMARY) as Summary;
    const failures = lines.map((line) => parseResponse(server, line, bigints, FAILED_RECORD) as FailedRecord);
    return { server, summary, failures };
  });

  // The server can send the header's token before it has written the last records.
  ledger.import(summary.causal ?? "");
  if (!summary.done) {
    const message = `${server} has stopped the import, and may have written a part: ${summary.error ?? ""}`;
    throw new KnotError("outcome-unknown", message, { server });
  }
  const { created, changed, unchanged, deleted, failed, warnings } = summary;
  return { created, changed, unchanged, deleted, failed, failures, warnings };
}

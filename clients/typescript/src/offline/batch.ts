/** One request to the batch route, which answers each of its writes separately. */

import { bareEtag, REPLICAS_TIMEOUT_MS } from "../collection.js";
import { KnotError, refusal } from "../error.js";
import { REFUSED_BY_STATE, type Route } from "../failover.js";
import { encodeJson } from "../json.js";
import { segment } from "../request.js";
import { optional, type Shape } from "../shape.js";
import type { Edit } from "./edits.js";
import type { Latest, QueuedEdit, Receipt } from "./row.js";
import type { Session } from "./session.js";

/** The next edit of the document waits for the read, and can do without it. */
const READ_TIMEOUT_MS = 3000;
const ANSWER: Shape = {
  status: "number",
  result: optional({ etag: "string", base: optional("string") }),
  causal: optional("string"),
};

export interface BatchWrite {
  readonly key: string;
  readonly editId: string;
  readonly json: string;
}

export type Outcomes = Map<Pick<BatchWrite, "key" | "editId">, Receipt | KnotError>;

interface BatchAnswer {
  status: number;
  result?: { etag: string; base?: string };
  error?: unknown;
  causal?: string;
}

export function encodeWrite(key: string, base: string, { id, edit }: QueuedEdit): BatchWrite {
  return { key, editId: id, json: encodeJson({ key, kind: edit.type, ...bodyOf(edit), base, idempotency_key: id }) };
}

/** Fails if the request as a whole does. */
export async function sendBatch(session: Session, route: Route, writes: BatchWrite[]): Promise<Outcomes> {
  const { subject } = session.store.header;
  const { replicas } = session.options;
  const { server, headers, body } = await route.json({
    method: "POST",
    path: subject.path.replace(/documents(?=\/[^/]+$)/, "batch"),
    query: { w: replicas },
    headers: { "content-type": "application/json" },
    body: `{"writes":[${writes.map(({ json }) => json).join()}]}`,
    shape: { answers: [ANSWER] },
    isRepeatable: true,
    extraWaitMs: replicas === undefined ? 0 : REPLICAS_TIMEOUT_MS,
    signal: session.signal,
  });

  const outcomes: Outcomes = new Map();
  const tokens = new Map<string, string>();
  for (const [index, write] of writes.entries()) {
    const answer = (body as { answers: BatchAnswer[] }).answers[index];
    if (!answer) throw new KnotError("decode", `${server} has not answered every write`, { server });
    outcomes.set(write, outcomeOf(server, write, answer));
    if (answer.causal && (answer.result || REFUSED_BY_STATE.includes(answer.status))) {
      tokens.set(`${subject.path}/${segment("the key", write.key)}`, answer.causal);
    }
  }

  route.cluster.ledger.recordParts(headers.get("knot-causal") ?? "", tokens);
  return outcomes;
}

/** Reads a version that has all accepted writes of the document. Returns `undefined` if that fails or takes long. */
export async function readLatest(session: Session, key: string): Promise<Latest | undefined> {
  try {
    const { headers, body } = await session.route.fork().json({
      method: "GET",
      path: `${session.store.header.subject.path}/${segment("the key", key)}`,
      query: { conflicts: true },
      shape: { value: {}, conflicts: [{ pointer: "string" }] },
      signal: AbortSignal.any([session.signal, AbortSignal.timeout(READ_TIMEOUT_MS)]),
    });
    const etag = headers.get("etag");
    const { value, conflicts } = body as Latest;
    return etag === null ? undefined : { etag: bareEtag(etag), value, conflicts };
  } catch {
    return undefined;
  }
}

function outcomeOf(server: string, { editId }: BatchWrite, answer: BatchAnswer): Receipt | KnotError {
  const { status, result, error, causal } = answer;
  if (!result) return refusal(server, status, encodeJson(error ?? null));
  if (status === 202) return new KnotError("unavailable", "too few servers hold the write");
  return { editId, etag: result.etag, base: result.base, causalToken: causal };
}

function bodyOf(edit: Edit): { body?: object } {
  switch (edit.type) {
    case "put":
      return { body: edit.value };
    case "merge":
      return { body: edit.patch };
    case "patch":
      return { body: edit.operations };
    case "increment":
      return { body: { pointer: edit.pointer, by: edit.by } };
    case "delete":
      return {};
  }
}

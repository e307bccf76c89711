/**
 * One request to the batch route, which answers each of its writes separately.
 *
 * Successive edits of one document form a *chain*: the first names its base, and the others have the base `previous`.
 */

import { bareEtag, REPLICAS_TIMEOUT_MS } from "../collection.js";
import { KnotError, refusal } from "../error.js";
import { REFUSED_BY_STATE, type Route } from "../failover.js";
import { encodeJson } from "../json.js";
import { segment } from "../request.js";
import { optional, type Shape } from "../shape.js";
import type { Edit } from "./edits.js";
import type { Latest, QueuedEdit, Receipt } from "./row.js";
import type { Session } from "./session.js";

/** A server runs 256 writes of a user at once. This leaves room for a second mirror, and for other calls. */
export const BATCH_WRITES_MAX = 56;
/** In characters, so that a batch stays below the 1 MiB that many proxies allow. A longer write travels alone. */
const BATCH_LENGTH_MAX = 256 * 1024;
/** How long a write waits for replicas. The later edits of its document wait as long. */
const USUAL_WAIT_MS = 2000;
/** Replaces that time while the replicas seem unreachable. */
const BRIEF_WAIT_MS = 200;
/** The next edit of the document waits for the read, and can do without it. */
const READ_TIMEOUT_MS = 3000;
/** As a base, it stands for the version that the write before it in the batch produces. */
export const PREVIOUS = "previous";
const ANSWER: Shape = {
  status: "number",
  result: optional({ etag: "string", base: optional("string"), held_by: optional("number") }),
  causal: optional("string"),
};

export interface BatchWrite {
  readonly key: string;
  readonly editId: string;
  readonly base: string;
  /** An object with all fields but the base. */
  readonly json: string;
}

/** A server has applied the write. */
export interface Taken {
  readonly receipt: Receipt;
  /** Of the writes before it in its chain, in order. */
  readonly earlier: readonly Receipt[];
  /** As many other servers hold it as the option `replicas` asks for, or all that the cluster has. */
  readonly isReplicated: boolean;
}

/** For each document, the last write of its chain that the server has taken, or else the first with its error. */
export type Outcomes = Map<BatchWrite, Taken | KnotError>;

interface BatchResponse {
  answers: BatchAnswer[];
  replicas_max?: number;
}

interface BatchAnswer {
  status: number;
  result?: { etag: string; base?: string; held_by?: number };
  error?: unknown;
  causal?: string;
}

/** A chain, as far as the server has taken it. */
interface AnsweredChain {
  /** The last write that the server has taken, with its own base, or else the first. */
  write: BatchWrite;
  answer: BatchAnswer;
  readonly earlier: Receipt[];
  /** Of the write after `write`, which has failed. The upload sends it again, at the start of a chain. */
  nextStatus?: number;
}

export function encodeWrite(key: string, base: string, { id, edit }: QueuedEdit): BatchWrite {
  return { key, editId: id, base, json: encodeJson({ key, kind: edit.type, ...bodyOf(edit), idempotency_key: id }) };
}

/** Whether a batch with these writes has room for another. */
export function fitsBatch(writes: readonly BatchWrite[], next: BatchWrite): boolean {
  const length = writes.reduce((sum, { json }) => sum + json.length, next.json.length);
  return writes.length === 0 || (writes.length < BATCH_WRITES_MAX && length <= BATCH_LENGTH_MAX);
}

/** Sends the batches of a session, and learns what it can expect of the servers. */
export class Batches {
  /** How many other servers the cluster has for the collection. Release 0.1.3 does not tell. */
  #replicasMax = Infinity;
  /** A write has waited for replicas in vain, and no write has reached them since. */
  #lacksReplicas = false;
  /** The server in use, if it does not know the base `previous`, as release 0.1.3 does not. */
  #serverWithoutChains: string | undefined;

  constructor(readonly session: Session) {}

  /** Whether a batch should have more than one edit of a document. */
  get takesChains(): boolean {
    return this.#serverWithoutChains === undefined;
  }

  /** Fails if the request as a whole does. */
  send(route: Route, writes: BatchWrite[]): Promise<Outcomes> {
    return this.#request(route, writes, this.#lacksReplicas ? BRIEF_WAIT_MS : USUAL_WAIT_MS);
  }

  /** Like {@link send}, for writes that a server has taken. No edit waits for the response, so it may take long. */
  repeat(route: Route, writes: BatchWrite[]): Promise<Outcomes> {
    return this.#request(route, writes, REPLICAS_TIMEOUT_MS);
  }

  /** The option `replicas`, as far as the cluster can meet it. */
  get #replicas(): number | undefined {
    const { replicas } = this.session.options;
    return replicas === undefined ? undefined : Math.min(replicas, this.#replicasMax);
  }

  async #request(route: Route, writes: BatchWrite[], waitMs: number): Promise<Outcomes> {
    const { subject } = this.session.store.header;
    const { ledger } = route.cluster;
    const path = subject.path.replace(/documents(?=\/[^/]+$)/, "batch");
    const dependency = ledger.dependency(path);
    const w = this.#replicas;
    const { server, headers, body } = await route.json({
      method: "POST",
      path,
      query: w === undefined ? {} : { timeout: waitMs, w },
      headers: { "content-type": "application/json" },
      body: `{"writes":[${writes.map(withBase).join()}]}`,
      shape: { answers: [ANSWER], replicas_max: optional("number") },
      isRepeatable: true,
      skipsToken: true,
      extraWaitMs: w === undefined ? 0 : waitMs,
      signal: this.session.signal,
    });
    const { answers, replicas_max = Infinity } = body as BatchResponse;
    this.#replicasMax = replicas_max;

    const chains = joinChains(server, writes, answers);
    if (chains.some(({ nextStatus }) => nextStatus === 400)) this.#serverWithoutChains = server;
    else if (server !== this.#serverWithoutChains) this.#serverWithoutChains = undefined;

    const outcomes: Outcomes = new Map();
    const tokens = new Map<string, string>();
    for (const chain of chains) {
      const { write, answer } = chain;
      const outcome = this.#outcomeOf(server, chain);
      outcomes.set(write, outcome);
      const isFinal = outcome instanceof KnotError ? REFUSED_BY_STATE.includes(answer.status) : outcome.isReplicated;
      if (answer.causal && isFinal) tokens.set(`${subject.path}/${segment("the key", write.key)}`, answer.causal);
    }

    // No call may depend on a write that stays in the outbox. If its server is lost, another must be able to take it.
    const taken = [...outcomes.values()].filter((outcome): outcome is Taken => !(outcome instanceof KnotError));
    if (taken.every(({ isReplicated }) => isReplicated)) {
      ledger.record(ledger.holder(server), path, dependency, headers.get("knot-causal") ?? "");
    }
    ledger.recordParts(ledger.holder(server), tokens);

    if (taken.some(({ isReplicated }) => isReplicated)) this.#lacksReplicas = false;
    else if (taken.length > 0 && waitMs > BRIEF_WAIT_MS) this.#lacksReplicas = true;
    return outcomes;
  }

  #outcomeOf(server: string, chain: AnsweredChain): Taken | KnotError {
    const { status, result, error } = chain.answer;
    const receipt = receiptOf(chain);
    if (!result || !receipt) return refusal(server, status, encodeJson(error ?? null));

    // The status refers to the request's `w`, but the response may have shown that the cluster has another size.
    const isReplicated = (result.held_by ?? 0) >= (this.#replicas ?? 0);
    return { receipt, earlier: chain.earlier, isReplicated };
  }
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

function joinChains(server: string, writes: readonly BatchWrite[], answers: readonly BatchAnswer[]): AnsweredChain[] {
  const chains: AnsweredChain[] = [];
  for (const [index, write] of writes.entries()) {
    const answer = answers[index];
    if (!answer) throw new KnotError("decode", `${server} has not answered every write`, { server });

    const chain = write.base === PREVIOUS ? chains.at(-1) : undefined;
    if (chain) extendChain(chain, write, answer);
    else chains.push({ write, answer, earlier: [] });
  }
  return chains;
}

function extendChain(chain: AnsweredChain, write: BatchWrite, answer: BatchAnswer): void {
  const previous = receiptOf(chain);
  if (previous?.base === undefined || chain.nextStatus !== undefined) return;
  if (!answer.result) {
    chain.nextStatus = answer.status;
    return;
  }

  chain.earlier.push(previous);
  chain.write = { ...write, base: previous.base };
  chain.answer = answer;
}

function receiptOf({ write, answer: { result, causal } }: AnsweredChain): Receipt | undefined {
  return result && { editId: write.editId, etag: result.etag, base: result.base, causalToken: causal };
}

function withBase({ base, json }: BatchWrite): string {
  return `{"base":${JSON.stringify(base)},${json.slice(1)}`;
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

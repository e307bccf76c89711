/**
 * Takes one request through the servers. It follows `failover.rs` of the Rust client, and adds repeatable writes.
 *
 * | What happened at a server                             | A read      | A repeatable write | Another write   |
 * |-------------------------------------------------------|-------------|--------------------|-----------------|
 * | no connection, or the request was not sent            | next server | next server        | next server     |
 * | 421, or the server is behind or has too many waiters  | next server | next server        | next server     |
 * | the server lacks the write's base                     |             | next server        | next server     |
 * | no response, half a response, or 5xx                  | next server | next server        | outcome unknown |
 * | 507                                                   | next server | the error          | the error       |
 * | any other error                                       | the error   | the error          | the error       |
 *
 * Once an attempt may have been applied, no later refusal proves that the write failed, so its outcome is unknown.
 */

import { causalHeader, type Dependency, type Holder, Ledger, NO_DEPENDENCY } from "./causal.js";
import { KnotError, lacksBase, refusal } from "./error.js";
import { Exchange, NoResponse } from "./exchange.js";
import type { BigInts } from "./json.js";
import { Limiter } from "./pacing.js";
import { type ApiRequest, target } from "./request.js";
import { parseResponse } from "./shape.js";

/** How often one call starts over because a new run has answered. Only a large load balancer shows more. */
const ROUNDS_MAX = 8;
/** With fewer URLs, a call reuses them after a broken connection. It may have been idle, or lead to a load balancer. */
const ATTEMPTS_MIN = 3;
/** Further calls wait. A server accepts 768 connections from one address. */
const CALLS_MAX = 128;
/** Refused edits whose token covers the state that caused the refusal. */
export const REFUSED_BY_STATE = [404, 409, 410, 412];
const PING = "/api/ping";
/** A script of another origin may read only paths under `/api`. */
const READY = (globalThis as { location?: unknown }).location === undefined ? "/readyz" : PING;

/** What every call takes. */
export interface CallOptions {
  /** Cancels the call, which then rejects with the signal's reason. A cancelled write may still be applied. */
  signal?: AbortSignal;
}

/** The client has passed over a server. */
export interface Failover {
  /** The server that failed. */
  from: string;
  error: KnotError;
  /** The server that gets the request now. Missing if only the check for readiness failed. */
  to?: string;
}

/** A successful response. */
export interface Answer {
  server: string;
  status: number;
  headers: Headers;
  body: object;
}

/** What a client shares with its feeds. */
export class Cluster {
  readonly ledger = new Ledger();
  /** The servers that have sent this client any response. */
  readonly reached = new Set<string>();
  readonly calls = new Limiter(CALLS_MAX);

  constructor(
    readonly servers: readonly string[],
    readonly timeoutMs: number,
    readonly readyTimeoutMs: number,
    readonly onFailover: ((failover: Failover) => void) | undefined,
    readonly bigints: BigInts,
  ) {}
}

/** Credentials, and the server that gets the next request. That is only a preference, so races do no harm. */
export class Route {
  /** The last server that has served a call. Tokens and new sessions are not valid on every server. */
  #proven: string;
  /** The next call first looks for a ready server. */
  #isInDoubt = true;

  constructor(
    readonly cluster: Cluster,
    public current: string,
    public token: string | undefined,
  ) {
    this.#proven = current;
  }

  /** A route that follows neither the failovers nor the logins of this one. */
  fork(): Route {
    const fork = new Route(this.cluster, this.current, this.token);
    [fork.#proven, fork.#isInDoubt] = [this.#proven, this.#isInDoubt];
    return fork;
  }

  doubt(): void {
    this.#isInDoubt = true;
  }

  /** The next call begins its search for a ready server behind this one. */
  passOver(server: string): void {
    this.current = this.#startingAt(server)[1] ?? server;
    this.doubt();
  }

  /** Sends a request whose response is JSON. */
  json(request: ApiRequest): Promise<Answer> {
    return this.send(request, async (exchange) => {
      const { server, response } = exchange;
      const text = await exchange.text(this.cluster.timeoutMs);
      const body = parseResponse(server, text, this.cluster.bigints, request.shape);
      return { server, status: response.status, headers: response.headers, body };
    });
  }

  /** `finish` takes a successful response. If it fails, the response counts as lost. */
  send<T>(request: ApiRequest, finish: (exchange: Exchange) => T | Promise<T>): Promise<T> {
    // A login during the call must not change its user.
    const call = new Call(this.cluster, this.token, request);
    return this.cluster.calls.admit(request.signal, async () => {
      try {
        return await this.#run(call, finish);
      } catch (error) {
        // A caller whose own deadline is short would otherwise never leave a server that hangs or is behind.
        if (request.signal?.aborted && call.server !== undefined) {
          this.passOver(call.server);
        }
        throw error;
      }
    });
  }

  async #run<T>(call: Call, finish: (exchange: Exchange) => T | Promise<T>): Promise<T> {
    const queue = this.#startingAt(await this.#firstServer(call));
    let lost: KnotError | undefined;
    // A server that is behind is a better explanation than a later one that is down.
    let behind: KnotError | undefined;
    for (const [attempt, server] of queue.entries()) {
      let error: KnotError;
      try {
        const value = await finish(await call.attempt(server));
        this.#onAnswer(server, true);
        return value;
      } catch (thrown) {
        if (!(thrown instanceof KnotError)) throw thrown;
        error = thrown;
      }
      const setback = call.classify(error);
      if (setback === "final") {
        this.#onAnswer(server, error.status !== 401);
        throw lost ? call.outcomeUnknown(lost, error) : error;
      }
      if (setback === "uncertain" && !call.isRead) lost ??= error;
      if (error.kind === "behind" || lacksBase(error)) behind = error;
      if (queue.length < ATTEMPTS_MIN && isBrokenLink(error)) queue.push(server);
      const next = queue[attempt + 1];
      if (next === undefined || (lost && !call.isRepeatable)) {
        if (behind?.server !== undefined && !lost) this.#settle(behind.server);
        else this.doubt();
        throw lost ? call.outcomeUnknown(lost, behind ?? error) : (behind ?? error);
      }
      this.#report({ from: server, error, to: next });
    }
    throw new Error("the loop ends at the last server");
  }

  /** Keeps writes away from servers that hang or drain. If none is ready, a draining one may still answer. */
  async #firstServer(call: Call): Promise<string> {
    const { current, cluster } = this;
    // `fetch` cannot always tell whether it has sent a request. A write with only one attempt therefore checks first.
    if (cluster.servers.length === 1 || (!this.#isInDoubt && call.isRepeatable)) return current;
    for (const server of this.#startingAt(current)) {
      try {
        await call.probe(server, READY, NO_DEPENDENCY, Math.min(cluster.readyTimeoutMs, cluster.timeoutMs));
        this.#settle(server);
        return server;
      } catch (error) {
        if (!(error instanceof KnotError)) throw error;
        this.#report({ from: server, error });
      }
    }
    return current;
  }

  /** Stays with a server that has answered, unless an earlier server knew the credentials and this one does not. */
  #onAnswer(server: string, isAuthenticated: boolean): void {
    if (isAuthenticated) this.#proven = server;
    this.#settle(this.#proven);
    if (this.#proven !== server) this.doubt();
  }

  #settle(server: string): void {
    this.current = server;
    this.#isInDoubt = false;
  }

  /** Every server once, beginning with `first`. */
  #startingAt(first: string): string[] {
    const { servers } = this.cluster;
    const at = servers.indexOf(first);
    return [...servers.slice(at), ...servers.slice(0, at)];
  }

  #report(failover: Failover): void {
    // An exception of the observer must not end the call.
    queueMicrotask(() => this.cluster.onFailover?.(failover));
  }
}

/** One request of one client. */
class Call {
  readonly isRead: boolean;
  readonly isRepeatable: boolean;
  /** The server that the call has last turned to. */
  server: string | undefined;
  /** The latest exchange was the request itself, and no probe. */
  #wasSent = false;
  readonly #target: string;

  constructor(
    readonly cluster: Cluster,
    readonly token: string | undefined,
    readonly request: ApiRequest,
  ) {
    this.isRead = request.method === "GET" || request.isRead === true;
    this.isRepeatable = this.isRead || request.isRepeatable === true;
    this.#target = target(request);
  }

  /** Returns a successful response, whose body is still unread. */
  async attempt(server: string): Promise<Exchange> {
    const { request } = this;
    const { ledger, timeoutMs } = this.cluster;
    const dependency = ledger.dependency(request.path);
    if (!this.isRead) await this.#checkHandshake(server);
    for (let round = 1; ; round++) {
      const holder = ledger.holder(server);
      const hasRestarted = () => round < ROUNDS_MAX && ledger.holder(server) !== holder;
      // Each check confirms at least one more of the remembered writes.
      for (let check; !hasRestarted() && (check = ledger.nextCheck(holder, dependency));) {
        await this.probe(server, PING, check, timeoutMs);
        ledger.confirm(holder, check);
      }
      if (request.prerequisite !== undefined) await this.probe(server, request.prerequisite, dependency, timeoutMs);
      if (hasRestarted()) continue;
      this.#wasSent = true;
      const limitMs = timeoutMs + (request.extraWaitMs ?? 0);
      const exchange = await this.#exchange(server, this.#target, request, dependency, limitMs);
      // A run that has confirmed nothing may have answered from an earlier state.
      if (this.isRead && hasRestarted()) {
        exchange.close();
        continue;
      }
      this.#remember(holder, dependency, exchange.response);
      return ensureSuccess(exchange, timeoutMs);
    }
  }

  /** A read that precedes the request, so its failure leaves the request unsent. */
  async probe(server: string, path: string, dependency: Dependency, limitMs: number): Promise<void> {
    this.#wasSent = false;
    const exchange = await this.#exchange(server, path, { method: "GET" }, dependency, limitMs);
    await (await ensureSuccess(exchange, limitMs)).text(limitMs);
  }

  /** Whether any server would answer the same, this one has done nothing, or it may have applied the request. */
  classify(error: KnotError): "final" | "no-effect" | "uncertain" {
    const { status, body } = error;
    if (error.kind === "invalid-causal-token") return "final";
    if (body?.causal !== undefined || body?.auth === "joining" || status === 421) return "no-effect";
    if (lacksBase(error)) return "no-effect";
    if (status !== undefined && (status < 500 || (status === 507 && !this.isRead))) return "final";
    const isUnsent = !this.#wasSent || (error instanceof NoResponse && error.reason === "not-connected");
    return isUnsent ? "no-effect" : "uncertain";
  }

  outcomeUnknown(lost: KnotError, last: KnotError): KnotError {
    const message = `the write may have been applied: ${lost.message}${last === lost ? "" : `; then ${last.message}`}`;
    const idempotencyKey = this.request.headers?.["idempotency-key"];
    return new KnotError("outcome-unknown", message, { server: lost.server, idempotencyKey, cause: last });
  }

  /**
   * A browser reports an untrusted certificate like a lost response, and so does Node for some other TLS failures.
   * If a read meets that failure first, the write is known to be unsent.
   */
  async #checkHandshake(server: string): Promise<void> {
    const { reached, timeoutMs } = this.cluster;
    if (!server.startsWith("https:") || reached.has(server)) return;
    await this.probe(server, PING, NO_DEPENDENCY, timeoutMs).catch((error: unknown) => {
      // A response of any status proves that the handshake works.
      if (!reached.has(server)) throw error;
    });
  }

  #remember(holder: Holder, dependency: Dependency, { ok, status, headers }: Response): void {
    const { ledger } = this.cluster;
    const token = headers.get("knot-causal");
    if (ok) ledger.confirm(holder, dependency);
    if (token !== null && !this.request.skipsToken && (ok || REFUSED_BY_STATE.includes(status))) {
      ledger.record(holder, this.request.path, dependency, token);
    }
  }

  /** Notes which run of the server has answered. */
  async #exchange(
    server: string,
    target: string,
    { method, body, headers: own }: Pick<ApiRequest, "method" | "body" | "headers">,
    dependency: Dependency,
    limitMs: number,
  ): Promise<Exchange> {
    const headers = { ...own };
    const causal = causalHeader(dependency);
    // Without headers of its own, a browser's check for readiness needs no preflight request.
    if (this.token !== undefined && target !== READY && target !== PING) headers.authorization = `Bearer ${this.token}`;
    if (causal !== "") headers["knot-causal"] = causal;
    this.server = server;
    const exchange = new Exchange(server, this.request.signal);
    await exchange.send(target, { method, body, headers }, limitMs);
    this.cluster.reached.add(server);
    const run = exchange.response.headers.get("knot-run");
    if (run !== null) this.cluster.ledger.noteRun(server, run);
    return exchange;
  }
}

async function ensureSuccess(exchange: Exchange, limitMs: number): Promise<Exchange> {
  if (exchange.response.ok) return exchange;
  const text = await exchange.text(limitMs).catch((error: unknown) => {
    if (error instanceof KnotError) return "";
    throw error;
  });
  throw refusal(exchange.server, exchange.response.status, text);
}

/** A failure that a new connection to the same URL may not have. */
function isBrokenLink(error: KnotError): boolean {
  return error instanceof NoResponse ? error.reason === "broken" : error.status === 502;
}

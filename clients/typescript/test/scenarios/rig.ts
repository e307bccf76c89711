/** What a scenario may use. Scenarios run unchanged in Node and in Chromium, so they import nothing from Node. */

import {
  Client,
  type ClientOptions,
  type Collection,
  type ErrorKind,
  type Feed,
  type FeedEvent,
  KnotError,
} from "knot-client";

/** What a proxy does instead of forwarding. */
export interface Fault {
  /** Closes each connection without forwarding the request. */
  isDown?: boolean;
  /** Neither forwards nor answers. */
  hangs?: boolean;
  /** What happens once the server has applied a write. */
  writes?: "lose-response" | "halve-response" | "kill-server";
  /** Answers this path with 404, as an earlier release does. */
  lacksRoute?: string;
  /** Ends each feed after this many events. */
  eventsPerFeed?: number;
  /** Passes only this many events of each feed, and keeps it open. */
  stallsAfterEvents?: number;
  answer?: { status: number; type?: string; body: string };
}

/** A request that a proxy has received. */
export interface Seen {
  method: string;
  url: string;
  causal: string;
  key?: string;
}

/** Servers and proxies are named by their URLs. */
export interface Control {
  kill: (server: string) => Promise<void>;
  freeze: (server: string) => Promise<void>;
  /** Adds this latency, in each direction, between the servers. */
  delayReplication: (ms: number) => Promise<void>;
  revive: (...servers: string[]) => Promise<void>;
  /** Starts a round-robin balancer, and returns its URL. */
  proxy: (...servers: string[]) => Promise<string>;
  redirect: (proxy: string, ...servers: string[]) => Promise<void>;
  fault: (proxy: string, fault: Fault) => Promise<void>;
  cutFeeds: (proxy: string) => Promise<void>;
  /** The requests since the last call. */
  seen: (proxy: string) => Promise<Seen[]>;
  report: (text: string) => Promise<void>;
}

export interface Setup {
  urls: [au: string, gb: string, us: string];
  /** The admin token, which all three servers share. */
  token: string;
  /** Names the scenario's collection, user and role. */
  name: string;
}

export type Doc = Record<string, unknown>;

export interface Rig extends Setup {
  control: Control;
  /** Aborts when the scenario ends, which closes the feeds that have it. */
  signal: AbortSignal;
  /** An administrator's client. */
  client: (servers: string[], options?: Partial<ClientOptions>) => Client;
  /** The scenario's collection, through a new client. */
  docs: (...servers: string[]) => Collection<Doc>;
}

export type Scenarios = Record<string, (rig: Rig) => Promise<void>>;

/** Returns once all three servers hold the write. */
export const EVERYWHERE = { replicas: 2, replicasTimeoutMs: 60_000 };
export const PASSWORD = "correct horse battery";

/** Creates a user who may read and edit documents. Returns a client that knows of that, but has not logged in. */
export async function createUser(rig: Rig, servers: string[]): Promise<{ knot: Client; admin: Client; role: string }> {
  const admin = rig.client(rig.urls);
  const permissions = [1001, 1002];
  const { role_id: role } = await admin.call<{ role_id: string }>("POST", "/api/roles", {
    name: rig.name,
    permissions,
  });
  await admin.call("POST", "/api/users", { username: rig.name, password: PASSWORD, roles: [role] });
  return { knot: new Client({ servers, causalToken: admin.causalToken() }), admin, role };
}

/** Writes the documents `k0`, `k1` and so on, and returns their keys in sorted order. */
export async function fill(docs: Collection<Doc>, count: number, value: Doc = {}): Promise<string[]> {
  const keys = Array.from({ length: count }, (_, index) => `k${index}`);
  await Promise.all(keys.map((key) => docs.put(key, value, EVERYWHERE)));
  return keys.sort();
}

/** Reads events up to and including the first that fits. Leaves the feed open. */
export async function readUntil(feed: Feed<Doc>, last: string): Promise<string[]> {
  const [events, iterator] = [[] as string[], feed[Symbol.asyncIterator]()];
  while (events.at(-1) !== last) {
    const { value } = await iterator.next();
    if (!value) throw new Error(`the feed ended after ${events.join(", ")}`);
    events.push(describe(value));
  }
  return events;
}

function describe(event: FeedEvent<Doc>): string {
  return "key" in event ? `${event.type} ${event.key}` : event.type;
}

export async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

export function equal(actual: unknown, expected: unknown): void {
  const sorted = (_: string, value: unknown) => {
    if (typeof value === "bigint") return { bigint: String(value) };
    if (value?.constructor !== Object) return value;
    return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)));
  };
  const [one, other] = [JSON.stringify(actual, sorted), JSON.stringify(expected, sorted)];
  if (one !== other) throw new Error(`got ${one}, expected ${other}`);
}

export async function fails(kind: ErrorKind, call: () => unknown): Promise<KnotError> {
  try {
    await call();
  } catch (error) {
    if (error instanceof KnotError && error.kind === kind) return error;
    throw new Error(`expected ${kind}, got ${error instanceof KnotError ? error.kind : ""} ${String(error)}`, {
      cause: error,
    });
  }
  throw new Error(`expected ${kind}, but the call succeeded`);
}

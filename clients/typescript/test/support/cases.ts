/** Plays the cases that all clients share. `clients/cases/README.md` describes them. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { globSync, readFileSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { after, before, describe, it } from "node:test";
import {
  Client,
  type Collection,
  type EditOptions,
  type Feed,
  field,
  KnotError,
  type ListQuery,
  type Operand,
  type Selection,
  type Written,
} from "knot-client";
import { collect, type Doc, type Fault } from "../scenarios/rig.js";
import { DEADLINE_MS, Servers, SOURCE } from "./cluster.js";
import { Proxy } from "./proxy.js";

const FOLDER = `${SOURCE}/clients/cases`;
const REPLICAS_TIMEOUT_MS = 30_000;

/** The fields that a step can have. */
interface Fields {
  do: string;
  client: string;
  zone: string;
  expect: Doc;
  as: string;
  servers: string[];
  token: string;
  key: string;
  keys: string[];
  /** It fits any parameter, because some cases pass an invalid value. */
  value: never;
  pointer: string;
  by: number;
  text: string;
  if_match: string;
  if_absent: boolean;
  base: string;
  idempotency_key: string;
  recreate: boolean;
  ttl_s: number;
  replicas: number;
  replicas_timeout_ms: number;
  retry: boolean;
  prefix: string;
  conflicts: boolean;
  where: (string | { field: [string, ...string[]]; equals?: Operand; starts_with?: string })[];
  order: string;
  fields: string;
  limit: number;
  after: string;
  count: boolean;
  since: string;
  until: string[];
  proxy: string;
  down: boolean;
  answer: { status: number; body: unknown };
  writes: string;
  events_per_feed: number;
}

export function declareCases(): void {
  const files = globSync("*.json", { cwd: FOLDER }).map((name) => readFileSync(`${FOLDER}/${name}`, "utf8"));
  const cases = files.flatMap((text) => Object.entries(JSON.parse(text, exactly) as Record<string, Doc[]>));
  assert.notEqual(cases.length, 0, "clients/cases is missing");

  describe("the cases of all clients", { concurrency: true }, () => {
    let servers: Servers;
    let refusing: Socket;
    before(async () => {
      servers = await Servers.start({ isSplit: true });
      refusing = await occupyPort();
    });
    after(() => servers.stop());
    after(() => refusing.destroy());

    for (const [number, [name, steps]] of cases.entries()) {
      it(name, { timeout: DEADLINE_MS }, async (test) => {
        const played = new Case(`case-${number}`, servers.token);
        test.after(() => played.close());
        await played.start(servers.urls, `http://127.0.0.1:${String(refusing.localPort)}`);
        for (const step of steps) await played.play(step);
      });
    }
  });
}

/** The local port of the result refuses connections, and no other program can take it. */
async function occupyPort(): Promise<Socket> {
  const listener = createServer((accepted) => accepted.resume());
  await once(listener.listen(0, "127.0.0.1"), "listening");
  const { port } = listener.address() as AddressInfo;
  const socket = connect({ host: "127.0.0.1", port, localAddress: "127.0.0.1" });
  await Promise.all([once(socket, "connect"), once(listener, "connection")]);
  listener.close();
  return socket;
}

/** Reads an integer that a `number` would change as a `bigint`, as the client does. */
function exactly(_: string, value: unknown, { source = "" }: { source?: string } = {}): unknown {
  return /^-?\d+$/.test(source) && String(value) !== source ? BigInt(source) : value;
}

/** Remembers which fields the runner has not used yet. */
class Step {
  readonly unused: Set<string>;

  constructor(readonly fields: Partial<Fields>) {
    this.unused = new Set(Object.keys(fields));
  }

  optional<Name extends keyof Fields>(name: Name): Fields[Name] | undefined {
    this.unused.delete(name);
    return this.fields[name];
  }

  required<Name extends keyof Fields>(name: Name): Fields[Name] {
    return this.optional(name) ?? assert.fail(`the step lacks ${name}`);
  }
}

class Case {
  readonly #urls = new Map<string, string | undefined>();
  readonly #proxies = new Map<string, Proxy>();
  readonly #clients = new Map<string, Client>();
  /** The outcomes that have a name. */
  readonly #outcomes = new Map<string, Doc>();
  #feed: Feed<Doc> | undefined;

  constructor(
    readonly collection: string,
    readonly token: string,
  ) {}

  async start([a, b, c]: string[], refusing: string): Promise<void> {
    for (const [name, url] of Object.entries({ a, b, c, refusing })) this.#urls.set(name, url);
    for (const name of ["a", "b"]) {
      const proxy = new Proxy([known(this.#urls, name)], () => assert.fail("no case kills a server"));
      this.#proxies.set(`proxy-${name}`, proxy);
      this.#urls.set(`proxy-${name}`, await proxy.listen());
    }
    for (const name of ["main", "other"]) this.#connect(name, ["a"]);
  }

  close(): void {
    this.#feed?.close();
    for (const proxy of this.#proxies.values()) proxy.close();
  }

  async play(written: Doc): Promise<void> {
    const step = new Step(this.#substitute(written) as Partial<Fields>);
    const expected = step.optional("expect") ?? {};
    const name = step.optional("as");

    const outcome = await this.#perform(step).catch((error: unknown): Doc => {
      if (!(error instanceof KnotError && "error" in expected)) throw error;
      return { error: error.kind, etag: error.body?.etag ?? null, base: error.body?.base ?? null };
    });
    assert.deepEqual({ unknownFields: [...step.unused] }, { unknownFields: [] });
    const compared = Object.fromEntries(Object.keys(expected).map((name) => [name, outcome[name]]));
    assert.deepEqual({ step: written, outcome: compared }, { step: written, outcome: expected });

    if (name !== undefined) this.#outcomes.set(name, outcome);
  }

  /** Replaces each `$NAME.FIELD`. */
  #substitute(value: unknown): unknown {
    if (typeof value === "string" && value.startsWith("$")) {
      const [name = "", field = ""] = value.slice(1).split(".");
      return known(new Map(Object.entries(known(this.#outcomes, name))), field);
    }
    if (value?.constructor !== Object) return value;
    return Object.fromEntries(Object.entries(value).map(([name, inner]) => [name, this.#substitute(inner)]));
  }

  async #perform(step: Step): Promise<Doc> {
    const clientName = step.optional("client") ?? "main";
    const client = known(this.#clients, clientName);
    const documents = client.collection(this.collection);

    const action = step.required("do");
    switch (action) {
      case "connect":
        this.#connect(clientName, step.required("servers"), step.optional("token"));
        return {};
      case "fault":
        known(this.#proxies, step.required("proxy")).fault = fault(step);
        return {};
      case "export-token":
        return { token: client.causalToken() };
      case "import-token":
        client.importCausalToken(step.required("token"));
        return {};
      case "drop-token":
        client.dropCausalToken();
        return {};
      case "open-feed":
        this.#feed?.close();
        this.#feed = await documents.changes({ ...selection(step), since: step.optional("since") });
        return {};
      case "read-feed":
        return readFeed(this.#feed ?? assert.fail("no feed is open"), step.required("until"));
      case "import": {
        const imported = await documents.importText(step.required("text"), { key: step.optional("key") });
        return { ...imported, failures: imported.failures.map(({ line, status }) => ({ line, status })) };
      }
      default: {
        const zone = step.optional("zone");
        return call(zone === undefined ? documents : documents.inZone(zone), action, step);
      }
    }
  }

  #connect(name: string, servers: string[], token = this.token): void {
    const urls = servers.map((server) => known(this.#urls, server));
    // On a busy machine, a healthy server can be slow to report that it is ready.
    this.#clients.set(name, new Client({ servers: urls, token, readyTimeoutMs: 30_000 }));
  }
}

async function call(documents: Collection<Doc>, action: string, step: Step): Promise<Doc> {
  switch (action) {
    case "get":
      return { value: null, etag: null, ...(await documents.get(step.required("key"))) };
    case "get-many": {
      const found = await collect(documents.list({ keys: step.required("keys") }));
      return { values: Object.fromEntries(found.map(({ key, value }) => [key, value])) };
    }
    case "put":
    case "merge":
    case "patch":
      return describeWrite(await documents[action](step.required("key"), step.required("value"), options(step)));
    case "increment": {
      const [key, pointer, by] = [step.required("key"), step.required("pointer"), step.required("by")];
      return describeWrite(await documents.increment(key, pointer, by, options(step)));
    }
    case "delete":
      return describeWrite(await documents.delete(step.required("key"), options(step)));
    case "count":
      return { count: await documents.count(selection(step)) };
    case "list": {
      const found = await collect(documents.list(listQuery(step)));
      return { keys: found.map(({ key }) => key), values: found.map(({ value }) => value) };
    }
    case "page": {
      const query = { ...listQuery(step), after: step.optional("after"), count: step.optional("count") };
      const { data, next, count = null } = await documents.page(query);
      return { keys: data.map(({ key }) => key), next, count };
    }
    default:
      return assert.fail(`the step ${action} is unknown`);
  }
}

async function readFeed(feed: Feed<Doc>, until: string[]): Promise<Doc> {
  const events: unknown[][] = [];
  // `for await` would close the feed.
  const iterator = feed[Symbol.asyncIterator]();
  while (!until.every((part, index) => events.at(-1)?.[index] === part)) {
    const { value: event } = await iterator.next();
    assert.ok(event, "the feed has ended");
    if (event.type === "change") events.push([event.type, event.key, event.value]);
    else if ("key" in event) events.push([event.type, event.key]);
    else if (event.type !== "interrupted") events.push([event.type]);
  }
  return { events, position: feed.position };
}

function options(step: Step): EditOptions {
  const ttlS = step.optional("ttl_s");
  return {
    ifMatch: step.optional("if_match"),
    ifAbsent: step.optional("if_absent"),
    base: step.optional("base"),
    idempotencyKey: step.optional("idempotency_key"),
    recreate: step.optional("recreate"),
    ttl: ttlS === undefined ? undefined : `${ttlS}s`,
    replicas: step.optional("replicas"),
    replicasTimeoutMs: step.optional("replicas_timeout_ms") ?? REPLICAS_TIMEOUT_MS,
    retry: step.optional("retry") ?? false,
  };
}

function describeWrite({ heldBy, total, base, ...rest }: Written): Doc {
  return { ...rest, held_by: heldBy, total: total ?? null, base: base ?? null };
}

function selection(step: Step): Selection {
  return {
    prefix: step.optional("prefix"),
    conflicts: step.optional("conflicts"),
    where: step.optional("where")?.map(condition),
  };
}

function condition(written: Fields["where"][number]): string {
  if (typeof written === "string") return written;
  assert.equal(Object.keys(written).length, 2, "a condition has a field and one operator");
  if (written.equals !== undefined) return field(...written.field).eq(written.equals);
  return field(...written.field).startsWith(written.starts_with ?? assert.fail("the operator is unknown"));
}

function listQuery(step: Step): ListQuery {
  const [order, fields, limit] = [step.optional("order"), step.optional("fields"), step.optional("limit")];
  return { ...selection(step), order, fields, limit };
}

function fault(step: Step): Fault {
  const [answer, writes] = [step.optional("answer"), step.optional("writes")];
  assert.ok(writes === undefined || writes === "lose-response" || writes === "halve-response", "the fault is unknown");
  if (answer) assert.deepEqual(Object.keys(answer).sort(), ["body", "status"]);
  return {
    isDown: step.optional("down"),
    answer: answer && { status: answer.status, body: JSON.stringify(answer.body) },
    writes,
    eventsPerFeed: step.optional("events_per_feed"),
  };
}

function known<T>(named: Map<string, T | undefined>, name: string): T {
  const found = named.get(name);
  return found === undefined ? assert.fail(`${name} is unknown`) : found;
}

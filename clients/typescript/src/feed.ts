/** The change feed, across lost connections. */

import type { Conflict } from "./collection.js";
import { KnotError, positive } from "./error.js";
import { EventStream, type ServerEvent } from "./events.js";
import { NoResponse } from "./exchange.js";
import type { CallOptions, Route } from "./failover.js";
import type { BigInts } from "./json.js";
import { backOff } from "./pacing.js";
import type { ApiRequest } from "./request.js";
import { optional, parseResponse, type Shape } from "./shape.js";

/** Three missed heartbeats. */
export const SILENCE_MS = 45_000;
/** The pauses add up to at most 36 s. */
const RECONNECTS_MAX = 12;
const CHANGE: Shape = { scope: "string", key: "string", etag: "string", deleted: "boolean", value: optional({}) };

/** Which documents a feed reports. */
export interface FeedQuery {
  /** Only keys that begin with this text. */
  prefix?: string;
  /** Conditions that must all hold. Build them with `field`. */
  where?: string | readonly string[];
  /** Only documents that have conflicts. */
  conflicts?: boolean;
  /** Only this many documents, up to 1,000: the first in `order`. Each connection then begins with a full snapshot. */
  limit?: number;
  /** With `limit`, such as `at.desc`. By default, documents are sorted by key. */
  order?: string;
  /** The {@link Feed.position} of an earlier feed with the same query, or `now` to skip the snapshot. */
  since?: string;
}

/** `signal` ends the feed, also after it has opened. */
export interface FeedOptions extends CallOptions {
  /** The feed reconnects after this long without a byte; 45,000 by default. A server sends a heartbeat every 15 s. */
  silenceMs?: number;
  /** How often to reconnect without receiving an event. By default, 12 for a feed and `Infinity` for a mirror. */
  reconnectsMax?: number;
}

export type FeedEvent<T> =
  /**
   * The document matches the query. `value` is missing only if the document is damaged on this server. With `limit`,
   * ranks compare like their documents do in the order. With `conflicts: true`, the event lists the conflicts.
   */
  | { type: "change"; key: string; etag: string; value?: T; rank?: string; conflicts?: Conflict[] }
  /**
   * The document is deleted, or no longer matches. It may be one that the reader does not hold. With `expired`, its
   * deadline has deleted it.
   */
  | { type: "delete" | "leave"; key: string; etag: string; expired?: true }
  /** Discard what you have built from the feed, because a full snapshot follows. */
  | { type: "reset"; reason: string }
  /**
   * The reader has the server's current state. Every connection has its own. With `incomplete`, that state may lack
   * documents, because the server has not caught up with its cluster or has damaged data.
   */
  | { type: "snapshot-end"; incomplete?: true }
  /** The connection is lost, and the feed is about to reconnect. */
  | { type: "interrupted"; error: KnotError };

/** An event, and the feed's position after it. A heartbeat has only the position. */
export interface Step<T> {
  event?: FeedEvent<T>;
  position?: string;
  /** Of the event's JSON, in UTF-16 code units. */
  length: number;
  /** Of a document's update, in the order of one server. */
  sequence?: number;
}

/** What is needed to decode the events of a feed. */
export interface Source {
  server: string;
  bigints: BigInts;
  /** The feed skips the documents of other zones. */
  zone: string | undefined;
}

/** The documents that a feed is about. */
export interface Subject {
  collection: string;
  zone?: string;
  /** The path of their list. */
  path: string;
}

/** The data of the server's events. */
interface EventData<T> {
  sequence: number;
  scope: string;
  key: string;
  etag: string;
  deleted: boolean;
  expired?: true;
  value?: T;
  rank?: string;
  conflicts?: Conflict[];
  reason: string;
  incomplete?: boolean;
  zone_only?: boolean;
}

/** The latest state of each document, and then live changes. Read it with `for await`; leaving the loop closes it. */
export class Feed<T> implements AsyncIterable<FeedEvent<T>> {
  readonly #follower: Follower<T>;
  readonly #events = this.#read();
  #position: string | undefined;

  constructor(follower: Follower<T>, since: string | undefined) {
    this.#follower = follower;
    this.#position = since === "now" ? undefined : since;
  }

  /** The id of the last event returned. To resume in another feed, pass it as `since`. */
  get position(): string | undefined {
    return this.#position;
  }

  /** The URL of the server that the feed uses. */
  get server(): string {
    return this.#follower.server;
  }

  /** Releases the connection, and ends a loop that is reading. */
  close(): void {
    this.#follower.close();
  }

  [Symbol.asyncIterator](): AsyncGenerator<FeedEvent<T>, void> {
    return this.#events;
  }

  async *#read(): AsyncGenerator<FeedEvent<T>, void> {
    try {
      for (let steps; (steps = await this.#follower.next());) {
        for (const { event, position } of steps) {
          if (this.#follower.isClosed) break;
          this.#position = position;
          if (event) yield event;
        }
      }
    } finally {
      this.close();
    }
  }
}

/** Connects, resumes and fails over. It reads only on demand, so a slow reader holds back the server. */
export class Follower<T> {
  readonly #route: Route;
  readonly #request: ApiRequest;
  readonly #zone: string | undefined;
  readonly #silenceMs: number;
  readonly #reconnectsMax: number;
  readonly #needsAll: boolean;
  readonly #signal: AbortSignal | undefined;
  readonly #closed = new AbortController();
  #connection: EventStream | undefined;
  #position: string | undefined;
  /** Read, but not yet returned. */
  #steps: Step<T>[] = [];
  /** Since the last event. */
  #reconnects = 0;
  #wasInterrupted = false;

  /** With `needsAll`, an incomplete snapshot counts as a broken connection. */
  constructor(
    route: Route,
    { collection, zone, path }: Subject,
    query: FeedQuery,
    options: FeedOptions & { needsAll?: boolean },
  ) {
    // The compiler accepts the query of a list here.
    if ("keys" in query && query.keys !== undefined) {
      throw new KnotError("invalid", "a feed or mirror cannot select by keys; use prefix or where");
    }
    // A position is valid on one server and for one user, so the feed must not follow other calls.
    this.#route = route.fork();
    const { prefix, where, conflicts, limit, order } = query;
    this.#request = {
      method: "GET",
      path: "/api/changes",
      query: { collection, prefix, where, conflicts, values: true, order, ...(limit !== undefined && { limit, zone }) },
      // A server outside the zone would serve an empty feed, but answers a list with 421.
      prerequisite: zone === undefined ? undefined : `${path}?limit=1&values=false`,
      signal: this.#closed.signal,
    };
    this.#zone = zone;
    this.#position = query.since;
    this.#silenceMs = positive("silenceMs", options.silenceMs ?? SILENCE_MS);
    this.#reconnectsMax = options.reconnectsMax ?? RECONNECTS_MAX;
    this.#needsAll = options.needsAll ?? false;
    this.#signal = options.signal;
  }

  get server(): string {
    return this.#route.current;
  }

  get isClosed(): boolean {
    return this.#closed.signal.aborted;
  }

  /** Fails unless some server accepts the feed now. Without this call, {@link next} connects and retries. */
  async open(): Promise<this> {
    this.#signal?.throwIfAborted();
    this.#signal?.addEventListener("abort", this.close);
    try {
      await this.#connect();
      // Reconnecting with `now` would skip changes, so the feed is open only once it has a real position.
      while (this.#position === "now") await this.#receive();
      return this;
    } catch (error) {
      this.close();
      this.#signal?.throwIfAborted();
      throw error;
    }
  }

  /** The events of one chunk, or `undefined` after {@link close}. */
  async next(): Promise<Step<T>[] | undefined> {
    while (!this.isClosed && this.#steps.length === 0) await this.#advance();
    this.#signal?.throwIfAborted();
    return this.isClosed ? undefined : this.#steps.splice(0);
  }

  readonly close = (): void => {
    this.#signal?.removeEventListener("abort", this.close);
    this.#closed.abort();
  };

  async #advance(): Promise<void> {
    try {
      if (!this.#connection) {
        if (this.#wasInterrupted) await backOff(this.#reconnects++, this.#closed.signal);
        await this.#connect();
      }
      await this.#receive();
    } catch (error) {
      if (this.isClosed) return;
      const isTemporary = error instanceof KnotError && (error.kind === "unavailable" || error.kind === "behind");
      if (!isTemporary || this.#reconnects >= this.#reconnectsMax) {
        this.close();
        throw error;
      }
      this.#connection?.close();
      this.#connection = undefined;
      this.#wasInterrupted = true;
      this.#route.doubt();
      this.#steps.push({ event: { type: "interrupted", error }, position: this.#position, length: 0 });
    }
  }

  async #connect(): Promise<void> {
    const request = { ...this.#request, query: { ...this.#request.query, since: this.#position } };
    this.#connection = await this.#route.send(request, (exchange) => new EventStream(exchange));
  }

  async #receive(): Promise<void> {
    const source = { server: this.server, bigints: this.#route.cluster.bigints, zone: this.#zone };
    for (const received of (await this.#connection?.read(this.#silenceMs)) ?? []) {
      const step = decodeStep<T>(received, source);
      if (this.#needsAll && isIncomplete(step)) {
        // Such a server still reports that it is ready.
        this.#route.passOver(source.server);
        throw incomplete(source.server);
      }

      this.#reconnects = 0;
      this.#position = step.position ?? this.#position;
      this.#steps.push({ ...step, position: this.#position });
    }
  }
}

/** Heartbeats, the documents of other zones, and the events that a later release has added give only a position. */
export function decodeStep<T>({ name, id, data }: ServerEvent, { server, bigints, zone }: Source): Step<T> {
  const parse = (shape: Shape) => parseResponse(server, data, bigints, shape) as EventData<T>;
  const step = { position: id, length: data.length };

  if (name === "snapshot-end") {
    const end = parse({});
    const isComplete = !end.incomplete || (end.zone_only && zone === undefined);
    return { ...step, event: isComplete ? { type: name } : { type: name, incomplete: true } };
  }
  if (name === "reset") {
    const { reason } = parse({});
    // Without an id, the reader keeps its state and resumes.
    if (id === undefined) throw new NoResponse(server, "broken", `has ended the feed: ${reason}`);
    return { ...step, event: { type: name, reason } };
  }
  if (name !== "change" && name !== "leave") return step;

  const change = parse(CHANGE);
  if (change.scope !== (zone === undefined ? "global" : `zone:${zone}`)) return step;
  return { ...step, event: documentEvent(name, change), sequence: change.sequence };
}

export function isIncomplete({ event }: Step<unknown>): boolean {
  return event?.type === "snapshot-end" && event.incomplete === true;
}

/** The error for a snapshot that may lack documents. */
export function incomplete(server: string): KnotError {
  return new NoResponse(server, "broken", "has not caught up with its cluster, or has damaged data");
}

function documentEvent<T>(name: "change" | "leave", change: EventData<T>): FeedEvent<T> {
  const { key, etag, deleted, expired, value, rank, conflicts } = change;
  if (deleted) return { type: "delete", key, etag, ...(expired && { expired }) };
  if (name === "leave") return { type: name, key, etag };
  return { type: name, key, etag, value, ...(rank !== undefined && { rank }), ...(conflicts && { conflicts }) };
}

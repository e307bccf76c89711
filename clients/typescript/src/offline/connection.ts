/**
 * Follows all feeds of the leading tab on one connection, because a browser has only six for each server.
 *
 * The request names the feeds, so the connection starts again whenever they change. That costs little, since each feed
 * resumes at its position. A server of release 0.1.3 lacks the route, and gets a connection for each feed.
 */

import { isFromKnot, KnotError, refusal } from "../error.js";
import { EventStream, type ServerEvent } from "../events.js";
import type { Route } from "../failover.js";
import { decodeStep, type FeedQuery, Follower, incomplete, isIncomplete, type Step, type Subject } from "../feed.js";
import { encodeJson } from "../json.js";
import { backOff, pause } from "../pacing.js";
import { type ApiRequest, target } from "../request.js";
import { parseResponse } from "../shape.js";
import { asKnotError } from "./session.js";

/** What a server accepts in one request. */
const FEEDS_MAX = 256;
const STORED_MAX = 100_000;
/** The characters of stored versions that a request lists. The server sends the other documents again. */
const STORED_LENGTH_MAX = 4 * 1024 * 1024;
/** What the list needs for a version besides its key and etag. */
const VERSION_LENGTH = 20;
/** A server that refuses a longer request may close the connection before the browser has read its answer. */
const SHORT_REQUEST_LENGTH = 64 * 1024;
/** The slowest upload for which a request waits. */
const CHARACTERS_PER_MS = 20;

/** One feed of one connection. */
export interface ConnectedFeed {
  readonly subject: Subject;
  readonly query: FeedQuery;
  /** The versions that a snapshot can leave out, by key. */
  readonly stored: ReadonlyMap<string, { etag: string }>;
  /** A new connection would undo its progress. */
  isComparing(): boolean;
  handleStep(step: Step<object>): void;
  /** The server has left these of the stored versions out. */
  handleUnchanged(keys: readonly string[]): void;
  /** The feed cannot resume at its position. */
  handleReset(): void;
  /** The feed has ended, but the others continue. */
  handleFailure(error: KnotError): void;
}

/** The feeds of one collection. */
export interface FeedGroup {
  /** Ends the feeds of the last connection, and returns those for the next. */
  connect(): Promise<ConnectedFeed[]>;
  /** Resolves once the group can take more events. */
  untilReady(): Promise<void>;
  /** The connection is lost, and a new one follows. */
  handleInterruption(error: KnotError): void;
}

export interface ConnectionOptions {
  readonly route: Route;
  readonly zone: string | undefined;
  readonly silenceMs: number;
  /** Ends the connection for good. */
  readonly signal: AbortSignal;
}

export class Connection {
  readonly groups = new Set<FeedGroup>();
  /** A position is valid on one server, so the feeds do not follow the failovers of other calls. */
  readonly #route: Route;
  #current = new AbortController();
  #feeds: ConnectedFeed[] = [];
  #isRestartDue = false;
  /** Since the last event. */
  #failures = 0;
  /** Halves when a long request fails, in case a proxy refuses its size. */
  #storedLengthMax = STORED_LENGTH_MAX;

  constructor(readonly options: ConnectionOptions) {
    this.#route = options.route.fork();
  }

  /** Runs until the signal aborts. Fails only if the login has expired. */
  async run(): Promise<void> {
    while (!this.options.signal.aborted) {
      const current = (this.#current = new AbortController());
      const signal = AbortSignal.any([this.options.signal, current.signal]);
      this.#isRestartDue = false;
      try {
        this.#feeds = (await Promise.all([...this.groups].map((group) => group.connect()))).flat();
        await this.#follow(signal);
      } catch (error) {
        if (!signal.aborted) await this.#onFailure(asKnotError(error), current);
      } finally {
        current.abort();
      }
    }
  }

  /** Connects again, with the feeds that the groups have then. */
  restart(): void {
    this.#current.abort();
  }

  /** Like {@link restart}, but waits until no feed would lose its progress. */
  restartSoon(): void {
    this.#isRestartDue = true;
    if (!this.#feeds.some((feed) => feed.isComparing())) this.restart();
  }

  async #onFailure(error: KnotError, failed: AbortController): Promise<void> {
    if (error.kind === "unauthenticated") throw error;
    failed.abort();
    this.#feeds = [];
    this.#route.doubt();
    for (const group of this.groups) group.handleInterruption(error);
    await backOff(this.#failures++, this.options.signal);
  }

  async #follow(signal: AbortSignal): Promise<void> {
    const feeds = admit(this.#feeds);
    if (feeds.length === 0) return pause(Infinity, signal);

    const listed = listStored(feeds, this.#storedLengthMax);
    let stream: EventStream;
    try {
      stream = await this.#open(feeds, listed, signal);
    } catch (error) {
      if (!isFromKnot(error) || error.status !== 404) throw error;
      await Promise.all(feeds.map((feed) => this.#followAlone(feed, signal)));
      return;
    }
    await this.#read(stream, feeds, listed, signal);
  }

  async #open(feeds: ConnectedFeed[], listed: string[][], signal: AbortSignal): Promise<EventStream> {
    const requested = feeds.map(({ subject, query, stored }, index) => ({
      query: { ...encodeQuery(query), collection: subject.collection, values: true },
      resume_only: query.since !== undefined,
      stored: listed[index]?.map((key) => ({ key, etag: stored.get(key)?.etag })),
    }));
    const request = this.#request(requested, signal);
    const isLong = request.body.length > SHORT_REQUEST_LENGTH;
    if (isLong) await this.#checkRoute(signal);

    try {
      return await this.#route.send(request, (exchange) => new EventStream(exchange));
    } catch (error) {
      if (isLong && !signal.aborted) this.#storedLengthMax = request.body.length / 2;
      throw error;
    }
  }

  /** Fails unless a server is reachable and has the route. That server refuses a request without feeds. */
  async #checkRoute(signal: AbortSignal): Promise<void> {
    await this.#route.json(this.#request([], signal)).catch((error: unknown) => {
      if (!isFromKnot(error) || error.status !== 400) throw error;
    });
  }

  #request(feeds: object[], signal: AbortSignal): ApiRequest & { body: string } {
    const body = JSON.stringify({ feeds, zone: this.options.zone });
    const headers = { "content-type": "application/json" };
    const extraWaitMs = body.length / CHARACTERS_PER_MS;
    return { method: "POST", path: "/api/feeds", headers, body, isRead: true, extraWaitMs, signal };
  }

  async #read(stream: EventStream, feeds: ConnectedFeed[], listed: string[][], signal: AbortSignal): Promise<void> {
    const { server } = stream;
    const source = { server, bigints: this.#route.cluster.bigints, zone: this.options.zone };
    const parse = ({ data }: ServerEvent) => parseResponse(server, data, source.bigints, {}) as StreamData;
    let index = -1;

    // A stream ends at once if the server has refused all its feeds.
    for (let open = feeds.length; open > 0;) {
      for (const event of await stream.read(this.options.silenceMs)) {
        if (event.name === "feed") index = parse(event).index;
        const feed = feeds[index];
        if (!feed) throw new KnotError("decode", `${server} has sent an event of no feed`, { server });

        if (event.name === "refused") {
          open--;
          const { status, error } = parse(event);
          if (status === 410) feed.handleReset();
          else feed.handleFailure(refusal(server, status, encodeJson(error)));
        } else if (event.name === "unchanged") {
          const { flags } = parse(event);
          feed.handleUnchanged(listed[index]?.filter((_, position) => flags[position] === "1") ?? []);
        } else if (event.name !== "feed") {
          this.#onStep(feed, decodeStep(event, source), server);
        }
      }
      await this.#afterEvents();
    }
    await pause(Infinity, signal);
  }

  async #followAlone(feed: ConnectedFeed, signal: AbortSignal): Promise<void> {
    const patience = { silenceMs: this.options.silenceMs, reconnectsMax: 0, signal };
    try {
      const follower = await new Follower<object>(this.#route, feed.subject, feed.query, patience).open();
      for (let steps; (steps = await follower.next());) {
        for (const step of steps) this.#onStep(feed, step, follower.server);
        await this.#afterEvents();
      }
    } catch (error) {
      if (!isFromKnot(error) || (error.kind !== "forbidden" && error.kind !== "invalid")) throw error;
      feed.handleFailure(error);
      await pause(Infinity, signal);
    }
  }

  #onStep(feed: ConnectedFeed, step: Step<object>, server: string): void {
    if (isIncomplete(step)) {
      // Such a server still reports that it is ready.
      this.#route.passOver(server);
      feed.handleFailure(incomplete(server));
    } else if (step.event?.type === "reset") {
      feed.handleReset();
    } else {
      this.#failures = 0;
      // The writes go to this server too, so that its feeds report them at once.
      if (step.event?.type === "snapshot-end") this.options.route.current = server;
      feed.handleStep(step);
    }
  }

  /** It reads only on demand, so a slow store holds back the server. */
  async #afterEvents(): Promise<void> {
    if (this.#isRestartDue) this.restartSoon();
    await Promise.all([...this.groups].map((group) => group.untilReady()));
  }
}

/** The data of the events that only a stream of several feeds has. */
interface StreamData {
  index: number;
  status: number;
  error: unknown;
  flags: string;
}

/** Fails the feeds for which a server would refuse the whole request, and returns the others. */
function admit(feeds: readonly ConnectedFeed[]): ConnectedFeed[] {
  const admitted = [];
  for (const feed of feeds) {
    try {
      if (admitted.length === FEEDS_MAX) throw new KnotError("unavailable", `the mirrors need over ${FEEDS_MAX} feeds`);
      encodeQuery(feed.query);
      admitted.push(feed);
    } catch (error) {
      feed.handleFailure(asKnotError(error));
    }
  }
  return admitted;
}

/** Converts and checks the parameters as a URL would, because plain JavaScript can pass any value. */
function encodeQuery({ prefix, where, conflicts, since }: FeedQuery): object {
  const parameters = new URLSearchParams(target({ path: "", query: { prefix, where } }));
  return { prefix: parameters.get("prefix") ?? "", where: parameters.getAll("where"), conflicts, since };
}

/** For each feed, the keys of the stored versions that fit into a request. */
function listStored(feeds: readonly ConnectedFeed[], lengthMax: number): string[][] {
  let [count, length] = [0, 0];
  return feeds.map(({ stored }) => {
    const keys = [];
    for (const [key, { etag }] of stored) {
      length += key.length + etag.length + VERSION_LENGTH;
      if (++count > STORED_MAX || length > lengthMax) break;
      keys.push(key);
    }
    return keys;
  });
}

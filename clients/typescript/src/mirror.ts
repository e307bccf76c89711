/** Keeps the result of a query in memory. An error that a reconnection cannot cure ends the mirror. */

import { KnotError } from "./error.js";
import type { CallOptions } from "./failover.js";
import type { FeedOptions, Follower } from "./feed.js";
import { Observers } from "./observers.js";
import { QueryResult, type Reported, type ResultLimits } from "./result.js";

/** A mirror whose result exceeds a limit ends with `too-large`. While it reloads, it holds two results. */
export interface MirrorOptions extends FeedOptions, ResultLimits {}

export type MirrorState =
  /** It follows a server's changes as they happen. */
  | "live"
  /** It shows its last complete result while it reconnects or reloads. */
  | "stale"
  /** It holds nothing, and reading it throws {@link Mirror.error}. */
  | "ended";

/** The result of a query, kept current from the feed. Reading it makes no request. Do not modify its values. */
export class Mirror<T> implements Iterable<[string, T]> {
  readonly #follower: Follower<T>;
  readonly #observers = new Observers();
  #result: QueryResult<T>;
  #endedBy: Error | undefined;

  private constructor(follower: Follower<T>, options: MirrorOptions) {
    this.#follower = follower;
    this.#result = new QueryResult(options);
  }

  /** Resolves once the first snapshot is complete. */
  static async open<T>(follower: Follower<T>, options: MirrorOptions): Promise<Mirror<T>> {
    const mirror = new Mirror(follower, options);
    await follower.open();
    void mirror.#follow(options.signal);
    await mirror.until(() => mirror.state === "live");
    return mirror;
  }

  get state(): MirrorState {
    if (this.#endedBy) return "ended";
    return this.#result.isLive ? "live" : "stale";
  }

  /** Why the mirror has ended, or has lost its connection. A {@link KnotError}, or the reason of its signal. */
  get error(): Error | undefined {
    return this.#endedBy ?? this.#result.interruption;
  }

  /** The URL of the server that the mirror follows. */
  get server(): string {
    return this.#follower.server;
  }

  get size(): number {
    return this.#documents().size;
  }

  get(key: string): T | undefined {
    return this.#documents().get(key)?.value;
  }

  /** The state of a document, for `ifMatch`. */
  etag(key: string): string | undefined {
    return this.#documents().get(key)?.etag;
  }

  /** Keys and values, sorted if the query has a `limit`, and otherwise in no particular order. */
  *[Symbol.iterator](): Generator<[string, T], void> {
    const documents = this.#documents();
    const isRanked = documents.values().next().value?.rank !== undefined;
    const sorted = () => [...documents].sort(([, one], [, other]) => ((one.rank ?? "") < (other.rank ?? "") ? -1 : 1));
    for (const [key, { value }] of isRanked ? sorted() : documents) yield [key, value];
  }

  /**
   * Calls `listener` after the result or the state has changed, unless {@link close} or the signal has ended the
   * mirror. Returns the function that unsubscribes.
   */
  subscribe(listener: () => void): () => void {
    return this.#observers.subscribe(listener);
  }

  /** Resolves once `condition` holds, and checks it after each change. Rejects if the mirror ends first. */
  async until(condition: () => boolean, { signal }: CallOptions = {}): Promise<void> {
    await this.#observers.until(() => {
      if (this.#endedBy) throw this.#endedBy;
      return condition();
    }, signal);
  }

  /** Releases the connection and the documents. */
  close(): void {
    this.#observers.unsubscribeAll();
    this.#end(new KnotError("closed", "the mirror is closed"));
  }

  #documents(): ReadonlyMap<string, Reported<T>> {
    if (this.#endedBy) throw this.#endedBy;
    return this.#result.documents;
  }

  async #follow(signal: AbortSignal | undefined): Promise<void> {
    try {
      for (let steps; (steps = await this.#follower.next()) && !this.#endedBy;) {
        let hasChanged = false;
        for (const step of steps) hasChanged = this.#result.apply(step) || hasChanged;
        if (hasChanged) this.#observers.notify();
      }
    } catch (error) {
      if (signal?.aborted) this.#observers.unsubscribeAll();
      this.#end(error instanceof Error ? error : new KnotError("closed", "the mirror is closed", { cause: error }));
    }
  }

  #end(error: Error): void {
    if (this.#endedBy) return;
    this.#follower.close();
    this.#endedBy = error;
    this.#result = new QueryResult({});
    this.#observers.notify();
    this.#observers.unsubscribeAll();
  }
}

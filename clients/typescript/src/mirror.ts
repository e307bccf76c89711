/**
 * Keeps the result of a query in memory.
 *
 *              snapshot-end          interrupted, or reset
 *     opening --------------> live -------------------------> stale
 *                              ^-------------------------------'
 *                                        snapshot-end
 *
 * While the mirror is live, events change the visible result. Otherwise they change a second, pending result, which
 * replaces the visible one at `snapshot-end`. Readers therefore never see part of a snapshot. An error that a
 * reconnection cannot cure ends the mirror in any state.
 */

import type { Versioned } from "./collection.js";
import { KnotError, positive } from "./error.js";
import type { CallOptions } from "./failover.js";
import type { FeedOptions, Follower, Step } from "./feed.js";

const DOCUMENTS_MAX = 100_000;
const LENGTH_MAX = 64 * 1024 * 1024;

/** A mirror whose result exceeds a limit ends with `too-large`. While it reloads, it holds two results. */
export interface MirrorOptions extends FeedOptions {
  /** 100,000 by default. */
  documentsMax?: number;
  /** The characters of JSON in the result, including about 150 for each event's other fields; 64 Mi by default. */
  lengthMax?: number;
}

export type MirrorState =
  /** It follows a server's changes as they happen. */
  | "live"
  /** It shows its last complete result while it reconnects or reloads. */
  | "stale"
  /** It holds nothing, and reading it throws {@link Mirror.error}. */
  | "ended";

interface Result<T> {
  documents: Map<string, Versioned<T> & { length: number; rank?: string }>;
  length: number;
}

/** The result of a query, kept current from the feed. Reading it makes no request. Do not modify its values. */
export class Mirror<T> implements Iterable<[string, T]> {
  readonly #follower: Follower<T>;
  readonly #documentsMax: number;
  readonly #lengthMax: number;
  readonly #listeners = new Set<() => void>();
  /** The calls of {@link until}. Unlike listeners, they must also hear that the application has closed the mirror. */
  readonly #waiters = new Set<() => void>();
  #visible = empty<T>();
  #pending: Result<T> | undefined;
  #state: MirrorState = "stale";
  #error: Error | undefined;

  private constructor(follower: Follower<T>, options: MirrorOptions) {
    this.#follower = follower;
    this.#documentsMax = positive("documentsMax", options.documentsMax ?? DOCUMENTS_MAX);
    this.#lengthMax = positive("lengthMax", options.lengthMax ?? LENGTH_MAX);
  }

  /** Resolves once the first snapshot is complete. */
  static async open<T>(follower: Follower<T>, options: MirrorOptions): Promise<Mirror<T>> {
    const mirror = new Mirror(follower, options);
    await follower.open();
    void mirror.#follow(options.signal);
    await mirror.until(() => mirror.#state === "live");
    return mirror;
  }

  get state(): MirrorState {
    return this.#state;
  }

  /** Why the mirror has ended, or has lost its connection. A {@link KnotError}, or the reason of its signal. */
  get error(): Error | undefined {
    return this.#error;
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
    const own = () => listener();
    this.#listeners.add(own);
    return () => this.#listeners.delete(own);
  }

  /** Resolves once `condition` holds, and checks it after each change. Rejects if the mirror ends first. */
  async until(condition: () => boolean, { signal }: CallOptions = {}): Promise<void> {
    await new Promise<void>((resolve, reject) => {
      const check = () => {
        try {
          signal?.throwIfAborted();
          this.#documents();
          if (!condition()) return;
          resolve();
        } catch (error) {
          reject(error);
        }
        this.#waiters.delete(check);
        signal?.removeEventListener("abort", check);
      };
      this.#waiters.add(check);
      signal?.addEventListener("abort", check);
      check();
    });
  }

  /** Releases the connection and the documents. */
  close(): void {
    this.#listeners.clear();
    this.#end(new KnotError("closed", "the mirror is closed"));
  }

  #documents(): Result<T>["documents"] {
    if (this.#state === "ended" && this.#error) throw this.#error;
    return this.#visible.documents;
  }

  async #follow(signal: AbortSignal | undefined): Promise<void> {
    try {
      for (let steps; (steps = await this.#follower.next()) && this.#state !== "ended";) {
        let hasChanged = false;
        for (const step of steps) hasChanged = this.#apply(step) || hasChanged;
        if (hasChanged) this.#notify();
      }
    } catch (error) {
      if (signal?.aborted) this.#listeners.clear();
      this.#end(error instanceof Error ? error : new KnotError("closed", "the mirror is closed", { cause: error }));
    }
  }

  /** Returns whether readers can see the step's effect. */
  #apply({ event, length }: Step<T>): boolean {
    if (!event) return false;
    switch (event.type) {
      case "interrupted":
        [this.#state, this.#error] = ["stale", event.error];
        return true;
      case "reset":
        [this.#state, this.#pending] = ["stale", empty()];
        return true;
      case "snapshot-end":
        this.#visible = this.#pending ?? this.#visible;
        [this.#state, this.#pending, this.#error] = ["live", undefined, undefined];
        return true;
      default: {
        const result = this.#state === "live" ? this.#visible : (this.#pending ??= copy(this.#visible));
        const held = result.documents.get(event.key);
        if (event.type !== "change") {
          result.documents.delete(event.key);
          result.length -= held?.length ?? 0;
          return held !== undefined && this.#state === "live";
        }
        // The feed sends a damaged document again once it is healed.
        if (event.value === undefined) return false;
        result.documents.set(event.key, { value: event.value, etag: event.etag, length, rank: event.rank });
        result.length += length - (held?.length ?? 0);
        this.#checkLimits(result);
        return this.#state === "live";
      }
    }
  }

  #checkLimits({ documents, length }: Result<T>): void {
    if (documents.size > this.#documentsMax) {
      throw new KnotError("too-large", `the result exceeds documentsMax, which is ${this.#documentsMax}`);
    }
    if (length > this.#lengthMax) {
      throw new KnotError("too-large", `the result exceeds lengthMax, which is ${this.#lengthMax}`);
    }
  }

  #end(error: Error): void {
    if (this.#state === "ended") return;
    this.#follower.close();
    [this.#state, this.#error, this.#visible, this.#pending] = ["ended", error, empty(), undefined];
    this.#notify();
    this.#listeners.clear();
  }

  #notify(): void {
    for (const check of [...this.#waiters]) check();
    for (const listener of [...this.#listeners]) {
      try {
        if (this.#listeners.has(listener)) listener();
      } catch (error) {
        // As with an event listener, the exception is reported as uncaught, and the other listeners still run.
        queueMicrotask(() => {
          throw error;
        });
      }
    }
  }
}

function empty<T>(): Result<T> {
  return { documents: new Map(), length: 0 };
}

function copy<T>({ documents, length }: Result<T>): Result<T> {
  return { documents: new Map(documents), length };
}

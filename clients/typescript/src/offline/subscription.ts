/** One feed that a mirror wants, across connections: its status, and when to try again after a failure. */

import { isFromKnot, type KnotError } from "../error.js";
import { backOff, pause } from "../pacing.js";
import type { ResultLimits } from "../result.js";
import type { OfflineQuery } from "./database.js";
import { type Portion, Reader } from "./reader.js";
import { isStoreFull } from "./reserve.js";
import type { StoredResult } from "./results.js";
import type { Store } from "./store.js";

/** How often to ask whether a user has regained access. */
const FORBIDDEN_RETRY_MS = 30_000;
/** The pause before a result that was too large is fetched again. It doubles, because each attempt can be large. */
const TOO_LARGE_RETRY_MIN_MS = 10_000;
const TOO_LARGE_RETRY_MAX_MS = 600_000;

export interface FeedStatus {
  state: "live" | "stale" | "paused";
  error?: KnotError;
}

export class Subscription {
  #status: FeedStatus = { state: "stale" };
  #reader: Reader | undefined;
  /** The reader's connection is lost, but its changes can still be stored. */
  #isInterrupted = false;
  #needsSnapshot = false;
  /** It has failed, and takes no part in a connection until its pause is over. */
  #isWaiting = false;
  #retries = 0;
  /** How often in a row the result has exceeded a limit. */
  #oversized = 0;
  #isStoreFull = false;

  constructor(
    readonly result: StoredResult,
    readonly query: OfflineQuery,
    readonly limits: Required<ResultLimits>,
  ) {}

  get status(): FeedStatus {
    return this.#status;
  }

  /** Missing while the feed is not connected. */
  get reader(): Reader | undefined {
    return this.#reader;
  }

  /** Whether its last commit has not fit. */
  get isStoreFull(): boolean {
    return this.#isStoreFull;
  }

  /** The reader, if it has something to store. A snapshot that may fail again is stored only once it is whole. */
  get readerWithNews(): Reader | undefined {
    const reader = this.#reader;
    const holdsBack = (this.#isStoreFull || this.#oversized > 0) && !reader?.hasSnapshotEnded;
    return reader?.hasNews && !holdsBack ? reader : undefined;
  }

  connect(store: Store): Reader | undefined {
    this.#isInterrupted = false;
    this.#reader = this.#isWaiting ? undefined : new Reader(store, this.result, this.limits, this.#needsSnapshot);
    return this.#reader;
  }

  handleStored(portion: Portion): void {
    this.#reader?.handleStored(portion);
    this.#needsSnapshot = false;
    this.#isStoreFull = false;
    if (!portion.isCaughtUp || this.#isInterrupted) return;
    this.#retries = 0;
    this.#oversized = 0;
    this.#status = { state: "live" };
  }

  dropReader(): void {
    this.#reader = undefined;
  }

  handleReset(): void {
    this.dropReader();
    this.#needsSnapshot = true;
    this.handleInterruption(undefined);
  }

  /** The mirror stays paused until a result has fit. */
  handleInterruption(error: KnotError | undefined): void {
    this.#isInterrupted = true;
    if (this.#status.state !== "paused" && !this.#isWaiting) this.#status = { state: "stale", error };
  }

  /** Leaves the connection. Call {@link waitForRetry} next. */
  disconnect(): void {
    this.dropReader();
    this.#isWaiting = true;
  }

  /** Shows the failure, and resolves when the feed may connect again. */
  async waitForRetry(error: KnotError, signal: AbortSignal): Promise<void> {
    this.#status = { state: losesResult(error) ? "paused" : "stale", error };
    this.#isStoreFull ||= isStoreFull(error);
    if (error.kind === "too-large") {
      await pause(Math.min(TOO_LARGE_RETRY_MIN_MS * 2 ** this.#oversized++, TOO_LARGE_RETRY_MAX_MS), signal);
    } else {
      await (losesResult(error) ? pause(FORBIDDEN_RETRY_MS, signal) : backOff(this.#retries++, signal));
    }
    this.#isWaiting = false;
  }
}

/** Without a complete result, any stored document may be one that the user has lost. */
export function losesResult(error: KnotError): boolean {
  // The 403 of a proxy says nothing about the user's rights.
  return error.kind === "too-large" || (isFromKnot(error) && error.kind === "forbidden");
}

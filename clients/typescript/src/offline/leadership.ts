/**
 * Chooses the tab that talks to the servers. If a tab has several mirrors, each takes part like a tab of its own.
 *
 * Every tab asks for one Web Lock, and its holder *leads*. The browser releases the lock when that tab closes or
 * crashes, but not while it is frozen or shows a dialog. So the other tabs ping the leader, and steal the lock if it is
 * silent. The leader answers from a timer, which proves that it runs. A hidden tab delays such a timer by up to 1 s.
 *
 * A leader that wakes up can act before it learns of the theft. That is safe: its writes have idempotency keys, their
 * outcomes apply only to edits that are still queued, and a download commits only on top of its own last position.
 */

import { pause } from "../pacing.js";
import type { Store } from "./store.js";

const PING_INTERVAL_MS = 1000;
/** A tab counts pings instead of time, so that it does not blame the leader for its own sleep. */
const UNANSWERED_PINGS_MAX = 3;

export class Leadership {
  #unansweredPings = 0;
  #isLeading = false;
  /** Aborting it makes a tab that waits for the lock steal it. */
  #patience = new AbortController();

  constructor(
    readonly store: Store,
    readonly lockName: string,
  ) {}

  get isLeading(): boolean {
    return this.#isLeading;
  }

  handleAnswer(): void {
    this.#unansweredPings = 0;
  }

  /** Pings the leader until the store closes. */
  async watch(ping: () => void, onSilence: () => void): Promise<void> {
    const { store } = this;
    while (!store.closed.aborted) {
      if (!this.#isLeading) {
        this.#unansweredPings++;
        ping();
      }
      await pause(PING_INTERVAL_MS, store.closed);
      if (this.#unansweredPings < UNANSWERED_PINGS_MAX) continue;

      onSilence();
      // If the leader has stopped inside a transaction, the lock is of no use until that ends.
      await store.refresh().catch(() => undefined);
      if (this.#unansweredPings >= UNANSWERED_PINGS_MAX) this.#patience.abort();
    }
  }

  /** Runs `lead` with the lock. If another tab steals the lock, the signal aborts, and this tab queues again. */
  async hold(lead: (signal: AbortSignal) => Promise<void>): Promise<void> {
    let steal = false;
    while (!this.store.closed.aborted) {
      this.#patience = new AbortController();
      const signal = AbortSignal.any([this.store.closed, this.#patience.signal]);
      const released = new AbortController();
      try {
        await navigator.locks.request(this.lockName, steal ? { steal } : { signal }, async () => {
          if (released.signal.aborted) return;
          this.#isLeading = true;
          this.#unansweredPings = 0;
          await lead(AbortSignal.any([this.store.closed, released.signal]));
        });
        return;
      } catch (error) {
        if (!(error instanceof DOMException) || error.name !== "AbortError") throw error;
        steal = this.#patience.signal.aborted;
      } finally {
        this.#isLeading = false;
        released.abort();
      }
    }
  }
}

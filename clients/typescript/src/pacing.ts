/** Limits how many calls run at once, and how soon they repeat. */

/** Doubles after each attempt. */
const PAUSE_MIN_MS = 100;
const PAUSE_MAX_MS = 5000;

/** Runs a limited number of calls at once. The others wait in order. */
export class Limiter {
  #calls = 0;
  readonly #waiting = new Set<() => void>();

  constructor(readonly callsMax: number) {}

  /** Runs `call` once it has its turn. */
  async admit<T>(signal: AbortSignal | undefined, call: () => Promise<T>): Promise<T> {
    signal?.throwIfAborted();
    if (this.#calls < this.callsMax) this.#calls++;
    else await this.#turn(signal);
    try {
      return await call();
    } finally {
      const [next] = this.#waiting;
      if (next) next();
      else this.#calls--;
    }
  }

  #turn(signal: AbortSignal | undefined): Promise<void> {
    return new Promise((resolve, reject) => {
      const wake = () => {
        this.#waiting.delete(wake);
        signal?.removeEventListener("abort", wake);
        if (signal?.aborted) reject(signal.reason);
        else resolve();
      };
      this.#waiting.add(wake);
      signal?.addEventListener("abort", wake);
    });
  }
}

/** Waits before a retry. The random part keeps the clients of a lost server from arriving at the next one together. */
export function backOff(earlierRetries: number, signal: AbortSignal): Promise<void> {
  return pause(Math.min(PAUSE_MAX_MS, PAUSE_MIN_MS * 2 ** earlierRetries) * (1 - Math.random() / 4), signal);
}

/** Resolves after this time, which may be `Infinity`, or as soon as the signal has aborted. */
export function pause(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", wake);
      resolve();
    };
    const timer = ms === Infinity ? undefined : setTimeout(wake, ms);
    signal.addEventListener("abort", wake);
    if (signal.aborted) wake();
  });
}

/** Tells an application that a mirror has changed. */

export class Observers {
  readonly #listeners = new Set<() => void>();
  /** The calls of {@link until}. Unlike listeners, they must also hear that the application has closed the mirror. */
  readonly #waiters = new Set<() => void>();

  /** Returns the function that unsubscribes. */
  subscribe(listener: () => void): () => void {
    const own = () => listener();
    this.#listeners.add(own);
    return () => this.#listeners.delete(own);
  }

  /** Resolves once `condition` holds, and checks it after each change. Rejects if it throws. */
  async until(condition: () => boolean, signal: AbortSignal | undefined): Promise<void> {
    await new Promise<void>((resolve, reject) => {
      const check = () => {
        try {
          signal?.throwIfAborted();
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

  unsubscribeAll(): void {
    this.#listeners.clear();
  }

  notify(): void {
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

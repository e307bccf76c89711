/** One HTTP request to one server, with limits on time and size. */

import { KnotError } from "./error.js";
import { describeFailure, isUnsent } from "./network.js";

/** The size of a response or of an event, in UTF-16 code units. */
export const TEXT_LENGTH_MAX = 128 * 1024 * 1024;
/** `setTimeout` fires at once above this. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** The server has sent no response, or half of one. */
export class NoResponse extends KnotError {
  readonly reason: "not-connected" | "broken" | "timeout";

  constructor(server: string, reason: NoResponse["reason"], message: string, cause?: unknown) {
    super("unavailable", `${server} ${message}`, { server, cause });
    this.reason = reason;
  }
}

/** Holds a connection until the body has been read or {@link close} is called. */
export class Exchange {
  readonly server: string;
  readonly #signal: AbortSignal | undefined;
  readonly #abort = new AbortController();
  readonly #decoder = new TextDecoder("utf-8", { fatal: true });
  #reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  #hasTimedOut = false;
  /** Valid once {@link send} has resolved. */
  response!: Response;

  constructor(server: string, signal: AbortSignal | undefined) {
    signal?.throwIfAborted();
    this.server = server;
    this.#signal = signal;
    signal?.addEventListener("abort", this.close);
  }

  /** Resolves when the head of the response has arrived. */
  async send(target: string, init: RequestInit, limitMs: number): Promise<void> {
    // No cache keeps a write, and with `no-store` Chromium would repeat the preflight request for each.
    const cache = init.method === "GET" ? "no-store" : "default";
    // A redirect could repeat a write elsewhere, and the cookie of the pages must not stand in for a token.
    const fixed = { signal: this.#abort.signal, redirect: "manual", credentials: "omit", cache } as const;
    this.response = await this.#within(limitMs, () => fetch(this.server + target, { ...init, ...fixed }));
    this.#reader = this.response.body?.getReader();
  }

  /** The next piece of the body, or `undefined` at its end. */
  read(limitMs: number): Promise<string | undefined> {
    return this.#within(limitMs, () => this.#read());
  }

  /** The whole body. */
  async text(limitMs: number): Promise<string> {
    const text = await this.#within(limitMs, async () => {
      let text = "";
      for (let piece; text.length <= TEXT_LENGTH_MAX && (piece = await this.#read()) !== undefined;) text += piece;
      return text;
    });
    if (text.length <= TEXT_LENGTH_MAX) return text;
    this.close();
    throw new KnotError("too-large", `the response of ${this.server} exceeds 128 MiB`, { server: this.server });
  }

  readonly close = (): void => {
    this.#signal?.removeEventListener("abort", this.close);
    this.#abort.abort();
  };

  async #read(): Promise<string | undefined> {
    const bytes = (await this.#reader?.read())?.value;
    if (bytes) return this.#decode(bytes);
    this.#signal?.removeEventListener("abort", this.close);
    return undefined;
  }

  #decode(bytes: Uint8Array): string {
    try {
      return this.#decoder.decode(bytes, { stream: true });
    } catch (cause) {
      throw new KnotError("decode", `${this.server} has sent invalid UTF-8`, { server: this.server, cause });
    }
  }

  async #within<T>(limitMs: number, step: () => Promise<T>): Promise<T> {
    const timer = setTimeout(
      () => {
        this.#hasTimedOut = true;
        this.close();
      },
      Math.min(limitMs, TIMER_MAX_MS),
    );
    try {
      return await step();
    } catch (error) {
      this.close();
      this.#signal?.throwIfAborted();
      if (this.#hasTimedOut) throw new NoResponse(this.server, "timeout", `has not answered within ${limitMs} ms`);
      if (error instanceof KnotError) throw error;
      throw new NoResponse(this.server, isUnsent(error) ? "not-connected" : "broken", describeFailure(error), error);
    } finally {
      clearTimeout(timer);
    }
  }
}

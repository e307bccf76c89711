/**
 * The causal tokens of a client's writes, and which servers are known to hold them. It follows `causal.rs` of the Rust
 * client.
 *
 * Keeping only the latest token would not be enough. A token has room for about 16 documents, and drops older ones. So
 * the ledger keeps the token of every write. Before a server gets a request, it must confirm each token that it has
 * neither issued nor confirmed earlier:
 *
 *     write     1  2  3  4  5  6  7 ... 40
 *     issuer    A  A  B  B  A  A  A ... A
 *     server B  confirmed   |<- to check ->|     8 to a ping, and then the request
 *
 * A URL may hide several servers behind a load balancer, so every request also carries the latest tokens, and that of
 * the last write to its own path.
 *
 * A server that restarts may have been restored from an earlier copy. So its responses name its *run*, and a run that
 * the client has not seen must confirm everything again.
 */

import { KnotError } from "./error.js";

/** The number of its latest writes that a client is sure to read. It remembers as many imported ones besides. */
const WRITES_REMEMBERED = 1024;
/** Per URL, because a load balancer hides several servers. */
const RUNS_REMEMBERED = 64;
/** What a server accepts in one request. */
const TOKENS_PER_REQUEST = 8;
/** Up to 1,000 visible ASCII characters, except the comma. */
const TOKEN = /^[!-+\--~]{1,1000}$/;

/** One server, as long as it is not seen to restart. A restart replaces the object. */
export interface Holder {
  /** The number up to which it holds every write. */
  confirmed: number;
  readonly runs: readonly string[];
}

/** What one request depends on. */
export interface Dependency {
  /** The last write that had returned when the request began. */
  readonly upTo: number;
  /** The response's token covers these too. */
  readonly carried: readonly string[];
  /** An earlier write to the request's path. Carrying it on would push later writes out of the response's token. */
  readonly awaited?: string;
}

interface Remembered {
  readonly number: number;
  readonly token: string;
  /** Missing for an imported token. */
  readonly origin?: { readonly issuer: Holder; readonly path: string };
  /** It covers one write of a batch. Requests carry the token of the whole batch instead. */
  readonly isPart?: boolean;
}

export const NO_DEPENDENCY: Dependency = { upTo: 0, carried: [] };

/** The value of `Knot-Causal`, or an empty string. */
export function causalHeader({ awaited, carried }: Dependency): string {
  return (awaited === undefined ? carried : [`~${awaited}`, ...carried]).join(",");
}

/** Writes are numbered from 1, in the order of their responses. Servers are named by their URLs. */
export class Ledger {
  /** Oldest first. */
  #writes: Remembered[] = [];
  #last = 0;
  /** A later write was sent after all up to here had returned, so its token stands in for theirs in a header. */
  #superseded = 0;
  readonly #holders = new Map<string, { confirmed: number; runs: string[] }>();

  /** The client's own writes come last, because an import keeps the last ones. */
  export(): string {
    const [imported, own] = [
      this.#writes.filter((write) => !write.origin),
      this.#writes.filter((write) => write.origin),
    ];
    return [...imported, ...own].map((write) => write.token).join(",");
  }

  /** As much as fits one header. */
  exportLatest(): string {
    return this.#latest(TOKENS_PER_REQUEST).join(",");
  }

  /** Skips what is known already, and never displaces the client's own writes. */
  import(text: string): void {
    const tokens = text
      .split(",")
      .map((token) => token.trim())
      .filter(Boolean);
    if (tokens.length > 2 * WRITES_REMEMBERED || !tokens.every((token) => TOKEN.test(token))) {
      throw new KnotError("invalid-causal-token", "the causal token is malformed");
    }
    const wanted = new Set(tokens.slice(-WRITES_REMEMBERED));
    const known = new Set(this.#writes.map((write) => write.token));
    for (const token of wanted) if (!known.has(token)) this.#writes.push({ number: ++this.#last, token });
    let excess = this.#writes.filter((write) => !write.origin).length - WRITES_REMEMBERED;
    this.#writes = this.#writes.filter(
      (write) => write.origin !== undefined || wanted.has(write.token) || excess-- <= 0,
    );
  }

  clear(): void {
    this.#writes = [];
  }

  dependency(path: string): Dependency {
    const same = this.#writes.filter((write) => write.origin?.path === path).at(-1)?.token;
    const carried = [...new Set(this.#latest(TOKENS_PER_REQUEST - (same === undefined ? 0 : 1)))];
    return { upTo: this.#last, carried, awaited: same === undefined || carried.includes(same) ? undefined : same };
  }

  holder(server: string): Holder {
    return this.#holder(server);
  }

  /** `server` has named this run in a response. If it is not the first and is new, its earlier holder becomes void. */
  noteRun(server: string, run: string): void {
    const { runs } = this.#holder(server);
    if (runs.length === 0) runs.push(run);
    if (!runs.includes(run)) this.#holders.set(server, { confirmed: 0, runs: [...runs, run].slice(-RUNS_REMEMBERED) });
  }

  /** The next tokens that `holder` must confirm before it gets the request. None if the request's header suffices. */
  nextCheck(holder: Holder, request: Dependency): Dependency | undefined {
    const foreign = this.#writes.filter(
      ({ number, origin }) => number > holder.confirmed && number <= request.upTo && origin?.issuer !== holder,
    );
    if (foreign.every(({ token }) => token === request.awaited || request.carried.includes(token))) return undefined;
    const batch = foreign.slice(0, TOKENS_PER_REQUEST);
    return { upTo: Math.max(...batch.map((write) => write.number)), carried: batch.map((write) => write.token) };
  }

  /** `holder` has served a request that depended on `served`. */
  confirm(holder: Holder, served: Dependency): void {
    holder.confirmed = Math.max(holder.confirmed, served.upTo);
  }

  /** Remembers the token that `issuer` returned for a write. */
  record(issuer: Holder, path: string, request: Dependency, token: string): void {
    if (!TOKEN.test(token)) return;
    this.#superseded = Math.max(this.#superseded, request.upTo);
    this.#writes.push({ number: ++this.#last, token, origin: { issuer, path } });
    this.#forgetOldest();
  }

  /** Remembers the tokens of a batch's writes by their paths. The batch's own token covers only the last ones. */
  recordParts(issuer: Holder, parts: ReadonlyMap<string, string>): void {
    for (const [path, token] of parts) {
      if (TOKEN.test(token)) this.#writes.push({ number: ++this.#last, token, origin: { issuer, path }, isPart: true });
    }
    this.#forgetOldest();
  }

  #forgetOldest(): void {
    let excess = this.#writes.filter((write) => write.origin).length - WRITES_REMEMBERED;
    if (excess > 0) this.#writes = this.#writes.filter((write) => !write.origin || excess-- <= 0);
  }

  #holder(server: string): { confirmed: number; runs: string[] } {
    const holder = this.#holders.get(server) ?? { confirmed: 0, runs: [] };
    this.#holders.set(server, holder);
    return holder;
  }

  /** The tokens of up to `count` of the newest writes that are not superseded, oldest first. */
  #latest(count: number): string[] {
    const writes = this.#writes.filter(({ number, isPart }) => number > this.#superseded && !isPart);
    return writes.slice(-count).map((write) => write.token);
  }
}

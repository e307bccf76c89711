/** What the download and the upload of one collection share. */

import { KnotError } from "../error.js";
import type { Route } from "../failover.js";
import type { FeedOptions } from "../feed.js";
import type { Login } from "../logins.js";
import type { ResultLimits } from "../result.js";
import type { Store } from "./store.js";

export interface SyncOptions extends ResultLimits, Pick<FeedOptions, "silenceMs"> {
  /** The user, whose id selects the store. The mirror uses this token, whatever the client does later. */
  login: Login;
  /** A write stays in the outbox until this many other servers hold it. */
  replicas?: number;
  /** With `false`, the mirror reports no conflicts, which saves the server a feed. */
  trackConflicts?: boolean;
}

/** A period in which the leading tab, its store and the browser's network stay the same. */
export interface Session {
  readonly store: Store;
  readonly route: Route;
  readonly options: Pick<SyncOptions, "replicas">;
  /** Aborts when the session ends. */
  readonly signal: AbortSignal;
}

/** A loop that retries must outlast any exception. */
export function asKnotError(cause: unknown): KnotError {
  return cause instanceof KnotError ? cause : new KnotError("unavailable", String(cause), { cause });
}

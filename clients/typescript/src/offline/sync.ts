/**
 * Talks to the servers while this tab leads, and tells the other tabs how that goes.
 *
 * A leader whose login has expired resigns, because another tab may have a newer login.
 */

import { KnotError } from "../error.js";
import type { Route } from "../failover.js";
import { backOff, pause } from "../pacing.js";
import { Download, type FeedStatus } from "./download.js";
import { Leadership } from "./leadership.js";
import { isStoreFull } from "./reserve.js";
import { type Reason, shownBranch, toReason } from "./row.js";
import { asKnotError, type Session, type SyncOptions } from "./session.js";
import { DRAINING, type Staged, isSameQuery, type Store } from "./store.js";
import { Upload } from "./upload.js";

/** A lagging server can refuse a valid login, so a paused tab tries again. */
const PAUSED_RETRY_MS = 30_000;

/** The leader's status, as it travels between tabs. */
interface Announcement {
  state: FeedStatus["state"];
  server: string;
  reason?: Reason;
}

export class Sync {
  readonly #channel: BroadcastChannel;
  #status: Announcement;
  #error: KnotError | undefined;
  readonly #leadership: Leadership;
  #isAnswerDue = false;

  /** Runs until the store closes. */
  constructor(
    readonly store: Store,
    readonly route: Route,
    readonly options: SyncOptions,
  ) {
    this.#status = { state: "stale", server: route.current };
    this.#leadership = new Leadership(store);
    this.#channel = new BroadcastChannel(`${store.name}/status`);
    this.#channel.onmessage = ({ data }: MessageEvent<Announcement | "ask">) => {
      if (this.#leadership.isLeading) {
        if (data === "ask") this.#answerSoon();
      } else if (data !== "ask") {
        this.#leadership.handleAnswer();
        this.#show(data);
      }
    };

    void this.#leadership.watch(
      () => this.#channel.postMessage("ask"),
      () => this.#onSilence(),
    );
    void this.#run();
  }

  get status(): FeedStatus & { server: string } {
    const { state, server } = this.#status;
    if (this.store.blockage && state !== "paused") return { state: "stale", server, error: this.store.blockage };
    return { state, server, error: this.#error };
  }

  /** A frozen tab still gets messages, but its timers and requests stand still. */
  #answerSoon(): void {
    if (this.#isAnswerDue) return;
    this.#isAnswerDue = true;
    setTimeout(() => {
      this.#isAnswerDue = false;
      if (this.#leadership.isLeading && !this.store.closed.aborted) this.#channel.postMessage(this.#status);
    });
  }

  #onSilence(): void {
    const { state, server } = this.#status;
    if (state === "paused") return;
    const error = new KnotError("unavailable", "the tab that talks to the servers does not respond");
    this.#show({ state: "stale", server, reason: toReason(error) });
  }

  async #run(): Promise<void> {
    const signal = this.store.closed;
    try {
      while (!signal.aborted) {
        await this.#leadership.hold((deposed) => this.#lead(deposed));
        await pause(PAUSED_RETRY_MS, signal);
      }
    } catch (error) {
      this.store.close(asKnotError(error));
    }
    this.#channel.close();
  }

  /** Returns when the login has expired, or the signal has aborted. */
  async #lead(deposed: AbortSignal): Promise<void> {
    const { store, route } = this;
    await store.refresh();
    // The feed must come from a server that holds what earlier leaders have written.
    const awaited = store.editedRows().map((row) => shownBranch(row)?.receipt?.causalToken ?? "");
    for (const token of [...awaited, store.header.causalToken]) route.cluster.ledger.import(token);

    try {
      while (!deposed.aborted) await this.#runSession(deposed);
    } catch (error) {
      if (!(error instanceof KnotError) || error.kind !== "unauthenticated") throw error;
      // Only this tab pauses. The next one takes the lock, and tries its own login.
      this.#show({ state: "paused", server: route.current, reason: toReason(error) });
    }
  }

  async #runSession(deposed: AbortSignal): Promise<void> {
    const { store, options } = this;
    const ended = new AbortController();
    const signal = AbortSignal.any([deposed, ended.signal]);
    const session = { store, options, signal, route: this.route.fork() };

    // Starting over spares the wait for a timeout, or for the next retry.
    const end = () => ended.abort();
    addEventListener("online", end, { signal });
    addEventListener("offline", end, { signal });
    const { query } = store.header;
    store.observers.until(() => !isSameQuery(query, store.header.query), signal).then(end, end);

    try {
      if (this.#status.state !== "paused" || this.#error?.kind !== "unauthenticated") {
        this.#announce(session, { state: "stale" });
      }
      await this.#checkUser(session);
      if (!signal.aborted) await this.#transfer(session);
    } finally {
      end();
    }
  }

  /** Waits until a server confirms that the token belongs to the user of the store. */
  async #checkUser(session: Session): Promise<void> {
    const { route, signal } = session;
    const request = { method: "GET", path: "/api/users/whoami", shape: { permissions: [] }, signal };
    for (let retries = 0; !signal.aborted; retries++) {
      try {
        const { user } = (await route.json(request)).body as { user?: { user_id: string } | null };
        if (user?.user_id !== this.options.login.userId) {
          this.store.close(new KnotError("forbidden", "the token does not belong to the user of this mirror"));
        }
        return;
      } catch (thrown) {
        const error = asKnotError(thrown);
        if (error.kind === "unauthenticated") throw error;
        this.#announce(session, { state: "stale", error });
        await backOff(retries, signal);
      }
    }
  }

  async #transfer(session: Session): Promise<void> {
    let feed: FeedStatus = { state: "stale" };
    let uploadError: KnotError | undefined;
    const announce = () => this.#announce(session, { state: feed.state, error: feed.error ?? uploadError });

    const documents = new Download(session, "remote", (status) => {
      feed = status;
      announce();
    });
    const upload = new Upload(session, (error) => {
      uploadError = error;
      announce();
    });
    const conflicts = this.options.trackConflicts === false ? undefined : new Download(session, "conflicted");
    await Promise.all([documents.run(), conflicts?.run() ?? this.#forgetConflicts(), upload.run()]);
  }

  /** No feed would update the conflicts that a tab with other options has stored. */
  async #forgetConflicts(): Promise<void> {
    const change = (staged: Staged) => {
      if (staged.positions.conflicted !== undefined) staged.positions = { ...staged.positions, conflicted: undefined };
      for (const key of staged.committed.keys()) {
        staged.update(key, (row) => (row.conflicted ? { ...row, conflicted: undefined } : row));
      }
    };

    try {
      await this.store.update(change, DRAINING);
    } catch (error) {
      // A full store must still send its outbox. The next session tries again.
      if (!isStoreFull(error)) throw error;
    }
  }

  #announce({ route, signal }: Session, { state, error }: FeedStatus): void {
    const status = { state, server: route.current, reason: error && toReason(error) };
    if (signal.aborted || this.#isShown(status)) return;
    this.#channel.postMessage(status);
    this.#show(status);
  }

  #isShown(status: Announcement): boolean {
    return JSON.stringify(status) === JSON.stringify(this.#status);
  }

  #show(status: Announcement): void {
    if (this.#isShown(status)) return;
    const { reason } = status;
    this.#status = status;
    this.#error = reason && new KnotError(reason.kind, reason.message, reason);
    this.store.observers.notify();
  }
}

/**
 * Connects one mirror with the leader of its *group*: the mirrors of one user in all tabs, for the collections of one
 * zone or the global ones. The mirror tells the leader its wish, shows the leader's status, and leads when it is its turn.
 *
 * A leader whose login has expired resigns, because another tab may have a newer login.
 */

import { KnotError } from "../error.js";
import type { Route } from "../failover.js";
import { pause } from "../pacing.js";
import { resultLimits } from "../result.js";
import { type OfflineQuery, pageEvents } from "./database.js";
import { eraseDocuments } from "./erasure.js";
import { type Announcement, Leader, type Status, toStatus } from "./leader.js";
import { Leadership } from "./leadership.js";
import { asKnotError, type SyncOptions } from "./session.js";
import type { Store } from "./store.js";
import type { FeedStatus } from "./subscription.js";
import { postWish, wishText } from "./wishes.js";

/** A lagging server can refuse a valid login, so a paused tab tries again. */
const PAUSED_RETRY_MS = 30_000;

type Message = Announcement | "ask" | "new wish";

export class Sync {
  readonly #group: string;
  readonly #channel: BroadcastChannel;
  readonly #leadership: Leadership;
  #leader: Leader | undefined;
  #wish = { text: "", end: new AbortController() };
  /** The last one that this mirror has made or received. */
  #announcement: Announcement;
  /** What the mirror shows of it. */
  #status: Status & { server: string };
  #error: KnotError | undefined;
  #isAnswerDue = false;
  #isRefreshing = false;

  /** Runs until the store closes. */
  constructor(
    readonly store: Store,
    readonly route: Route,
    readonly options: SyncOptions,
    query: OfflineQuery,
  ) {
    this.#group = groupOf(store, options);
    this.#announcement = { server: route.current, wishes: {}, others: { state: "stale" } };
    this.#status = { state: "stale", server: route.current };
    this.#leadership = new Leadership(store, this.#group);
    this.#channel = new BroadcastChannel(`${this.#group}/status`);
    this.#channel.onmessage = ({ data }: MessageEvent<Message>) => this.#onMessage(data);

    void this.#leadership.watch(
      () => this.#post("ask"),
      () => this.#onSilence(),
    );
    void this.#run(query);
  }

  get status(): FeedStatus & { server: string } {
    const { state, server } = this.#status;
    if (this.store.blockage && state !== "paused") return { state: "stale", server, error: this.store.blockage };
    return { state, server, error: this.#error };
  }

  /** Replaces this mirror's wish. Resolves once a leader can see it. */
  async select(query: OfflineQuery): Promise<void> {
    const { replicas, trackConflicts = true } = this.options;
    const wish = {
      subject: this.store.header.subject,
      query,
      limits: resultLimits(this.options),
      replicas,
      trackConflicts,
    };
    const earlier = this.#wish;
    this.#wish = { text: wishText(wish), end: new AbortController() };
    this.#show(this.#announcement);

    try {
      await postWish(this.#group, wish, AbortSignal.any([this.store.closed, this.#wish.end.signal]));
    } finally {
      earlier.end.abort();
    }
    this.#leader?.handleNewWish();
    this.#post("new wish");
  }

  #post(message: Message): void {
    if (!this.store.closed.aborted) this.#channel.postMessage(message);
  }

  #onMessage(message: Message): void {
    if (this.#leadership.isLeading) {
      if (message === "ask") this.#answerSoon();
      if (message === "new wish") this.#leader?.handleNewWish();
    } else if (typeof message !== "string") {
      this.#leadership.handleAnswer();
      this.#onAnnouncement(message);
    }
  }

  #onAnnouncement(announcement: Announcement): void {
    this.#announcement = announcement;
    if (this.#statusIn(announcement).state !== "live" || this.#status.state === "live") {
      this.#show(announcement);
      return;
    }

    // A mirror that is live must show what the leader has stored.
    if (this.#isRefreshing) return;
    this.#isRefreshing = true;
    const show = () => {
      this.#isRefreshing = false;
      this.#show(this.#announcement);
    };
    this.store.refresh().then(show, show);
  }

  /** A frozen tab still gets messages, but its timers and requests stand still. */
  #answerSoon(): void {
    if (this.#isAnswerDue) return;
    this.#isAnswerDue = true;
    setTimeout(() => {
      this.#isAnswerDue = false;
      if (this.#leadership.isLeading) this.#post(this.#announcement);
    });
  }

  #onSilence(): void {
    if (this.#status.state === "paused") return;
    const error = new KnotError("unavailable", "the tab that talks to the servers does not respond");
    this.#onAnnouncement({ server: this.#status.server, wishes: {}, others: toStatus("stale", error) });
  }

  async #run(query: OfflineQuery): Promise<void> {
    const signal = this.store.closed;
    try {
      await this.select(query);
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
    try {
      while (!deposed.aborted) await this.#runLeader(deposed);
    } catch (error) {
      if (!(error instanceof KnotError) || error.kind !== "unauthenticated") throw error;
      // If that fails, the next attempt repeats it.
      if (error.body?.user_deleted) await eraseDocuments(this.options.login.userId, error).catch(() => undefined);
      await this.store.refresh().catch(() => undefined);
      // Only this mirror pauses. The next one takes the lock, and tries its own login.
      this.#onAnnouncement({ server: this.route.current, wishes: {}, others: toStatus("paused", error) });
    }
  }

  async #runLeader(deposed: AbortSignal): Promise<void> {
    const ended = new AbortController();
    const signal = AbortSignal.any([deposed, ended.signal]);

    // Starting over spares the wait for a timeout, or for the next retry.
    const end = () => ended.abort();
    addEventListener("online", end, { signal });
    addEventListener("offline", end, { signal });
    // A frozen tab could not close its connection once it is deposed, and six such connections would block all tabs.
    pageEvents()?.addEventListener("freeze", end, { signal });

    const { zone } = this.store.header.subject;
    const announce = (announcement: Announcement) => this.#announce(announcement);
    const leader = new Leader({
      ...this.options,
      group: this.#group,
      zone,
      route: this.route.fork(),
      signal,
      announce,
    });
    this.#leader = leader;
    try {
      await leader.run();
    } finally {
      if (this.#leader === leader) this.#leader = undefined;
      end();
    }
  }

  #announce(announcement: Announcement): void {
    if (JSON.stringify(announcement) === JSON.stringify(this.#announcement)) return;
    this.#post(announcement);
    this.#onAnnouncement(announcement);
  }

  #statusIn({ wishes, others }: Announcement): Status {
    return wishes[this.#wish.text] ?? others;
  }

  #show(announcement: Announcement): void {
    const status = { ...this.#statusIn(announcement), server: announcement.server };
    // A leader that has only begun may have the same expired login.
    const mayStayPaused = this.#error?.kind === "unauthenticated" && status.state === "stale" && !status.reason;
    if (mayStayPaused || JSON.stringify(status) === JSON.stringify(this.#status)) return;

    const { reason } = status;
    this.#status = status;
    this.#error = reason && new KnotError(reason.kind, reason.message, reason);
    this.store.observers.notify();
  }
}

function groupOf({ name, userId, header }: Store, { login }: SyncOptions): string {
  // Every session has all rights of its user, but an API token may be limited to its own collection.
  const isSession = login.token.startsWith(`${userId}.`);
  return isSession ? `knot/${userId} in ${header.subject.zone ?? "*"}` : `${name} alone`;
}

/**
 * Talks to the servers for all open mirrors of a group, in this tab and in the others.
 *
 * Each collection that a mirror [wishes](./wishes.ts) for gets a download and an upload. The downloads share one
 * connection.
 */

import { KnotError } from "../error.js";
import type { Route } from "../failover.js";
import { SILENCE_MS, type Subject } from "../feed.js";
import { backOff, pause } from "../pacing.js";
import { Connection } from "./connection.js";
import { Download } from "./download.js";
import { type Reason, shownBranch, toReason } from "./row.js";
import { asKnotError, type SyncOptions } from "./session.js";
import { Store } from "./store.js";
import type { FeedStatus } from "./subscription.js";
import { Upload } from "./upload.js";
import { readWishes, type Wish } from "./wishes.js";

/** A new wish is announced, but the end of a tab is not. */
const WISHES_INTERVAL_MS = 1000;

/** A status as it travels between tabs. */
export interface Status {
  state: FeedStatus["state"];
  reason?: Reason;
}

/** What the leader tells all mirrors. */
export interface Announcement {
  server: string;
  /** By the text of a wish. */
  wishes: Partial<Record<string, Status>>;
  /** For the wishes that it does not serve yet. */
  others: Status;
}

export interface LeaderOptions extends Pick<SyncOptions, "login" | "silenceMs"> {
  readonly group: string;
  readonly zone: string | undefined;
  readonly route: Route;
  readonly signal: AbortSignal;
  readonly announce: (announcement: Announcement) => void;
}

/** The sync of one collection. */
interface Job {
  readonly download: Download;
  readonly replicas: number | undefined;
  readonly stop: AbortController;
  uploadError?: KnotError;
}

/** Lasts while the leading tab and the browser's network stay the same. */
export class Leader {
  readonly #connection: Connection;
  /** By the paths of their collections. */
  readonly #jobs = new Map<string, Job>();
  #wishes = new Map<string, Wish>();
  /** Aborting it makes the leader read the wishes at once. */
  #patience = new AbortController();

  constructor(readonly options: LeaderOptions) {
    const { route, zone, signal, silenceMs = SILENCE_MS } = options;
    this.#connection = new Connection({ route, zone, signal, silenceMs });
  }

  /** Runs until the signal aborts. Fails if the login has expired, or is another user's. */
  async run(): Promise<void> {
    this.#announce();
    await this.#checkUser();
    await Promise.all([this.#connection.run(), this.#followWishes()]);
  }

  handleNewWish(): void {
    this.#patience.abort();
  }

  /** Waits until a server confirms that the token belongs to the user of the store. */
  async #checkUser(): Promise<void> {
    const { route, signal, login } = this.options;
    const request = { method: "GET", path: "/api/users/whoami", shape: { permissions: [] }, signal };
    for (let retries = 0; !signal.aborted; retries++) {
      let user: { user_id: string } | null | undefined;
      try {
        ({ user } = (await route.json(request)).body as { user?: { user_id: string } | null });
      } catch (thrown) {
        const error = asKnotError(thrown);
        if (error.kind === "unauthenticated") throw error;
        this.#announce(error);
        await backOff(retries, signal);
        continue;
      }

      if (user?.user_id === login.userId) return;
      throw new KnotError("forbidden", "the token does not belong to the user of this mirror");
    }
  }

  async #followWishes(): Promise<void> {
    const { group, signal } = this.options;
    while (!signal.aborted) {
      const patience = (this.#patience = new AbortController());
      this.#wishes = await readWishes(group);
      await this.#serve([...this.#wishes.values()]);
      this.#announce();
      await pause(WISHES_INTERVAL_MS, AbortSignal.any([signal, patience.signal]));
    }
  }

  async #serve(wishes: readonly Wish[]): Promise<void> {
    const wishesOf = (path: string) => wishes.filter(({ subject }) => subject.path === path);
    for (const [path, job] of this.#jobs) {
      const own = wishesOf(path);
      if (own.length === 0 || job.replicas !== mostReplicas(own)) job.stop.abort();
    }

    const subjects = new Map(wishes.map(({ subject }) => [subject.path, subject]));
    const missing = [...subjects.values()].filter(({ path }) => !this.#jobs.has(path));
    const stores = await Promise.all(missing.map((subject) => this.#findStore(subject)));
    for (const found of stores) {
      if (found) this.#start(found, mostReplicas(wishesOf(found.store.header.subject.path)));
    }
    for (const [path, { download }] of this.#jobs) download.follow(wishesOf(path));
  }

  /** The store of a mirror in this tab, or else one that only the leader uses. The next round retries a failure. */
  async #findStore(subject: Subject): Promise<{ store: Store; isOwn: boolean } | undefined> {
    const { userId } = this.options.login;
    try {
      const shared = Store.find(userId, subject);
      await shared?.refresh();
      const store = shared ?? (await Store.openExisting(userId, subject));
      return store && { store, isOwn: !shared };
    } catch {
      return undefined;
    }
  }

  #start({ store, isOwn }: { store: Store; isOwn: boolean }, replicas: number | undefined): void {
    const { route } = this.options;
    const { path } = store.header.subject;
    const stop = new AbortController();
    const signal = AbortSignal.any([this.options.signal, store.closed, stop.signal]);
    const release = () => {
      if (isOwn) store.close(new KnotError("closed", "no mirror wants the collection"));
    };
    if (signal.aborted) {
      release();
      return;
    }

    // The feed must come from a server that holds what earlier leaders have written.
    const awaited = store.editedRows().map((row) => shownBranch(row)?.receipt?.causalToken ?? "");
    for (const token of [...awaited, store.header.causalToken]) route.cluster.ledger.import(token);

    const session = { store, route, options: { replicas }, signal };
    const job: Job = { download: new Download(session, this.#connection, () => this.#announce()), replicas, stop };
    const upload = new Upload(session, (error) => {
      job.uploadError = error;
      this.#announce();
    });
    this.#jobs.set(path, job);
    this.#connection.groups.add(job.download);
    void job.download.run();
    void upload.run();

    signal.addEventListener("abort", () => {
      this.#jobs.delete(path);
      this.#connection.groups.delete(job.download);
      this.#connection.restart();
      this.handleNewWish();
      release();
    });
  }

  #announce(error?: KnotError): void {
    const { route, signal, announce } = this.options;
    if (signal.aborted) return;

    const wishes: Announcement["wishes"] = {};
    for (const [text, wish] of this.#wishes) {
      const job = this.#jobs.get(wish.subject.path);
      const feed = job?.download.statusOf(wish);
      if (feed) wishes[text] = toStatus(feed.state, feed.error ?? job?.uploadError);
    }
    announce({ server: route.current, wishes, others: toStatus("stale", error) });
  }
}

export function toStatus(state: Status["state"], error: KnotError | undefined): Status {
  return { state, reason: error && toReason(error) };
}

/** The mirrors of a collection share its outbox. */
function mostReplicas(wishes: readonly Wish[]): number | undefined {
  const given = wishes.flatMap(({ replicas }) => replicas ?? []);
  return given.length > 0 ? Math.max(...given) : undefined;
}

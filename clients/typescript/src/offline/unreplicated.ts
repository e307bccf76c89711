/**
 * The edits that a server has taken, but that fewer other servers hold than the option `replicas` asks for.
 *
 * They stay in the stored outbox, in case that server is lost. Their receipts stay in memory, so that the later edits of
 * their documents have a base, and can leave. Only the last such edit of each document is repeated, because a server
 * that holds it also holds the earlier ones.
 *
 * Forgetting receipts is always safe. The upload then sends the edits again from the first, and each counts once.
 */

import { KnotError } from "../error.js";
import { backOff } from "../pacing.js";
import { type Batches, type BatchWrite, fitsBatch, type Taken } from "./batch.js";
import type { Receipt } from "./row.js";
import type { Session } from "./session.js";

interface Waiting {
  /** By the edit's id, in the order of the edits. It is no longer than the document's queue. */
  readonly receipts: Map<string, Receipt>;
  readonly last: BatchWrite;
}

export interface UnreplicatedListener {
  /** Enough servers hold these edits. Resolves once the outbox has taken their receipts. */
  onReplicated(key: string, receipts: readonly Receipt[]): Promise<void>;
  /** A repetition has ended. If it has failed, its documents have edits to send again. */
  onRepeated(): void;
  onErrorChange(): void;
}

export class Unreplicated {
  readonly #documents = new Map<string, Waiting>();
  readonly #error = new KnotError("unavailable", "a server has taken a write, but too few other servers hold it");
  #isRepeating = false;

  constructor(
    readonly session: Session,
    readonly batches: Batches,
    readonly listener: UnreplicatedListener,
  ) {}

  /** Set while any edit waits for replicas. */
  get error(): KnotError | undefined {
    return this.#documents.size > 0 ? this.#error : undefined;
  }

  /** By the edit's id, in the order of the edits. */
  receiptsOf(key: string): ReadonlyMap<string, Receipt> | undefined {
    return this.#documents.get(key)?.receipts;
  }

  /** Adds a chain that ends with `last`. Each edit before the chain must have a receipt, here or in the outbox. */
  add(last: BatchWrite, { earlier, receipt }: Taken): void {
    const receipts = this.#documents.get(last.key)?.receipts ?? new Map<string, Receipt>();
    for (const each of [...earlier, receipt]) receipts.set(each.editId, each);
    this.#documents.set(last.key, { receipts, last });
    this.listener.onErrorChange();
    if (!this.#isRepeating) void this.#repeatAll();
  }

  /** Drops the receipts of a document, or only these. */
  forget(key: string, only?: readonly Receipt[]): void {
    const receipts = this.#documents.get(key)?.receipts;
    if (!receipts) return;

    for (const { editId } of only ?? []) receipts.delete(editId);
    if (only && receipts.size > 0) return;
    this.#documents.delete(key);
    this.listener.onErrorChange();
  }

  async #repeatAll(): Promise<void> {
    const { signal } = this.session;
    this.#isRepeating = true;
    for (let failures = 0; this.#documents.size > 0 && !signal.aborted;) {
      const waiting = this.#documents.size;
      await this.#repeat(this.#nextWrites());
      this.listener.onRepeated();
      if (this.#documents.size < waiting) failures = 0;
      else await backOff(failures++, signal);
    }
    this.#isRepeating = false;
  }

  /** The documents take turns. */
  #nextWrites(): BatchWrite[] {
    const writes: BatchWrite[] = [];
    for (const [key, waiting] of [...this.#documents]) {
      // The application may have discarded the edits, or another leader may have stored their receipts.
      const queue = this.session.store.rows.get(key)?.branch?.queue;
      if (!queue?.some(({ id }) => id === waiting.last.editId)) {
        this.forget(key);
      } else if (fitsBatch(writes, waiting.last)) {
        writes.push(waiting.last);
        this.#documents.delete(key);
        this.#documents.set(key, waiting);
      }
    }
    return writes;
  }

  async #repeat(writes: BatchWrite[]): Promise<void> {
    if (writes.length === 0) return;
    const route = this.session.route.fork();
    const outcomes = await this.batches.repeat(route, writes).catch(() => undefined);

    await Promise.all(
      writes.map(async (write) => {
        const outcome = outcomes?.get(write);
        // The server may be another one, which lacks the earlier edits.
        if (!outcome || outcome instanceof KnotError) this.forget(write.key);
        else if (outcome.isReplicated) await this.#onReplicated(write.key, outcome.receipt);
      }),
    );
  }

  async #onReplicated(key: string, receipt: Receipt): Promise<void> {
    // Later edits may have been added during the request.
    const all = [...(this.receiptsOf(key)?.values() ?? [])];
    const position = all.findIndex(({ editId }) => editId === receipt.editId);
    if (position < 0) return;

    const receipts = [...all.slice(0, position), receipt];
    await this.listener.onReplicated(key, receipts);
    this.forget(key, receipts);
  }
}

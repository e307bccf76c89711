/**
 * Tells the upload which edit of a document is next, and stores the outcomes.
 *
 * Sending never waits for space. If the store cannot take an outcome, it stays in memory, and the document's next edit
 * leaves all the same. A leader that lacks those outcomes sends the edits again, and their idempotency keys make them
 * count once. That requires a sent edit to stay as it is, so the outbox first seals the edits that are still open.
 */

import { KnotError } from "../error.js";
import { backOff } from "../pacing.js";
import {
  accept,
  countOpen,
  type Latest,
  type QueuedEdit,
  type Receipt,
  refuse,
  type Row,
  seal,
  toReason,
} from "./row.js";
import { asKnotError, type Session } from "./session.js";
import { DRAINING, type Staged } from "./store.js";

/** A server has accepted or refused the edit for good. */
export interface FinalOutcome {
  readonly key: string;
  readonly editId: string;
  readonly outcome: Receipt | KnotError;
  /** A version with the accepted edit and the changes of others. */
  readonly latest?: Latest;
}

export interface NextEdit extends QueuedEdit {
  /** Missing if the server could not name it. */
  readonly base: string | undefined;
  /** It can still change, so it must not leave yet. */
  readonly isOpen: boolean;
}

export class Outbox {
  /** The outcomes that the store lacks, by key and then by the edit's id, in the order of the edits. */
  readonly #unstored = new Map<string, Map<string, FinalOutcome>>();
  #error: KnotError | undefined;

  constructor(
    readonly session: Session,
    readonly onErrorChange: () => void,
  ) {}

  /** Set while outcomes wait for the store. */
  get error(): KnotError | undefined {
    return this.#error;
  }

  /** The first edit of the document that has neither an outcome nor one of these receipts. */
  next(key: string, unreplicated?: ReadonlyMap<string, Receipt>): NextEdit | undefined {
    const row = this.session.store.rows.get(key);
    if (!row?.branch) return undefined;

    const { queue } = row.branch;
    let { base } = row.branch;
    for (const [position, queued] of queue.entries()) {
      const outcome = this.#unstored.get(key)?.get(queued.id)?.outcome ?? unreplicated?.get(queued.id);
      if (!outcome) return { ...queued, base, isOpen: position >= queue.length - countOpen(row) };
      if (outcome instanceof KnotError) return undefined;
      base = outcome.base;
    }
    return undefined;
  }

  /** The edits of the document that follow this one, as far as they may leave. */
  after(key: string, editId: string): readonly QueuedEdit[] {
    const row = this.session.store.rows.get(key) ?? { key };
    const queue = row.branch?.queue ?? [];
    return queue.slice(queue.findIndex(({ id }) => id === editId) + 1, queue.length - countOpen(row));
  }

  /** Lets the document's open edits leave before those ahead of them have left the store. */
  seal(key: string): Promise<void> {
    return this.session.store.update((staged) => staged.update(key, seal), DRAINING);
  }

  /** Resolves once the outcomes are on disk, or wait in memory. With `mayDefer`, they share the feed's next commit. */
  async record(outcomes: readonly FinalOutcome[], mayDefer: boolean): Promise<void> {
    const { store } = this.session;
    // The outcomes of one document must reach the store in order.
    if (this.#error) {
      this.#keep(outcomes, this.#error);
      return;
    }

    const change = (staged: Staged) => this.#apply(staged, outcomes);
    try {
      await (mayDefer ? store.defer(change, DRAINING) : store.flush(change, DRAINING));
    } catch (error) {
      this.#keep(outcomes, asKnotError(error));
    }
  }

  #keep(outcomes: readonly FinalOutcome[], error: KnotError): void {
    // The next edit now leaves with the base of the receipt, so its branch must not move.
    for (const final of outcomes) {
      const ofDocument = this.#unstored.get(final.key) ?? new Map<string, FinalOutcome>();
      this.#unstored.set(final.key, ofDocument.set(final.editId, { ...final, latest: undefined }));
    }
    if (!this.#error) void this.#retryStoring(error);
  }

  async #retryStoring(error: KnotError): Promise<void> {
    const { store, signal } = this.session;
    this.#error = error;
    this.onErrorChange();

    let failures = 0;
    while (this.#unstored.size > 0 && !signal.aborted) {
      try {
        await store.update((staged) => {
          for (const { key } of store.editedRows()) staged.update(key, seal);
        }, DRAINING);
        await this.#storeEachDocument();
      } catch {
        await backOff(failures++, signal);
      }
    }

    this.#error = undefined;
    this.onErrorChange();
  }

  /** Each document gets a transaction, because the store may have room for only one at a time. */
  async #storeEachDocument(): Promise<void> {
    for (const [key, ofDocument] of [...this.#unstored]) {
      const outcomes = [...ofDocument.values()];
      try {
        await this.session.store.update((staged) => this.#apply(staged, outcomes), DRAINING);
        for (const { editId } of outcomes) ofDocument.delete(editId);
      } finally {
        // A document that does not fit goes last, so that it blocks no smaller one.
        this.#unstored.delete(key);
        if (ofDocument.size > 0) this.#unstored.set(key, ofDocument);
      }
    }
  }

  #apply(staged: Staged, outcomes: readonly FinalOutcome[]): void {
    for (const { key, editId, outcome, latest } of outcomes) {
      const settle = (row: Row) =>
        outcome instanceof KnotError ? refuse(row, editId, toReason(outcome)) : accept(row, outcome, latest);
      staged.update(key, settle);
    }
    staged.header = { ...staged.header, causalToken: this.session.route.cluster.ledger.exportLatest() };
  }
}

/**
 * Builds the result of a query from the events of its feed.
 *
 *              snapshot-end          interrupted, or reset
 *     opening --------------> live -------------------------> stale
 *                              ^-------------------------------'
 *                                        snapshot-end
 *
 * While the result is live, events change the visible documents. Otherwise they change a second, pending set, which
 * replaces the visible one at `snapshot-end`. Readers therefore never see part of a snapshot.
 */

import type { Conflict, Versioned } from "./collection.js";
import { KnotError, positive } from "./error.js";
import type { Step } from "./feed.js";

const DOCUMENTS_MAX = 100_000;
const LENGTH_MAX = 64 * 1024 * 1024;

export interface ResultLimits {
  /** 100,000 by default. */
  documentsMax?: number;
  /** The characters of JSON in the result, including about 150 for each event's other fields; 64 Mi by default. */
  lengthMax?: number;
}

/** A document as the feed has reported it. */
export interface Reported<T> extends Versioned<T> {
  /** Of its event, in UTF-16 code units. */
  length: number;
  rank?: string;
  conflicts?: Conflict[];
}

interface DocumentSet<T> {
  documents: Map<string, Reported<T>>;
  length: number;
}

/** Checks the limits, and fills in the defaults. */
export function resultLimits({ documentsMax, lengthMax }: ResultLimits): Required<ResultLimits> {
  return {
    documentsMax: positive("documentsMax", documentsMax ?? DOCUMENTS_MAX),
    lengthMax: positive("lengthMax", lengthMax ?? LENGTH_MAX),
  };
}

export class QueryResult<T> {
  readonly #limits: Required<ResultLimits>;
  #visible: DocumentSet<T> = { documents: new Map(), length: 0 };
  #pending: DocumentSet<T> | undefined;
  #isLive = false;
  #interruption: KnotError | undefined;

  constructor(limits: ResultLimits) {
    this.#limits = resultLimits(limits);
  }

  /** The last complete result. */
  get documents(): ReadonlyMap<string, Reported<T>> {
    return this.#visible.documents;
  }

  get isLive(): boolean {
    return this.#isLive;
  }

  /** Why the feed has lost its connection, until the result is live again. */
  get interruption(): KnotError | undefined {
    return this.#interruption;
  }

  /** Returns whether readers can see the step's effect. Fails with `too-large` beyond a limit. */
  apply({ event, length }: Step<T>): boolean {
    if (!event) return false;
    switch (event.type) {
      case "interrupted":
        this.#isLive = false;
        this.#interruption = event.error;
        return true;
      case "reset":
        this.#isLive = false;
        this.#pending = { documents: new Map(), length: 0 };
        return true;
      case "snapshot-end":
        this.#isLive = true;
        this.#visible = this.#pending ?? this.#visible;
        this.#pending = undefined;
        this.#interruption = undefined;
        return true;
      default: {
        const result = this.#isLive ? this.#visible : (this.#pending ??= copy(this.#visible));
        const held = result.documents.get(event.key);
        if (event.type !== "change") {
          result.documents.delete(event.key);
          result.length -= held?.length ?? 0;
          return held !== undefined && this.#isLive;
        }
        // The feed sends a damaged document again once it is healed.
        if (event.value === undefined) return false;
        const { value, etag, rank, conflicts } = event;
        result.documents.set(event.key, { value, etag, length, rank, conflicts });
        result.length += length - (held?.length ?? 0);
        checkLimits(this.#limits, result.documents.size, result.length);
        return this.#isLive;
      }
    }
  }
}

/** Fails with `too-large` if a result of this many documents and characters exceeds a limit. */
export function checkLimits(
  { documentsMax, lengthMax }: Required<ResultLimits>,
  documents: number,
  length: number,
): void {
  if (documents > documentsMax) {
    throw new KnotError("too-large", `the result exceeds documentsMax, which is ${documentsMax}`);
  }
  if (length > lengthMax) throw new KnotError("too-large", `the result exceeds lengthMax, which is ${lengthMax}`);
}

function copy<T>({ documents, length }: DocumentSet<T>): DocumentSet<T> {
  return { documents: new Map(documents), length };
}

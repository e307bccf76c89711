/** What one mirror shows of a store, which also holds the results of other mirrors. */

import type { OfflineQuery } from "./database.js";
import { queryText, StoredResult } from "./results.js";
import type { Row } from "./row.js";
import type { Store } from "./store.js";

/** The results of one query. */
interface Results {
  readonly query: OfflineQuery;
  readonly remote: StoredResult;
  readonly conflicted: StoredResult;
}

export class Selection {
  #current: Results;
  #firstQuery: OfflineQuery | undefined;
  /** Shown until the current result is complete. */
  #previous: Results | undefined;
  /** The documents outside the result that this mirror has written. It shows them while they are pending. */
  readonly #writtenKeys = new Set<string>();
  /** A draft and React compare rows by identity, so one row must always give the same view. */
  #views = new WeakMap<Row, Row>();

  constructor(
    readonly store: Store,
    query: OfflineQuery,
    readonly tracksConflicts: boolean,
  ) {
    this.#current = this.#resultsOf(query);
  }

  get query(): OfflineQuery {
    return this.#current.query;
  }

  get isLoaded(): boolean {
    return this.#shown() === this.#current && this.#isComplete();
  }

  select(query: OfflineQuery): void {
    if (queryText(query) === queryText(this.query)) return;
    this.#previous = this.#shown();
    this.#current = this.#resultsOf(query);
    this.#views = new WeakMap();
  }

  /** Call it before this mirror writes to the row. */
  noteWrite(row: Row): void {
    if (this.#isOutside(row)) this.#writtenKeys.add(row.key);
  }

  /** The row without the parts that belong to other queries. */
  view(row: Row): Row {
    const shown = this.#shown();
    const remote = shown.remote.documentOf(row);
    const conflicted = this.tracksConflicts ? shown.conflicted.documentOf(row) : undefined;
    const branch = this.#isOutside(row) && !this.#writtenKeys.has(row.key) ? undefined : row.branch;
    if (remote === row.remote && conflicted === row.conflicted && branch === row.branch) return row;

    const view = this.#views.get(row) ?? { ...row, remote, conflicted, branch };
    this.#views.set(row, view);
    return view;
  }

  #shown(): Results {
    // A tab of release 0.1.3 can replace the store's first query, on which the ids of results depend.
    if (this.#firstQuery !== this.store.header.query) {
      this.#firstQuery = this.store.header.query;
      const current = this.#resultsOf(this.query);
      if (current.remote.name !== this.#current.remote.name) this.#views = new WeakMap();
      this.#current = current;
    }

    if (this.#previous && this.#isComplete()) {
      this.#previous = undefined;
      this.#views = new WeakMap();
    }
    return this.#previous ?? this.#current;
  }

  #isComplete(): boolean {
    return this.#current.remote.positionsIn(this.store.positions).complete !== undefined;
  }

  /** Whether the document is known not to match. Only a server can tell that of a new one and a condition. */
  #isOutside(row: Row): boolean {
    const { query, remote } = this.#shown();
    if (!row.key.startsWith(query.prefix ?? "")) return true;
    return query.where !== undefined && row.remote !== undefined && !remote.documentOf(row);
  }

  #resultsOf(query: OfflineQuery): Results {
    const { header } = this.store;
    return {
      query,
      remote: StoredResult.of(header, "remote", query),
      conflicted: StoredResult.of(header, "conflicted", query),
    };
  }
}

/** The caller may change its array of conditions later. */
export function copyQuery({ prefix, where }: OfflineQuery): OfflineQuery {
  return structuredClone({ prefix, where });
}

/**
 * How a store holds the results of several queries.
 *
 * A document is stored once, with the ids of the queries whose results have it. Each result has a position:
 *
 * | Stored positions          | The stored documents are                               | The feed           |
 * |---------------------------|--------------------------------------------------------|--------------------|
 * | none                      | any                                                    | needs a snapshot   |
 * | `complete`                | the result at that position                            | resumes there      |
 * | `snapshot`, a position    | the first part of a snapshot                           | resumes there      |
 * | `snapshot`, a random mark | an earlier result, with some documents of a later one  | needs a snapshot   |
 *
 * `complete` stays beside `snapshot`, and then only says that the result has been complete before.
 *
 * The query with which the store was created has the empty id. Its documents list no ids, and its positions have the
 * names of their feeds. A store with one query is therefore what release 0.1.3 reads and writes.
 */

import { randomKey } from "../collection.js";
import type { Reported } from "../result.js";
import type { FeedName, Header, OfflineQuery } from "./database.js";
import type { Row, StoredDocument } from "./row.js";

export const FEEDS = ["remote", "conflicted"] as const;
const FIRST_QUERY = "";
const ONLY_FIRST_QUERY = [FIRST_QUERY];
const SNAPSHOT_SUFFIX = "/snapshot";
const MARK_PREFIX = "?";

/** By name. They are no part of the header, so that a full store can delete them. */
export type Positions = Readonly<Partial<Record<string, string>>>;

export interface ResultPositions {
  readonly complete?: string;
  readonly snapshot?: string;
}

/** The documents that one feed reports for one query. */
export class StoredResult {
  readonly name: string;

  private constructor(
    readonly feed: FeedName,
    readonly queryId: string,
  ) {
    this.name = feed + queryId;
  }

  static of(header: Header, feed: FeedName, query: OfflineQuery): StoredResult {
    const text = queryText(query);
    return new StoredResult(feed, text === queryText(header.query) ? FIRST_QUERY : text);
  }

  /** The results that have this row's documents. */
  static allWith(row: Row, feed: FeedName): StoredResult[] {
    return queriesOf(row[feed]).map((id) => new StoredResult(feed, id));
  }

  /** Every result with a document or a position. */
  static allIn(rows: Iterable<Row>, positions: Positions): StoredResult[] {
    const ids = { remote: new Set<string>(), conflicted: new Set<string>() };
    for (const row of rows) {
      for (const feed of FEEDS) for (const id of queriesOf(row[feed])) ids[feed].add(id);
    }
    for (const name of Object.keys(positions)) {
      const complete = name.endsWith(SNAPSHOT_SUFFIX) ? name.slice(0, -SNAPSHOT_SUFFIX.length) : name;
      for (const feed of FEEDS) if (complete.startsWith(feed)) ids[feed].add(complete.slice(feed.length));
    }
    return FEEDS.flatMap((feed) => [...ids[feed]].map((id) => new StoredResult(feed, id)));
  }

  /** The row's document, if this result has it. */
  documentOf(row: Row | undefined): Reported<object> | undefined {
    const document = row?.[this.feed];
    return queriesOf(document).includes(this.queryId) ? document : undefined;
  }

  /** Adds the document to this result. Its version also replaces that of the other results. */
  add(row: Row, document: Reported<object>): Row {
    const stored = row[this.feed];
    const isMember = this.documentOf(row) !== undefined;
    if (isMember && stored?.etag === document.etag) return row;
    return this.#write(row, document, isMember ? queriesOf(stored) : [...queriesOf(stored), this.queryId]);
  }

  /** The document stays stored if another result has it. */
  remove(row: Row): Row {
    const stored = this.documentOf(row);
    if (!stored) return row;
    const others = queriesOf(stored).filter((id) => id !== this.queryId);
    return others.length > 0 ? this.#write(row, stored, others) : { ...row, [this.feed]: undefined };
  }

  positionsIn(positions: Positions): ResultPositions {
    return { complete: positions[this.name], snapshot: positions[this.name + SNAPSHOT_SUFFIX] };
  }

  /** Returns the same object if nothing changes. */
  setPositions(positions: Positions, next: ResultPositions): Positions {
    if (isSamePositions(this.positionsIn(positions), next)) return positions;
    const all = { ...positions, [this.name]: next.complete, [this.name + SNAPSHOT_SUFFIX]: next.snapshot };
    return Object.fromEntries(Object.entries(all).filter(([, position]) => position !== undefined));
  }

  #write(row: Row, document: Reported<object>, queries: readonly string[]): Row {
    const stored: StoredDocument = { ...document, queries };
    if (queries.length === 1 && queries[0] === FIRST_QUERY) delete stored.queries;
    return { ...row, [this.feed]: stored };
  }
}

/** Equal for equal queries, in all tabs. */
export function queryText({ prefix, where }: OfflineQuery): string {
  return JSON.stringify({ prefix, where });
}

export function isSamePositions(one: ResultPositions, other: ResultPositions): boolean {
  return one.complete === other.complete && one.snapshot === other.snapshot;
}

/** Where the feed resumes. `undefined` if it needs a snapshot. */
export function resumePosition({ complete, snapshot }: ResultPositions): string | undefined {
  return snapshot?.startsWith(MARK_PREFIX) ? undefined : (snapshot ?? complete);
}

/** Each snapshot has a mark of its own, so that a leader notices the commits of another. */
export function newMark(): string {
  return MARK_PREFIX + randomKey();
}

/** The positions that stay valid after a commit of release 0.1.3, which knows only the first query. */
export function positionsOfFirstQuery(positions: Positions): Positions {
  const valid = Object.entries(positions).filter(([name]) => FEEDS.some((feed) => feed === name));
  return valid.length === Object.keys(positions).length ? positions : Object.fromEntries(valid);
}

function queriesOf(document: StoredDocument | undefined): readonly string[] {
  return document ? (document.queries ?? ONLY_FIRST_QUERY) : [];
}

/** Reads, writes, lists and follows the documents of one collection. */

import { isFromKnot, KnotError } from "./error.js";
import type { CallOptions, Route } from "./failover.js";
import { Feed, type FeedOptions, type FeedQuery, Follower, type Subject } from "./feed.js";
import { type Imported, type ImportOptions, importText } from "./imports.js";
import { encodeJson } from "./json.js";
import { Mirror, type MirrorOptions } from "./mirror.js";
import { type ApiRequest, headerValue, segment } from "./request.js";
import type { InvalidDocument } from "./rules.js";
import type { Shape } from "./shape.js";

/** The server's default. */
export const REPLICAS_TIMEOUT_MS = 5000;
const PUT_TYPE = "application/json";
const MERGE_TYPE = "application/merge-patch+json";
const WRITTEN: Shape = { etag: "string", created: "boolean", changed: "boolean", held_by: "number" };
const SETTINGS: Shape = { name: "string", indexes: ["string"] };
const ENTRY: Shape = { key: "string", etag: "string", value: {} };
const INVALID_DOCUMENT: Shape = { key: "string", field: "string", error: "string" };

/** A value, and the state of the document that it was read from. */
export interface Versioned<T> {
  value: T;
  /** Pass it as `ifMatch` to replace only this state. */
  etag: string;
}

/** One document of a list. */
export interface Entry<T> extends Versioned<T> {
  key: string;
  /** In RFC 3339. */
  modified: string;
  /** With `conflicts: true`, the document's conflicts. */
  conflicts?: Conflict[];
}

/** A place that concurrent writes have set to different values. The winner comes first. */
export interface Conflict {
  pointer: string;
  values: { node: string; value: unknown }[];
}

/** Which documents to list or count. */
export interface Selection {
  /** Only keys that begin with this text. */
  prefix?: string;
  /** Conditions that must all hold. Build them with `field`. */
  where?: string | readonly string[];
  /** Only these keys. They must fit the 8 KiB of a URL. An empty array selects nothing. */
  keys?: readonly string[];
  /** Only documents that have conflicts. */
  conflicts?: boolean;
}

export interface ListQuery extends Selection {
  /** Such as `due.desc,title` or `modified().desc`. By default, documents are sorted by key. */
  order?: string;
  /** Only these fields of each value, such as `title,address.city`. */
  fields?: string;
  /** Also count the matching documents of all pages. */
  count?: boolean;
  /** The most documents in one page; 100 by default, and at most 1,000. */
  limit?: number;
  /** The `next` of the previous page. */
  after?: string;
}

export interface Page<T> {
  /** A page can be short or empty although more follow. */
  data: Entry<T>[];
  /** Null on the last page. */
  next: string | null;
  /** With `count: true`, the matching documents of all pages. */
  count?: number;
  /** Keys that the server has omitted because they are damaged there. */
  damaged?: string[];
  /** The server is behind its cluster, or has damaged documents that it cannot name. */
  incomplete?: boolean;
  /** The server cannot tell whether it is behind its cluster, as during a partition. */
  unconfirmed?: boolean;
  /** The parts of `where` and `order` that are valid, but look mistyped. */
  warnings?: string[];
}

/** With `fields`, a value may lack any field. */
type Projected<T, Query> = "fields" extends keyof Query ? Partial<T> : T;

/** A merge patch (RFC 7396): null removes a field, and an array replaces the old one. */
export type MergePatch<T> = T extends readonly unknown[]
  ? T
  : T extends object
    ? { [Name in keyof T]?: MergePatch<T[Name]> | null }
    : T;

/** One operation of a JSON Patch (RFC 6902). */
export type PatchOperation =
  | { op: "add" | "replace" | "test"; path: string; value: unknown }
  | { op: "remove"; path: string }
  | { op: "move" | "copy"; path: string; from: string };

export interface WriteOptions extends CallOptions {
  /** Writes only if the document has this etag, or with `*` if it exists. Each server checks that by itself. */
  ifMatch?: string;
  /** Also waits until this many other servers hold the write. Check {@link Written.replicated}. */
  replicas?: number;
  /** How long to wait for `replicas`; 5,000 by default, and at most 60,000. */
  replicasTimeoutMs?: number;
  /**
   * The version that you have edited: an etag, the {@link Written.base} of your previous edit, or `none` if you had no
   * such document. The write applies to that version, and merges with everything since.
   */
  base?: string;
  /** Names this write, so that repeating the call counts once. By default, the client picks a random key. */
  idempotencyKey?: string;
  /**
   * Whether the client repeats a write that may have been applied. It is true by default, except for a delete without
   * `base`, because servers before 0.1.3 ignore the key of a delete.
   */
  retry?: boolean;
}

export interface EditOptions extends WriteOptions {
  /** Writes only if the document is missing or deleted. */
  ifAbsent?: boolean;
  /** The document expires after this time, such as `30s`, unless a later write renews it. */
  ttl?: string;
  /** Like `ttl`, but only if the write creates the document. */
  initialTtl?: string;
  /** Lets a merge or an increment create a deleted or expired document again. */
  recreate?: boolean;
}

/** A write that is durable on the server that took it. */
export interface Written {
  /** The document's state after the write. */
  etag: string;
  /** The document was missing or deleted. False if an earlier attempt created it. */
  created: boolean;
  /** False if the write had no effect, or if the server held an earlier attempt. */
  changed: boolean;
  /** The number of other servers known to hold the write durably. */
  heldBy: number;
  /** False if the wait for `replicas` timed out. The write still replicates when the other servers are reachable. */
  replicated: boolean;
  /** For an increment, the counter's value on that server right after it. */
  total?: number;
  /**
   * After a write with `base`, that version with only this write: the `base` of an edit that builds on it. It is
   * missing if the server has trimmed the history of an earlier attempt.
   */
  base?: string;
}

interface WriteResult extends Pick<Written, "etag" | "created" | "changed" | "base"> {
  held_by: number;
  /** An increment can reach 2^53, which is no safe integer, but fits a `number`. */
  total?: number | bigint;
}

/** The documents of one collection. `T` describes them to the compiler; the client does not validate them. */
export class Collection<T extends object> {
  readonly #route: Route;
  readonly #subject: Subject;

  constructor(route: Route, collection: string, zone?: string) {
    const base = zone === undefined ? "/api" : `/api/zones/${segment("the zone", zone)}`;
    this.#route = route;
    this.#subject = { collection, zone, path: `${base}/documents/${segment("the collection", collection)}` };
  }

  /** For the offline mirror. Applications cannot call it, because the package exports only the type of this class. */
  static parts<T extends object>(collection: Collection<T>): { route: Route; subject: Subject } {
    return { route: collection.#route, subject: collection.#subject };
  }

  /** The collection of this name that only the servers of `zone` hold. The client's list must include one of them. */
  inZone(zone: string): Collection<T> {
    return new Collection(this.#route, this.#subject.collection, zone);
  }

  /** Returns `undefined` if the document is missing or deleted. */
  async get(key: string, { signal }: CallOptions = {}): Promise<Versioned<T> | undefined> {
    try {
      const request = { method: "GET", path: this.#path(key), shape: {}, signal };
      const { server, headers, body } = await this.#route.json(request);
      const etag = headers.get("etag");
      if (etag === null) throw new KnotError("decode", `${server} has sent no ETag`, { server });
      return { value: body as T, etag: bareEtag(etag) };
    } catch (error) {
      // A 404 without a body of ours comes from a proxy, and says nothing about the document.
      if (isFromKnot(error) && ["not-found", "deleted"].includes(error.kind)) return undefined;
      throw error;
    }
  }

  /** Creates or replaces a document. The server records only the differences, so edits of other fields survive. */
  put(key: string, value: T, options: EditOptions = {}): Promise<Written> {
    return this.#edit("PUT", key, PUT_TYPE, value, options);
  }

  /** Sets the fields of `patch`, and removes those that are null. Creates a missing document, but no deleted one. */
  merge(key: string, patch: MergePatch<T>, options: EditOptions = {}): Promise<Written> {
    return this.#edit("PATCH", key, MERGE_TYPE, patch, options);
  }

  /** Applies a JSON Patch. */
  patch(key: string, operations: readonly PatchOperation[], options: EditOptions = {}): Promise<Written> {
    return this.#edit("PATCH", key, "application/json-patch+json", operations, options);
  }

  /** Adds `by` to the counter at `pointer`, such as `/visits`. Increments on different servers add up. */
  increment(key: string, pointer: string, by: number, options: EditOptions = {}): Promise<Written> {
    return this.#edit("PATCH", key, "application/vnd.knot.increment+json", { pointer, by }, options);
  }

  /** Fails with `not-found` or `deleted` if there is no such document. */
  async delete(key: string, options: WriteOptions = {}): Promise<Written> {
    const { idempotencyKey = randomKey(), retry = options.base !== undefined } = options;
    const request = { method: "DELETE", path: this.#path(key), isRepeatable: retry };
    return this.#write(request, { ...options, idempotencyKey });
  }

  /**
   * Writes the records of `text`, which is JSON Lines, a JSON array or CSV. Each record succeeds or fails by itself, so
   * check {@link Imported.failed}. The client never repeats an import.
   */
  importText(text: string, options: ImportOptions = {}): Promise<Imported> {
    return importText(this.#route, this.#subject.path, text, options);
  }

  /** The JSON Schema of the collection, which holds in every zone. */
  async schema({ signal }: CallOptions = {}): Promise<object | undefined> {
    const { body } = await this.#route.json({ method: "GET", path: this.#settingsPath(), shape: SETTINGS, signal });
    return (body as { schema?: object }).schema;
  }

  /** Replaces the JSON Schema, or removes it for `null`. Existing documents stay as they are. */
  async setSchema(schema: object | null, { signal }: CallOptions = {}): Promise<void> {
    const content = schema !== null && { headers: { "content-type": PUT_TYPE }, body: encodeJson(schema) };
    const path = `${this.#settingsPath()}/schema`;
    const method = content ? "PUT" : "DELETE";
    await this.#route.json({ method, path, ...content, shape: SETTINGS, isRepeatable: true, signal });
  }

  /** The documents that break the schema, in key order. */
  async *invalid({ signal }: CallOptions = {}): AsyncGenerator<InvalidDocument> {
    const path = `${this.#settingsPath()}/invalid`;
    let after: string | undefined;
    do {
      const query = { zone: this.#subject.zone, after };
      const shape = { data: [INVALID_DOCUMENT], next: advancesFrom(after) };
      const { body } = await this.#route.json({ method: "GET", path, query, shape, signal });
      const page = body as { data: InvalidDocument[]; next: string | null };
      yield* page.data;
      after = page.next ?? undefined;
    } while (after !== undefined);
  }

  /** Reads one page of a list. */
  async page<Query extends ListQuery = Selection>(
    query?: Query,
    { signal }: CallOptions = {},
  ): Promise<Page<Projected<T, Query>>> {
    const { prefix, where, keys, conflicts, order, fields, count, limit, after }: ListQuery = query ?? {};
    // Without any `key` parameter, the server would list everything.
    if (keys?.length === 0) return { data: [], next: null, ...(count && { count: 0 }) };
    const parameters = { prefix, where, key: keys, conflicts, order, fields, count, limit, after };
    const { body } = await this.#route.json({
      method: "GET",
      path: this.#subject.path,
      query: parameters,
      shape: { data: [ENTRY], next: advancesFrom(after), ...(count === true && { count: "number" }) },
      signal,
    });
    return body as Page<Projected<T, Query>>;
  }

  /**
   * Yields the documents of all pages, which it fetches on demand. It is no snapshot: each page shows the documents as
   * they are then. If a server may have omitted documents, it fails with `damaged` after the last page.
   */
  async *list<Query extends Omit<ListQuery, "count"> = Selection>(
    query?: Query,
    options: CallOptions = {},
  ): AsyncGenerator<Entry<Projected<T, Query>>, void> {
    let isComplete = true;
    for (let after: string | null | undefined = query?.after; after !== null;) {
      const page: Page<unknown> = await this.page({ ...query, after }, options);
      yield* page.data as Entry<Projected<T, Query>>[];
      isComplete &&= isWhole(page);
      after = page.next;
    }
    if (!isComplete) throw new KnotError("damaged", "the list lacks documents that are damaged or missing on the server");
  }

  /** The number of matching documents. Fails with `damaged` if the server may have left some out. */
  async count({ prefix, where, keys, conflicts }: Selection = {}, options: CallOptions = {}): Promise<number> {
    const page = await this.page({ prefix, where, keys, conflicts, count: true, limit: 1 }, options);
    if (!isWhole(page)) throw new KnotError("damaged", "the count lacks documents that are damaged or missing on the server");
    return page.count ?? 0;
  }

  /** Opens the change feed. Close it when you are done. */
  async changes(query: FeedQuery = {}, options: FeedOptions = {}): Promise<Feed<T>> {
    return new Feed(await new Follower<T>(this.#route, this.#subject, query, options).open(), query.since);
  }

  /** Loads the matching documents, and keeps them current. Close the mirror when you are done. */
  async mirror(query: Omit<FeedQuery, "since"> = {}, options: MirrorOptions = {}): Promise<Mirror<T>> {
    const wanted = { ...query, since: undefined };
    const reconnectsMax = options.reconnectsMax ?? Infinity;
    return Mirror.open(
      new Follower<T>(this.#route, this.#subject, wanted, { ...options, reconnectsMax, needsAll: true }),
      options,
    );
  }

  async #edit(method: string, key: string, type: string, value: unknown, options: EditOptions): Promise<Written> {
    const { ifAbsent, ifMatch, base, ttl, initialTtl, recreate, retry = true } = options;
    const isPlain = !ifAbsent && ifMatch === undefined && base === undefined;
    // A document remembers 10,000 keys, so frequent renewals would grow it. Repeating a plain one does no harm.
    const isRenewal = ttl !== undefined && [PUT_TYPE, MERGE_TYPE].includes(type) && isPlain;
    const idempotencyKey = options.idempotencyKey ?? (isRenewal ? undefined : randomKey());
    const headers: Record<string, string> = { "content-type": type };
    if (ifAbsent) headers["if-none-match"] = "*";
    const body = encodeJson(value);
    const query = { ttl, initial_ttl: initialTtl, recreate };
    const request = { method, path: this.#path(key), query, headers, body, isRepeatable: retry };
    return this.#write(request, { ...options, idempotencyKey });
  }

  async #write(request: ApiRequest, options: WriteOptions): Promise<Written> {
    const { ifMatch, base, idempotencyKey, replicas, replicasTimeoutMs = REPLICAS_TIMEOUT_MS, signal } = options;
    const headers = { ...request.headers };
    if (ifMatch !== undefined) {
      headers["if-match"] = ifMatch === "*" ? "*" : `"${headerValue("the etag", bareEtag(ifMatch))}"`;
    }
    if (base !== undefined) {
      headers["knot-base"] = base === "none" ? base : `"${headerValue("the base", bareEtag(base))}"`;
    }
    if (idempotencyKey !== undefined) headers["idempotency-key"] = headerValue("the idempotency key", idempotencyKey);

    const extraWaitMs = replicas === undefined ? undefined : replicasTimeoutMs;
    // An earlier release would ignore the header, but it refuses this parameter.
    const requireBase = base === undefined ? undefined : true;
    const query = { ...request.query, w: replicas, timeout: extraWaitMs, require_base: requireBase };
    const answer = await this.#route.json({ ...request, headers, query, shape: WRITTEN, extraWaitMs, signal });

    const { etag, created, changed, held_by, total, base: nextBase } = answer.body as WriteResult;
    const written: Written = { etag, created, changed, heldBy: held_by, replicated: answer.status !== 202 };
    if (total !== undefined) written.total = Number(total);
    if (typeof nextBase === "string") written.base = nextBase;
    return written;
  }

  #settingsPath(): string {
    return `/api/collections/${segment("the collection", this.#subject.collection)}`;
  }

  #path(key: string): string {
    return `${this.#subject.path}/${segment("the key", key)}`;
  }
}

/** The `next` of a page. If it repeated `after`, a list would never end. */
function advancesFrom(after: string | undefined): Shape {
  return (next) => next === null || (typeof next === "string" && next !== after);
}

function isWhole(page: Page<unknown>): boolean {
  return !page.incomplete && !page.damaged?.length;
}

export function bareEtag(etag: string): string {
  return etag.replace(/^(W\/)?"|"$/g, "");
}

/** `crypto.randomUUID` is missing on pages without HTTPS. */
export function randomKey(): string {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Quotas and schemas. The manuals are `docs/develop/quotas.md` and `docs/develop/schemas.md`. */

/** The quota of one grant, and what counts against it. */
export interface Quota {
  collection: string;
  prefix: string;
  documents: number;
  /** Missing if the number is unlimited. */
  maxDocuments?: number;
  /** Of the keys, and of the values as compact JSON. */
  bytes: number;
  maxBytes?: number;
  /** Of old versions, deleted documents, and the records that the user has caused. */
  historyBytes?: number;
  maxHistoryBytes?: number;
}

/** A document, with its first violation of the schema. */
export interface InvalidDocument {
  key: string;
  etag: string;
  /** The JSON Pointer of the field. Empty for the whole document. */
  field: string;
  error: string;
}

interface QuotaInfo extends Pick<Quota, "collection" | "prefix" | "documents" | "bytes"> {
  max_documents: number | bigint | null;
  max_bytes: number | bigint | null;
  history_bytes?: number;
  max_history_bytes?: number | bigint;
}

/** Reads the response of `GET /api/quotas`. */
export function readQuotas(body: object): Quota[] {
  const { data } = body as { data: QuotaInfo[] };
  return data.map(({ max_documents, max_bytes, history_bytes, max_history_bytes, ...rest }) => ({
    ...rest,
    ...(max_documents !== null && { maxDocuments: Number(max_documents) }),
    ...(max_bytes !== null && { maxBytes: Number(max_bytes) }),
    ...(history_bytes !== undefined && { historyBytes: history_bytes, maxHistoryBytes: Number(max_history_bytes) }),
  }));
}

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
}

/** A document, with its first violation of the schema. */
export interface InvalidDocument {
  key: string;
  etag: string;
  /** The JSON Pointer of the field. Empty for the whole document. */
  field: string;
  error: string;
}

interface QuotaInfo extends Omit<Quota, "maxDocuments" | "maxBytes"> {
  max_documents: number | bigint | null;
  max_bytes: number | bigint | null;
}

/** Reads the response of `GET /api/quotas`. */
export function readQuotas(body: object): Quota[] {
  return (body as { data: QuotaInfo[] }).data.map(({ max_documents, max_bytes, ...rest }) => ({
    ...rest,
    ...(max_documents !== null && { maxDocuments: Number(max_documents) }),
    ...(max_bytes !== null && { maxBytes: Number(max_bytes) }),
  }));
}

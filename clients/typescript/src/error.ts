/** The class of an error. The names follow `ErrorKind` of the Rust client. */
export type ErrorKind =
  /** The settings or the request are wrong. Repeating the call does not help. */
  | "invalid"
  /** The token is missing, wrong or expired, or a password is wrong (401). */
  | "unauthenticated"
  /** The token lacks a permission or grant (403). */
  | "forbidden"
  /** The document or other object does not exist (404). */
  | "not-found"
  /** The document is deleted (410). */
  | "deleted"
  /** The request conflicts with the current state, as when the `test` of a JSON Patch fails (409). */
  | "conflict"
  /** A condition on the etag failed (412). `body.etag` has the current one. */
  | "precondition-failed"
  /** The request is well-formed but cannot be done, as when an idempotency key names another edit (422). */
  | "unprocessable"
  /** No reachable server of the list is in the zone (421). */
  | "wrong-zone"
  /** The server's disk is full (507). The write was not applied. */
  | "disk-full"
  /** No reachable server holds this client's writes. Retry later, or drop the causal token. */
  | "behind"
  /** The causal token is malformed, or from another cluster. Drop it. */
  | "invalid-causal-token"
  /** No server could serve the request, and it had no effect. Retry later. */
  | "unavailable"
  /** The write may or may not have been applied. */
  | "outcome-unknown"
  /** The response is not what a knot server sends. */
  | "decode"
  /** A response, an event or a mirror exceeds its limit. */
  | "too-large"
  /** The server has left damaged documents out of a list. */
  | "damaged"
  /** The browser's store is full or missing, so the offline mirror has not taken the write. */
  | "storage"
  /** The application has closed the mirror. */
  | "closed";

/** The body of a server's error response. */
export interface ErrorBody {
  /** What went wrong. The wording may change. */
  error: string;
  /** What the user can do about it. */
  hint?: string;
  /** With 401: `required`, `wrong_password`, `joining`, `code_required`, `wrong_code` or `factor_required`. */
  auth?: string;
  /** The request was refused for its causal token: `behind`, `busy` or `invalid`. */
  causal?: string;
  /** The write was refused for its base: `behind` (503), `gone` (409), or for a delete `edited` (409). */
  base?: string;
  /** With 410 and 412: the document's current etag. */
  etag?: string | null;
  /** With 422: the JSON Pointer of the field that breaks the collection's schema. */
  field?: string;
  /** With 409: the quota that the write would exceed, `documents`, `bytes` or `history`. */
  quota?: string;
  /** With 401: the session belongs to a deleted user. */
  user_deleted?: boolean;
  /** With 421: servers of the zone. */
  urls?: string[];
}

type Details = Partial<Pick<KnotError, "server" | "status" | "body" | "idempotencyKey" | "cause">>;

/** The error of every call, except that an aborted call rejects with the reason of its signal. */
export class KnotError extends Error {
  override readonly name = "KnotError";
  readonly kind: ErrorKind;
  /** The URL of the server that failed. */
  readonly server?: string;
  /** The HTTP status, if there was a response. */
  readonly status?: number;
  /** Missing if the response is not that of a knot server, as when a proxy answers. */
  readonly body?: ErrorBody;
  /** With `outcome-unknown`: pass it to the same call to repeat the write. */
  readonly idempotencyKey?: string;

  constructor(kind: ErrorKind, message: string, { cause, ...details }: Details = {}) {
    super(message, cause === undefined ? {} : { cause });
    this.kind = kind;
    Object.assign(this, details);
  }
}

const KIND_OF_STATUS: Partial<Record<number, ErrorKind>> = {
  401: "unauthenticated",
  403: "forbidden",
  404: "not-found",
  408: "unavailable",
  409: "conflict",
  410: "deleted",
  412: "precondition-failed",
  421: "wrong-zone",
  422: "unprocessable",
  429: "unavailable",
  507: "disk-full",
};

/** The error for a response with an error status. */
export function refusal(server: string, status: number, text: string): KnotError {
  const body = errorBody(text);
  let kind = KIND_OF_STATUS[status] ?? (status >= 500 ? "unavailable" : "invalid");
  if (body?.causal === "behind") kind = "behind";
  if (body?.causal === "invalid") kind = "invalid-causal-token";
  if (lacksBase({ status, body })) kind = "unavailable";
  // A browser hides the status of a redirect.
  const answer = status === 0 ? "with a redirect" : status;
  return new KnotError(kind, `${server} answered ${answer}${body ? `: ${body.error}` : ""}`, { server, status, body });
}

/** Whether a knot server has refused the request. The JSON of many gateways also has `error`, but no `hint`. */
export function isFromKnot(error: unknown): error is KnotError & { body: ErrorBody } {
  return error instanceof KnotError && error.body?.hint !== undefined;
}

/** Whether the server does not hold the write's base yet, or is too old to know of bases. It has written nothing. */
export function lacksBase({ status, body }: Pick<KnotError, "status" | "body">): boolean {
  if (!body) return false;
  return body.base === "behind" || (status === 400 && /unknown (field|parameter) .?require_base/.test(body.error));
}

function errorBody(text: string): ErrorBody | undefined {
  try {
    const body = JSON.parse(text) as Partial<ErrorBody>;
    return typeof body.error === "string" ? (body as ErrorBody) : undefined;
  } catch {
    return undefined;
  }
}

/** Returns `value` if it is a positive number. `Infinity` counts as one. */
export function positive(name: string, value: number): number {
  if (!(value > 0)) throw new KnotError("invalid", `${name} must be a positive number`);
  return value;
}

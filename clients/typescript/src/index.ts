/**
 * A client for a knot cluster, for browsers and Node. Start with {@link Client}; the manual is
 * `docs/develop/typescript.md`.
 *
 * @module
 */

export { Client, type ClientOptions } from "./client.js";
export type {
  Collection,
  Conflict,
  Entry,
  ListQuery,
  Page,
  PatchOperation,
  MergePatch,
  Selection,
  Versioned,
  WriteOptions,
  EditOptions,
  Written,
} from "./collection.js";
export { and, type Field, field, type Operand, or, quote, type Scalar } from "./conditions.js";
export { type ErrorBody, type ErrorKind, KnotError } from "./error.js";
export type { CallOptions, Failover } from "./failover.js";
export type { Feed, FeedEvent, FeedOptions, FeedQuery } from "./feed.js";
export type { FailedRecord, Imported, ImportOptions } from "./imports.js";
export type { CreatedInvitation, Invitation, NewInvitation } from "./invitations.js";
export type { BigInts } from "./json.js";
export type { Enrolment, FactorOffer, Login, LoginOptions, SignOn, SignUpOptions } from "./logins.js";
export type { Mirror, MirrorOptions, MirrorState } from "./mirror.js";
export type { InvalidDocument, Quota } from "./rules.js";
export type { NewShare, Share, ShareParty, Shares } from "./shares.js";
export type { LoginStorage } from "./saved-login.js";

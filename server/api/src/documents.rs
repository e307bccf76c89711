//! Documents: their paths, writes, lists, conflicts, history and collections.
//!
//! A type with a parameter `T` holds a document, which can be any type that reads from a JSON object.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The media type of a merge patch (RFC 7396).
pub const MERGE_PATCH: &str = "application/merge-patch+json";
/// The media type of a JSON Patch (RFC 6902).
pub const JSON_PATCH: &str = "application/json-patch+json";
/// The media type of an [`Increment`].
pub const INCREMENT: &str = "application/vnd.knot.increment+json";
/// The greatest `limit` of a list or history.
pub const PAGE_ROWS_MAX: usize = 1_000;
/// The greatest `w` of a write.
pub const REPLICAS_MAX: usize = 16_384;

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes one segment of a path, or one value of a query.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// The path of a global collection, or of a collection in `zone`.
#[must_use]
pub fn collection_path(zone: Option<&str>, collection: &str) -> String {
    let collection = utf8_percent_encode(collection, ESCAPED);
    match zone {
        Some(zone) => format!("/api/zones/{}/documents/{collection}", utf8_percent_encode(zone, ESCAPED)),
        None => format!("/api/documents/{collection}"),
    }
}

/// The path of a document. Its history is at this path plus `/history`.
#[must_use]
pub fn document_path(zone: Option<&str>, collection: &str, key: &str) -> String {
    format!("{}/{}", collection_path(zone, collection), utf8_percent_encode(key, ESCAPED))
}

/// The header that names the version which a client has edited.
pub const BASE_HEADER: &str = "knot-base";
/// The base of a client that had no such document.
pub const NO_BASE: &str = "none";

/// Edit options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EditQuery {
    /// Number of peers that must persist the edit.
    #[schemars(range(max = REPLICAS_MAX))]
    pub w: Option<usize>,
    /// Replication timeout in milliseconds.
    #[schemars(range(max = 60_000))]
    pub timeout: Option<u64>,
    /// Deletes the document after this time, such as `30s`, unless it is written again. `never` removes its deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// Like `ttl`, but only if the write creates the document. An existing one keeps its deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_ttl: Option<String>,
    /// A merge patch or an increment creates a deleted or expired document again, instead of failing with 410.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub recreate: bool,
    /// Makes a release that ignores Knot-Base refuse the write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub require_base: bool,
}

/// A counter increment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Increment {
    /// The field, as a JSON pointer (RFC 6901).
    pub pointer: String,
    /// The amount to add, which may be negative.
    pub by: i64,
}

/// The result of an edit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "EditAnswer")]
#[non_exhaustive]
pub struct WriteResult {
    /// The document's state after the edit.
    pub etag: String,
    /// The document was missing or deleted.
    pub created: bool,
    /// False if the edit had no effect.
    pub changed: bool,
    /// The number of other servers known to hold the edit durably.
    pub held_by: usize,
    /// For an increment, the counter's value on this server right after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<i64>,
    /// With Knot-Base: the base of this client's next edit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
}

/// Read options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReadQuery {
    /// Also return the conflicts. Cannot be combined with `at`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub conflicts: bool,
    /// Version to read: comma-separated change hashes or prefixes.
    pub at: Option<String>,
}

/// A document with its conflicts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ConflictView<T = Value> {
    /// The places that concurrent writes have set to different values.
    pub conflicts: Vec<FieldConflict>,
    /// A concurrent edit overrode a delete.
    pub revived: bool,
    /// The document, with the winner of each conflict.
    pub value: T,
}

/// Concurrent writes to one place.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FieldConflict {
    /// The place, as a JSON pointer (RFC 6901).
    pub pointer: String,
    /// The winner comes first.
    pub values: Vec<ConflictSide>,
}

/// One of the writes of a conflict.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ConflictSide {
    /// The id of the server that wrote it.
    pub node: String,
    /// Null if the write removed the field or element.
    #[serde(deserialize_with = "crate::ExactValue::required")]
    pub value: Value,
}

/// Listing options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ListQuery {
    /// Only keys that begin with this text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub prefix: String,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The most documents in a page; 100 by default.
    #[schemars(range(min = 1, max = PAGE_ROWS_MAX))]
    pub limit: Option<usize>,
    /// Whether to return the documents' values; true by default.
    pub values: Option<bool>,
    /// Conditions that must all hold, such as `done.eq.false` or `or(city.eq.Perth,name.ilike.ann*)`.
    #[serde(default, rename = "where", skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub conditions: Vec<String>,
    /// Only these keys. The limit is then 1,000 by default.
    #[serde(default, rename = "key", skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub keys: Vec<String>,
    /// The fields to sort by, such as `due.desc,title` or `modified().desc`. By default, documents are sorted by key.
    pub order: Option<String>,
    /// Only these fields of each value, such as `title,address.city`.
    pub fields: Option<String>,
    /// Also count the matching documents of all pages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub count: bool,
    /// Only documents that have conflicts, each with those.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub conflicts: bool,
}

/// A page of documents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Listed")]
#[non_exhaustive]
pub struct DocumentPage<T = Value> {
    /// In byte order of keys, unless the query has an order. A page may be short or empty although more follow.
    pub data: Vec<ListedDocument<T>>,
    /// The `after` value for the next page, or null.
    pub next: Option<String>,
    /// Keys skipped because they are damaged on this server. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub damaged: Vec<String>,
    /// The list may lack more than `damaged`: the server is behind its cluster, or has damaged documents that it cannot
    /// name. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub incomplete: bool,
    /// The server cannot tell whether it is behind its cluster, as during a partition. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub unconfirmed: bool,
    /// With `count=true`, the number of matching documents on all pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The parts of `where` and `order` that are valid, but look mistyped. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub warnings: Vec<String>,
}

/// One document of a page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Entry")]
#[non_exhaustive]
pub struct ListedDocument<T = Value> {
    /// The document's key.
    pub key: String,
    /// The document's state.
    pub etag: String,
    /// The time of the latest change, in RFC 3339 form.
    pub modified: String,
    /// Sent with `conflicts=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub conflicts: Vec<FieldConflict>,
    /// Omitted with `values=false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<T>,
}

/// History pagination. Without either field, the response has the whole history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HistoryQuery {
    /// Only this many of the latest changes.
    #[schemars(range(min = 1, max = PAGE_ROWS_MAX))]
    pub limit: Option<u32>,
    /// The `next` of a page from the same server.
    pub before: Option<u32>,
}

/// A document's history, or a page of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct HistoryPage {
    /// Oldest first.
    pub data: Vec<RecordedChange>,
    /// The `before` value for the earlier page, if there is one.
    pub next: Option<u32>,
    /// The number of earlier changes that were trimmed.
    #[serde(default)]
    pub start: u32,
}

/// One change of a document's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RecordedChange {
    /// Names the change, and the version that it produced.
    pub hash: String,
    /// The hashes of its parents.
    #[serde(default)]
    pub deps: Vec<String>,
    /// The id of the server that wrote it.
    pub node: String,
    /// The id of the user, or null for the admin token.
    pub editor: Option<String>,
    /// The actor that wrote it. A server has new actors after each start.
    #[serde(default)]
    pub actor: String,
    /// Counts the actor's changes of this document.
    pub seq: u64,
    /// Unix milliseconds, by the author's clock, or 0 if unknown.
    #[serde(default)]
    pub time: i64,
    /// `edit` or `delete`.
    pub kind: String,
    /// The size of the encoded change.
    #[serde(default)]
    pub bytes: usize,
    /// Why the change is not applied, if it is quarantined.
    pub quarantine: Option<String>,
    /// An operator has silenced the alert of this quarantined change.
    #[serde(default)]
    pub dropped: bool,
    /// The name of the user.
    pub editor_name: Option<String>,
    /// The change is a delete that the document's deadline has caused. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub expired: bool,
}

/// Options of the list of collections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CollectionsQuery {
    /// True by default.
    pub sizes: Option<bool>,
}

/// The collections that users have created, and that the caller may read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CollectionList {
    /// The global collections, then those of the server's zone.
    pub data: Vec<CollectionRow>,
}

/// One collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CollectionRow {
    /// The collection's name.
    pub name: String,
    /// Null for a global collection.
    pub zone: Option<String>,
    /// The number of documents.
    pub documents: usize,
    /// Includes history, before compression. Null until measured.
    pub bytes: Option<u64>,
}

/// The body of `PUT /api/collections/{collection}`. It replaces all settings but the schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CollectionRequest {
    /// The fields to index, as a query writes them.
    #[schemars(length(max = 8))]
    pub indexes: Vec<String>,
    /// The time to live of a document that is created or replaced without one, such as `30s`.
    pub ttl: Option<String>,
}

/// The settings of a collection, and the state of its indexes on this server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct CollectionView {
    /// The collection's name.
    pub name: String,
    /// The indexed fields, sorted.
    pub indexes: Vec<String>,
    /// The time to live of a document that is created or replaced without one.
    pub ttl: Option<String>,
    /// One entry for the global collection and one for that of the server's zone. Empty without indexes, and for a
    /// caller who has only a grant.
    pub index_status: Vec<IndexProgress>,
    /// The JSON Schema of the documents. Omitted if there is none.
    #[serde(default, deserialize_with = "crate::ExactValue::optional", skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    /// A sentence for each keyword of the schema that checks nothing, up to 100. Omitted if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schema_warnings: Vec<String>,
}

/// The indexes of a collection in one scope.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct IndexProgress {
    /// Null for the global collection.
    pub zone: Option<String>,
    /// `building`, `ready` or `too_large`. Queries use only indexes that are ready.
    pub state: String,
    /// The documents that are indexed so far.
    pub documents: usize,
    /// An estimate of the memory that the indexes take.
    pub bytes: usize,
}

impl EditQuery {
    /// Waits for `w` other servers, for up to `timeout_ms`.
    #[must_use]
    pub fn new(w: Option<usize>, timeout_ms: Option<u64>) -> Self {
        Self { w, timeout: timeout_ms, ..Self::default() }
    }
}

impl Increment {
    /// Adds `by` to the field at `pointer`.
    #[must_use]
    pub fn new(pointer: impl Into<String>, by: i64) -> Self {
        Self { pointer: pointer.into(), by }
    }
}

impl<T> ConflictView<T> {
    /// A document with these conflicts. `revived` says that a concurrent edit overrode a delete.
    #[must_use]
    pub fn new(value: T, conflicts: Vec<FieldConflict>, revived: bool) -> Self {
        Self { conflicts, revived, value }
    }
}

impl FieldConflict {
    /// A conflict at `pointer` between `values`, of which the first is the winner.
    #[must_use]
    pub fn new(pointer: String, values: Vec<ConflictSide>) -> Self {
        Self { pointer, values }
    }
}

impl ConflictSide {
    /// The `value` that the server with the id `node` has written.
    #[must_use]
    pub fn new(node: String, value: Value) -> Self {
        Self { node, value }
    }
}

impl<T> ListedDocument<T> {
    /// A document without conflicts.
    #[must_use]
    pub fn new(key: String, etag: String, modified: String, value: Option<T>) -> Self {
        Self { key, etag, modified, conflicts: Vec::new(), value }
    }
}

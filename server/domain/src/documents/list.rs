//! Lists a collection, optionally through a [query](crate::documents::search).
//!
//! A page has the form of [`DocumentPage`](knot_api::documents::DocumentPage). The module `by_key` streams a page in
//! key order, and `ordered` builds one in any other order. This file has what they share.
//!
//! Grants split a request into one `KeyRange` for each readable prefix. A walk or scan sees one range at a time, and
//! so needs to know nothing of grants. An index can narrow those ranges further: see `plan`.
//!
//! A *walk* iterates over a range, and takes *names* from the engine: the summaries of documents, without their values.
//! A *scan* walks a range to count or sort its matches. An *entry* is the JSON of one document in a page.

mod batches;
mod by_key;
mod count;
mod form;
mod ordered;
mod plan;
mod scan;
mod visible;
mod walk;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use knot_api::ExactValue;
use knot_api::documents::{ListQuery, PAGE_ROWS_MAX};
use knot_engine::ReadError;
use knot_engine::documents::{DocumentId, Scope};
use knot_formats::export::LineFormat;
use knot_formats::timestamp;
use knot_node::handle::{Handle, Stopped};
use serde::Serialize;
use serde_json::Value;

pub use self::by_key::Page;
use self::form::PageForm;
use self::scan::{Ranking, Scanned, scan};
pub use self::visible::{VisibleCollection, collections};
pub use self::walk::named;
pub(super) use self::walk::summary_id;
use self::walk::{KeyRange, Metadata, Omitted, Visited};
use super::error::DocumentError;
use super::holdings::Holdings;
use super::indexes::Indexes;
use crate::accounts::{Access, KeySet};
use crate::documents::search::{Filter, Outline, Projection, SortKey, SortOrder};

pub const LIMIT_DEFAULT: usize = 100;
/// A page in key order ends after this many bytes. Its last document may exceed the limit.
const PAGE_BYTES_MAX: usize = 4 << 20;
pub const CHUNK_BYTES: usize = 64 << 10;
/// Names that a query takes from the engine in one call.
const NAMES_AT_ONCE: usize = 512;
/// A page with conditions ends here, even if it has found nothing.
const PAGE_BUDGET: Budget = Budget { documents: 100_000, bytes: 64 << 20 };

#[derive(Debug)]
pub struct ListRequest {
    pub scope: Scope,
    pub collection: String,
    pub query: ListQuery,
    /// The values of `where`.
    pub conditions: Vec<String>,
    /// If there are any, the list has only the documents with these keys.
    pub keys: Vec<String>,
}

#[derive(Debug)]
pub struct Listed {
    pub json: PageJson,
    /// The field whose index the list has used.
    pub index: Option<String>,
}

/// The text of a page.
#[derive(Debug)]
pub enum PageJson {
    Whole(Vec<u8>),
    Streamed(Box<Page>),
}

/// One page of the documents that the caller may read.
pub async fn list(
    holdings: &Holdings,
    indexes: &Indexes,
    access: &Access,
    ListRequest { scope, collection, query, conditions, keys }: ListRequest,
) -> Result<Listed, DocumentError> {
    holdings.ensure_collection(&scope, &collection, false).await?;
    let handle = holdings.handle();

    let ListQuery { prefix, after, limit, values, order, fields, count, conflicts, .. } = query;
    let limit = limit.unwrap_or(if keys.is_empty() { LIMIT_DEFAULT } else { PAGE_ROWS_MAX });
    check_limit(limit)?;
    let filter = Filter::parse(&conditions)?.map(Arc::new);
    let projection = fields.as_deref().map(Projection::parse).transpose()?;
    let warnings = Outline::of(&conditions, order.as_deref()).warnings;
    let order = order.as_deref().map(SortOrder::parse).transpose()?;

    let readable = access.readable_keys(&collection).intersection(&KeySet::starting_with(&prefix));
    let caveats = Caveats::new(handle, scope.clone(), warnings).await?;
    let whole = KeyRange::new(scope, collection, conflicts);
    let ranges = split(&whole, &readable, &keys);
    let Some(range) = ranges.first().cloned() else {
        let mut json = PAGE_START.to_vec();
        end_page(&mut json, None, count.then_some(0), &Omitted::default(), &caveats)?;
        return Ok(Listed { json: PageJson::Whole(json), index: None });
    };

    let listing =
        Listing { range, filter, projection, with_values: values.unwrap_or(true), with_count: count, limit, caveats };
    let Listed { json, index } = if let Some(order) = order {
        ordered::page(handle, indexes, listing, ranges, &order, after).await?
    } else {
        by_key::page(handle, indexes, listing, ranges, after).await?
    };

    // The choice of an index depends on documents that a caller with grants may not know of.
    if index.is_some() && !access.readable_keys(&whole.collection).is_all() {
        return Ok(Listed { json, index: None });
    }
    Ok(Listed { json, index })
}

/// One page of an export of the documents that the caller may read, and whose keys begin with `prefix`.
pub async fn export(
    holdings: &Holdings,
    access: &Access,
    (scope, collection): (Scope, String),
    prefix: &str,
    after: Option<String>,
) -> Result<PageJson, DocumentError> {
    holdings.ensure_collection(&scope, &collection, false).await?;
    let handle = holdings.handle();

    let form = PageForm::Export(LineFormat::new(&scope, &collection));
    let readable = access.readable_keys(&collection).intersection(&KeySet::starting_with(prefix));
    let caveats = Caveats::new(handle, scope.clone(), Vec::new()).await?;
    let range = Arc::new(KeyRange::new(scope, collection, false));
    let ranges = split(&range, &readable, &[]);

    // Only its size in bytes ends the page.
    let listing = Listing {
        range,
        filter: None,
        projection: None,
        with_values: true,
        with_count: false,
        limit: usize::MAX,
        caveats,
    };
    Page::begin(handle, listing, form, ranges, after, Scanned::default()).await
}

/// The query of a feed with `limit`, which follows the first matches in an order.
#[derive(Debug)]
pub(super) struct OrderedQuery {
    pub(super) scope: Scope,
    pub(super) collection: String,
    pub(super) readable: KeySet,
    pub(super) filter: Option<Arc<Filter>>,
    pub(super) has_conflicts: bool,
    pub(super) order: SortOrder,
}

/// Up to `limit` documents that follow `after`, and the position of the last one if more follow.
pub(super) async fn first(
    handle: &Handle,
    indexes: &Indexes,
    query: &OrderedQuery,
    after: Option<SortKey>,
    limit: usize,
) -> Result<(Vec<DocumentId>, Option<SortKey>), DocumentError> {
    let whole = KeyRange::new(query.scope.clone(), query.collection.clone(), query.has_conflicts);
    let ranges = split(&whole, &query.readable, &[]);
    let Some(range) = ranges.first().cloned() else { return Ok((Vec::new(), None)) };

    let filter = query.filter.clone();
    let mut listing = Listing {
        range,
        filter,
        projection: None,
        with_values: false,
        with_count: false,
        limit,
        caveats: Caveats::default(),
    };
    let ranked = ordered::rank(handle, indexes, &mut listing, ranges, &query.order, after).await?;
    let (found, last) = ranked.ranking.finish();
    Ok((found.into_iter().map(|(id, _)| id).collect(), last))
}

/// The readable parts of a collection, in key order. If the request names `keys`, only the parts that have some.
fn split(collection: &KeyRange, readable: &KeySet, keys: &[String]) -> Vec<Arc<KeyRange>> {
    let mut ranges = Vec::new();
    for prefix in readable.prefixes() {
        let within: BTreeSet<String> = keys.iter().filter(|key| key.starts_with(prefix)).cloned().collect();
        if keys.is_empty() || !within.is_empty() {
            ranges.push(Arc::new(KeyRange { prefix: prefix.clone(), keys: within, ..collection.clone() }));
        }
    }
    ranges
}

/// Scans the ranges in turn. Each has its own budget.
async fn scan_all(
    handle: &Handle,
    listing: &mut Listing,
    ranges: &[Arc<KeyRange>],
    mut ranking: Option<&mut Ranking<'_>>,
) -> Result<Scanned, DocumentError> {
    let mut all = Scanned::default();
    let current = listing.range.clone();
    for range in ranges {
        listing.range = range.clone();
        let scanned = scan(handle, listing, ranking.as_deref_mut()).await?;
        all.count += scanned.count;
        all.damaged.extend(scanned.damaged);
    }
    listing.range = current;
    Ok(all)
}

/// What a request asks for, apart from its order and position.
struct Listing {
    /// The range that is being read.
    range: Arc<KeyRange>,
    filter: Option<Arc<Filter>>,
    projection: Option<Projection>,
    with_values: bool,
    with_count: bool,
    limit: usize,
    caveats: Caveats,
}

/// What a page says about its own reliability, apart from damage.
#[derive(Default)]
struct Caveats {
    /// The server lacks writes that another server has taken.
    is_behind: bool,
    /// The server cannot tell.
    is_unconfirmed: bool,
    warnings: Vec<String>,
}

impl Caveats {
    /// Call it before reading the documents: a server that is complete afterwards may not have been so meanwhile.
    async fn new(handle: &Handle, scope: Scope, warnings: Vec<String>) -> Result<Self, Stopped> {
        let completeness = handle.completeness(scope).await?;
        Ok(Self { is_behind: completeness.is_behind(), is_unconfirmed: completeness.is_unknown(), warnings })
    }
}

impl Listing {
    /// Whether a document must be read to tell if it is listed.
    fn is_selective(&self) -> bool {
        self.filter.is_some() || self.range.has_conflicts
    }

    /// Whether the page has every document of the range, with its whole value.
    fn shows_all_whole(&self) -> bool {
        self.with_values && !self.is_selective() && self.projection.is_none() && self.range.explicit_keys().is_none()
    }

    fn parse_if_matching(&self, json: &[u8]) -> Result<Option<Value>, DocumentError> {
        let value = ExactValue::parse(json).map_err(|_| ReadError::Unreadable)?;
        let is_match = self.filter.as_ref().is_none_or(|filter| filter.matches(&value));
        Ok(is_match.then_some(value))
    }

    /// What an entry shows of a document. `value` is `json`, parsed.
    fn shown(&self, json: Bytes, value: Value) -> Option<Bytes> {
        if !self.with_values {
            return None;
        }
        Some(match &self.projection {
            Some(projection) => projection.apply(value).to_string().into(),
            None => json,
        })
    }
}

/// How much a request may still read.
#[derive(Clone, Copy, Debug)]
struct Budget {
    documents: usize,
    bytes: usize,
}

impl Budget {
    fn spend(&mut self, visited: &Visited) {
        self.documents = self.documents.saturating_sub(1);
        if let Visited::Live(_, Some(json)) = visited {
            self.bytes = self.bytes.saturating_sub(json.len());
        }
    }

    const fn is_spent(&self) -> bool {
        self.documents == 0 || self.bytes == 0
    }
}

const PAGE_START: &[u8] = b"{\"data\":[";

/// Closes the array of entries, and writes the other fields of the page.
fn end_page(
    json: &mut Vec<u8>,
    next: Option<&str>,
    count: Option<usize>,
    damaged: &Omitted,
    caveats: &Caveats,
) -> Result<(), DocumentError> {
    json.extend_from_slice(b"],\"next\":");
    write(json, &next)?;

    if !damaged.keys.is_empty() {
        json.extend_from_slice(b",\"damaged\":");
        write(json, &damaged.keys)?;
    }
    if damaged.has_unnamed || caveats.is_behind {
        json.extend_from_slice(b",\"incomplete\":true");
    }
    if caveats.is_unconfirmed {
        json.extend_from_slice(b",\"unconfirmed\":true");
    }
    if let Some(count) = count {
        json.extend_from_slice(b",\"count\":");
        write(json, &count)?;
    }
    if !caveats.warnings.is_empty() {
        json.extend_from_slice(b",\"warnings\":");
        write(json, &caveats.warnings)?;
    }

    json.push(b'}');
    Ok(())
}

/// Writes a [`ListedDocument`](knot_api::documents::ListedDocument) without parsing its value.
fn write_entry(json: &mut Vec<u8>, key: &str, Metadata { etag, modified, conflicts }: &Metadata, value: Option<&[u8]>) {
    json.extend_from_slice(b"{\"key\":");
    // Writing to memory cannot fail.
    let _ = serde_json::to_writer(&mut *json, key);
    let _ = write!(json, r#","etag":"{etag}","modified":"{}""#, timestamp::rfc3339(*modified));
    if !conflicts.is_empty() {
        json.extend_from_slice(b",\"conflicts\":");
        let _ = serde_json::to_writer(&mut *json, conflicts);
    }
    end_object(json, value);
}

/// Ends an open JSON object that has fields, with `value` as its last one.
pub(super) fn end_object(json: &mut Vec<u8>, value: Option<&[u8]>) {
    if let Some(value) = value {
        json.extend_from_slice(b",\"value\":");
        json.extend_from_slice(value);
    }
    json.push(b'}');
}

fn write(json: &mut Vec<u8>, value: &impl Serialize) -> Result<(), DocumentError> {
    serde_json::to_writer(json, value).map_err(|_| ReadError::Unreadable.into())
}

/// Refuses a `limit` that is no valid number of rows for a page.
pub(super) fn check_limit(limit: usize) -> Result<(), DocumentError> {
    if !(1..=PAGE_ROWS_MAX).contains(&limit) {
        return Err(DocumentError::InvalidQuery(format!("limit must be 1 to {PAGE_ROWS_MAX}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use knot_api::documents::ListedDocument;
    use knot_api::documents::{ConflictSide, FieldConflict};
    use knot_engine::{Etag, Wall};
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_has_the_bytes_of_its_declared_type() {
        let (key, etag, modified) = ("a \"b\" \\ é", Etag([7; 16]), Wall(1_795_253_400_123));
        let conflict = FieldConflict::new("/a".to_owned(), vec![ConflictSide::new("n".to_owned(), json!(1))]);
        for (value, conflicts) in [(None, Vec::new()), (Some(json!({"a": [1.5, "\n"]})), vec![conflict])] {
            let mut written = Vec::new();
            let text = value.as_ref().map(ToString::to_string);
            let metadata = Metadata { etag, modified, conflicts };
            write_entry(&mut written, key, &metadata, text.as_deref().map(str::as_bytes));
            let mut typed = ListedDocument::new(key.to_owned(), etag.to_string(), timestamp::rfc3339(modified), value);
            typed.conflicts = metadata.conflicts;
            assert_eq!(written, serde_json::to_vec(&typed).unwrap());
        }
    }
}

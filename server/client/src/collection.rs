//! The documents of one collection.

use std::collections::{BTreeMap, BTreeSet, btree_set};
use std::iter::Peekable;
use std::marker::PhantomData;

use hyper::Method;
use hyper::header::ETAG;
use knot_api::documents::{
    ConflictView, DocumentPage, HistoryPage, HistoryQuery, INCREMENT, Increment, JSON_PATCH, ListQuery, MERGE_PATCH,
    PAGE_ROWS_MAX, ReadQuery, collection_path, document_path, percent_encode,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::find::{Find, ensure_complete};
use crate::mirror::MirrorBuilder;
use crate::query::Query;
use crate::request::ApiRequest;
use crate::write::Write;

/// The room for keys in one request. A server accepts URLs of 8 KiB, which must also hold the path and the cursor of a
/// page.
const KEY_PARAMETER_BYTES_MAX: usize = 5 << 10;

/// Reads and writes the documents of one collection. A document is any value that serializes as a JSON object.
#[derive(Clone, Debug)]
pub struct Collection {
    client: Client,
    zone: Option<String>,
    name: String,
}

/// A value, and the state of the document that it was read from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versioned<T> {
    /// What was read.
    pub value: T,
    /// Pass it to [`Write::if_match`] to replace only this state.
    pub etag: String,
}

/// A list that fetches its pages on demand. It is no snapshot: each page shows the documents as they are then.
#[derive(Debug)]
pub struct Pages<T = Value> {
    collection: Collection,
    /// The query for the next page, or `None` after the last page.
    query: Option<ListQuery>,
    document: PhantomData<fn() -> T>,
}

impl Collection {
    /// The collection of this name that only the servers of `zone` hold. The client's list must include one of them.
    #[must_use]
    pub fn in_zone(self, zone: impl Into<String>) -> Self {
        Self { zone: Some(zone.into()), ..self }
    }

    /// Reads a document. Returns `None` if it is missing or deleted.
    pub async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<Versioned<T>>, Error> {
        self.read(ApiRequest::get(self.path(key)?)).await
    }

    /// Reads many documents with few requests. The result leaves out those that are missing or deleted.
    ///
    /// Fails with [`Error::Incomplete`] if damage on the server may have hidden one of them.
    pub async fn get_many<T: DeserializeOwned>(
        &self,
        keys: impl IntoIterator<Item: Into<String>>,
    ) -> Result<BTreeMap<String, Versioned<T>>, Error> {
        let keys: BTreeSet<String> = keys.into_iter().map(Into::into).collect();
        let mut keys = keys.into_iter().peekable();
        let mut found = BTreeMap::new();

        // A list without keys would select the whole collection.
        while keys.peek().is_some() {
            let query = query_for_next_keys(&mut keys);
            for document in Find::new(self.clone(), query).all().await? {
                found.insert(document.key, Versioned { value: document.value, etag: document.etag });
            }
        }
        Ok(found)
    }

    /// Like [`get`](Self::get), with the values that lost against concurrent writes.
    pub async fn get_with_conflicts<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<Versioned<ConflictView<T>>>, Error> {
        let mut query = ReadQuery::default();
        query.conflicts = true;
        self.read(ApiRequest::get(self.path(key)?).query(&query)?).await
    }

    /// Reads the version that a change of the [history](Self::history) produced.
    pub async fn get_at<T: DeserializeOwned>(&self, key: &str, hash: &str) -> Result<T, Error> {
        let mut query = ReadQuery::default();
        query.at = Some(hash.to_owned());
        self.client.call(ApiRequest::get(self.path(key)?).query(&query)?).await
    }

    /// Creates or replaces a document. The server records only the differences, so concurrent edits of other fields
    /// survive.
    pub fn put(&self, key: &str, value: &(impl Serialize + ?Sized)) -> Write {
        self.write(Method::PUT, key, |request| request.json(value))
    }

    /// Sets the fields of `patch`, and removes those that are null (RFC 7396). Creates a missing document.
    pub fn merge(&self, key: &str, patch: &(impl Serialize + ?Sized)) -> Write {
        self.write(Method::PATCH, key, |request| request.json_as(MERGE_PATCH, patch))
    }

    /// Applies an array of JSON Patch operations (RFC 6902).
    pub fn patch(&self, key: &str, operations: &(impl Serialize + ?Sized)) -> Write {
        self.write(Method::PATCH, key, |request| request.json_as(JSON_PATCH, operations))
    }

    /// Adds `by` to the counter at `pointer`, such as `/visits`. Increments on different servers add up.
    pub fn increment(&self, key: &str, pointer: &str, by: i64) -> Write {
        self.write(Method::PATCH, key, |request| request.json_as(INCREMENT, &Increment::new(pointer, by)))
    }

    /// Deletes a document. Fails with [`ErrorKind::NotFound`] or [`ErrorKind::Deleted`] if there is none.
    pub fn delete(&self, key: &str) -> Write {
        self.write(Method::DELETE, key, Ok)
    }

    /// Lists the documents that match `query`, by default in key order. `query.limit` is the size of a page.
    #[must_use]
    pub fn list<T: DeserializeOwned>(&self, query: &ListQuery) -> Pages<T> {
        Pages { collection: self.clone(), query: Some(query.clone()), document: PhantomData }
    }

    /// Finds the documents that match `query`. Add an order or select fields, and then read the result.
    pub fn find<T: DeserializeOwned>(&self, query: &Query) -> Find<T> {
        Find::new(self.clone(), query.to_list())
    }

    /// Counts the documents that match `query`. Fails if the server may have left damaged ones out.
    pub async fn count(&self, query: &Query) -> Result<u64, Error> {
        let mut query = query.to_list();
        query.count = true;
        query.limit = Some(1);
        query.values = Some(false);

        let page = self.list::<Value>(&query).next().await?;
        if let Some(page) = &page {
            ensure_complete(self.client.server(), page)?;
        }
        page.and_then(|page| page.count).ok_or_else(|| Error::decode(self.client.server(), "it has no count"))
    }

    /// Keeps the result of `query` in memory. Awaiting the builder returns a [`Mirror`](crate::Mirror).
    pub fn mirror<T>(&self, query: &Query) -> MirrorBuilder<T> {
        MirrorBuilder::new(self.clone(), query.clone(), None)
    }

    /// Like [`mirror`](Self::mirror), for one document, which need not exist yet.
    pub fn mirror_key<T>(&self, key: &str) -> MirrorBuilder<T> {
        MirrorBuilder::new(self.clone(), Query::new().prefix(key), Some(key.to_owned()))
    }

    /// Reads a document's history: all of it by default, or a page.
    ///
    /// Each server numbers the changes in its own order, so read several pages with a [pinned](Client::pinned) client.
    /// Release 4524b05 has no pages.
    pub async fn history(&self, key: &str, query: &HistoryQuery) -> Result<HistoryPage, Error> {
        self.client.call(ApiRequest::get(self.path(key)? + "/history").query(query)?).await
    }

    pub(crate) fn new(client: Client, name: String) -> Self {
        Self { client, zone: None, name }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The collection's scope, as the events of the feed name it.
    pub(crate) fn scope(&self) -> String {
        self.zone.as_ref().map_or_else(|| "global".to_owned(), |zone| format!("zone:{zone}"))
    }

    /// The same collection through another client.
    pub(crate) fn through(&self, client: Client) -> Self {
        Self { client, ..self.clone() }
    }

    async fn read<T: DeserializeOwned>(&self, request: ApiRequest) -> Result<Option<Versioned<T>>, Error> {
        let (head, value) = match self.client.call_with_head(&request).await {
            Ok(response) => response.into_parts(),
            Err(error) if proves_absence(&error) => return Ok(None),
            Err(error) => return Err(error),
        };

        let etag = head.headers.get(ETAG).and_then(|etag| etag.to_str().ok());
        let etag = etag.ok_or_else(|| Error::decode(self.client.server(), "it has no ETag"))?;
        Ok(Some(Versioned { value, etag: etag.trim_start_matches("W/").trim_matches('"').to_owned() }))
    }

    fn write(&self, method: Method, key: &str, body: impl FnOnce(ApiRequest) -> Result<ApiRequest, Error>) -> Write {
        Write::new(self.client.clone(), self.path(key).and_then(|path| body(ApiRequest::new(method, path))))
    }

    /// The path of a document. It refuses an empty name, which would select another route.
    fn path(&self, key: &str) -> Result<String, Error> {
        if key.is_empty() {
            return Err(Error::InvalidPart("the key"));
        }
        self.check_names()?;
        Ok(document_path(self.zone.as_deref(), &self.name, key))
    }

    pub(crate) fn check_names(&self) -> Result<(), Error> {
        let is_empty = self.name.is_empty() || self.zone.as_deref() == Some("");
        if is_empty { Err(Error::InvalidPart("the collection or zone")) } else { Ok(()) }
    }
}

impl<T: DeserializeOwned> Pages<T> {
    /// Returns `None` after the last page. After an error or a cancellation, the next call asks for the same page.
    pub async fn next(&mut self) -> Result<Option<DocumentPage<T>>, Error> {
        self.collection.check_names()?;
        let Some(query) = &mut self.query else {
            return Ok(None);
        };

        let Collection { client, zone, name } = &self.collection;
        let request = ApiRequest::get(collection_path(zone.as_deref(), name)).query(query)?;
        let page: DocumentPage<T> = client.call(request).await?;

        match &page.next {
            None => self.query = None,
            next if *next > query.after => query.after.clone_from(next),
            Some(_) => return Err(Error::decode(client.server(), "the pages do not advance")),
        }
        Ok(Some(page))
    }
}

/// Takes as many of `keys` as fit one request. It takes the first key whatever its length.
fn query_for_next_keys(keys: &mut Peekable<btree_set::IntoIter<String>>) -> ListQuery {
    let mut query = ListQuery::default();
    let mut bytes = 0;
    while query.keys.len() < PAGE_ROWS_MAX
        && let Some(key) = keys.peek()
    {
        bytes += "&key=".len() + percent_encode(key).len();
        if bytes > KEY_PARAMETER_BYTES_MAX && !query.keys.is_empty() {
            break;
        }
        query.keys.extend(keys.next());
    }
    query
}

/// Whether `error` shows that a document is missing or deleted.
fn proves_absence(error: &Error) -> bool {
    // A 404 from a proxy says nothing about the document. The JSON of many gateways also has `error`, but no `hint`.
    let body = error.response().and_then(|response| response.body.as_ref());
    let is_from_server = body.is_some_and(|body| !body.hint.is_empty());
    is_from_server && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Deleted)
}

//! Reads the result of a query.

use std::marker::PhantomData;

use knot_api::documents::{DocumentPage, ListQuery, PAGE_ROWS_MAX};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::collection::{Collection, Pages};
use crate::condition::{Field, Sort};
use crate::error::Error;
use crate::url::ServerUrl;

/// The most documents that [`Find::all`] returns.
pub const FOUND_MAX: usize = 100_000;

/// A list that has not been requested yet. It is no snapshot: each page shows the documents as they are then.
#[derive(Debug)]
#[must_use = "call `all`, `first` or `pages` to read the result"]
pub struct Find<T = Value> {
    collection: Collection,
    query: ListQuery,
    document: PhantomData<fn() -> T>,
}

/// One document of a query's result.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyedDocument<T = Value> {
    /// The document's key.
    pub key: String,
    /// Pass it to [`Write::if_match`](crate::Write::if_match) to replace only this state.
    pub etag: String,
    /// What was read.
    pub value: T,
}

impl<T: DeserializeOwned> Find<T> {
    /// Sorts by one more field; a server accepts four. Documents with equal fields are sorted by key.
    pub fn order_by(mut self, sort: Sort) -> Self {
        append(&mut self.query.order, &sort.to_string());
        self
    }

    /// Returns only these fields of each value, nested as in the document.
    pub fn fields(mut self, fields: impl IntoIterator<Item = Field>) -> Self {
        for field in fields {
            append(&mut self.query.fields, &field.to_string());
        }
        self
    }

    /// Reads the whole result. Fails with [`Error::TooLarge`] beyond [`FOUND_MAX`] documents, and otherwise like
    /// [`first`](Self::first).
    pub async fn all(self) -> Result<Vec<KeyedDocument<T>>, Error> {
        let found = self.first(FOUND_MAX + 1).await?;
        if found.len() > FOUND_MAX { Err(Error::TooLarge { limit: FOUND_MAX, unit: "documents" }) } else { Ok(found) }
    }

    /// Reads up to `count` documents. Fails with [`Error::Incomplete`] if damage on the server may have hidden one.
    pub async fn first(self, count: usize) -> Result<Vec<KeyedDocument<T>>, Error> {
        let client = self.collection.client().clone();
        let mut pages = self.pages(count);
        let mut found = Vec::new();

        while found.len() < count
            && let Some(page) = pages.next().await?
        {
            ensure_complete(client.server(), &page)?;
            for row in page.data.into_iter().take(count - found.len()) {
                let value = row.value.ok_or_else(|| Error::decode(client.server(), "a document has no value"))?;
                found.push(KeyedDocument { key: row.key, etag: row.etag, value });
            }
        }
        Ok(found)
    }

    /// Reads the result in pages of up to `size` documents, and at most 1,000. Each page reports damage itself.
    #[must_use]
    pub fn pages(mut self, size: usize) -> Pages<T> {
        self.query.limit = Some(size.clamp(1, PAGE_ROWS_MAX));
        self.collection.list(&self.query)
    }

    pub(crate) fn new(collection: Collection, query: ListQuery) -> Self {
        Self { collection, query, document: PhantomData }
    }
}

/// Fails if the server has left documents out of `page`, or may have.
pub(crate) fn ensure_complete<T>(url: &ServerUrl, page: &DocumentPage<T>) -> Result<(), Error> {
    match page.damaged.first() {
        Some(key) => Err(damaged(url, key)),
        None if page.incomplete => {
            let why = "it is behind its cluster, or has damaged documents that it cannot name".to_owned();
            Err(Error::Incomplete { url: url.clone(), why })
        }
        None => Ok(()),
    }
}

pub(crate) fn damaged(url: &ServerUrl, key: &str) -> Error {
    Error::Incomplete { url: url.clone(), why: format!("the document `{key}` is damaged") }
}

/// Appends `item` to a comma-separated list.
pub(crate) fn append(list: &mut Option<String>, item: &str) {
    match list {
        Some(text) => {
            text.push(',');
            text.push_str(item);
        }
        None => *list = Some(item.to_owned()),
    }
}

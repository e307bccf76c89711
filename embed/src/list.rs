//! Goes through a collection page by page.

use std::collections::VecDeque;
use std::marker::PhantomData;

use knot_engine::documents::DocumentId;
use knot_node::handle::ServerEngine;
use serde::de::DeserializeOwned;

use crate::store::Selection;
use crate::{Error, Store};

const PAGE_KEYS: usize = 256;

/// The documents of a collection, from [`Store::list`]. It holds one value at a time, and is no snapshot.
#[derive(Debug)]
#[must_use = "a list reads nothing until you call `next`"]
pub struct List<T> {
    store: Store,
    collection: String,
    /// The rest of the current page.
    unread: VecDeque<DocumentId>,
    last_key: Option<String>,
    values: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> List<T> {
    pub(crate) fn new(store: Store, collection: &str) -> Self {
        Self { store, collection: collection.to_owned(), unread: VecDeque::new(), last_key: None, values: PhantomData }
    }

    /// The next key with its document, or `None` at the end.
    ///
    /// After an error that concerns one document, such as [`Error::Convert`], the next call goes on behind it.
    pub async fn next(&mut self) -> Result<Option<(String, T)>, Error> {
        loop {
            if self.unread.is_empty() {
                self.unread = self.next_page().await?;
            }
            let Some(id) = self.unread.front() else { return Ok(None) };

            // The position moves only after the read, so a cancelled call skips nothing.
            let read = self.store.read(id).await;
            let key = id.key().to_owned();
            self.unread.pop_front();
            self.last_key = Some(key.clone());
            if let Some(value) = read? {
                return Ok(Some((key, value)));
            }
        }
    }

    async fn next_page(&self) -> Result<VecDeque<DocumentId>, Error> {
        let Selection { scope, collection, prefix } = self.store.selection(&self.collection)?;
        let after = self.last_key.clone();
        let list =
            move |engine: &ServerEngine, _| engine.list(&scope, &collection, &prefix, after.as_deref(), PAGE_KEYS);
        let page = self.store.handle()?.query(list).await.map_err(Error::from_stopped)?;
        Ok(page.into_iter().map(|summary| summary.id).collect())
    }
}

//! Follows the changes of a collection.
//!
//! The watch reads pages of the node's change feed until it has caught up, and then waits for live updates. If it
//! falls too far behind those, it returns to pages. A slow reader therefore holds one page, and misses no document.

use std::collections::VecDeque;
use std::marker::PhantomData;

use knot_engine::Summary;
use knot_node::handle::ChangeStream;
use serde::de::DeserializeOwned;
use tokio::sync::broadcast::error::RecvError;

use crate::store::Selection;
use crate::{Error, Store};

const PAGE_UPDATES: usize = 256;

/// The present and future documents of a collection, from [`Store::watch`].
#[derive(Debug)]
#[must_use = "a watch reads nothing until you call `next`"]
pub struct Watch<T> {
    store: Store,
    collection: String,
    /// `None` before the first call.
    feed: Option<Feed>,
    values: PhantomData<fn() -> T>,
}

#[derive(Debug)]
struct Feed {
    selection: Selection,
    stream: ChangeStream,
    /// The sequence number at which the watch began. The reader has seen no document that was deleted by then.
    began: u64,
    is_live: bool,
    unread: VecDeque<Summary>,
}

impl<T: DeserializeOwned> Watch<T> {
    pub(crate) fn new(store: Store, collection: &str) -> Self {
        Self { store, collection: collection.to_owned(), feed: None, values: PhantomData }
    }

    /// Waits for the next changed document. Returns its key and its present value, which is `None` if it is deleted.
    ///
    /// It can skip the values between two calls, and repeat one. It is safe to cancel, as in `tokio::select!`. After an
    /// error that concerns one document, such as [`Error::Convert`], the next call goes on.
    ///
    /// # Errors
    /// [`Error::Closed`] ends a watch.
    pub async fn next(&mut self) -> Result<(String, Option<T>), Error> {
        let feed = match &mut self.feed {
            Some(feed) => feed,
            None => self.feed.insert(Feed::open(&self.store, &self.collection).await?),
        };
        while feed.unread.is_empty() {
            tokio::select! {
                biased;
                () = self.store.stopped() => return Err(Error::Closed),
                filled = feed.fill() => filled?,
            }
        }

        let id = feed.unread[0].id.clone();
        let read = self.store.read(&id).await;
        feed.unread.pop_front();
        Ok((id.key().to_owned(), read?))
    }
}

impl Feed {
    async fn open(store: &Store, collection: &str) -> Result<Self, Error> {
        let selection = store.selection(collection)?;
        let handle = store.handle()?;
        let began = handle.sequence().await.map_err(Error::from_stopped)?;
        let mut stream = handle.changes(0);
        stream.narrow(&selection.collection, &selection.prefix);
        Ok(Self { selection, stream, began, is_live: false, unread: VecDeque::new() })
    }

    /// Reads one page or one live update, which need not concern the selection.
    async fn fill(&mut self) -> Result<(), Error> {
        if self.is_live {
            match self.stream.recv().await {
                Ok(update) => self.keep_if_selected(update),
                Err(RecvError::Lagged(_)) => self.is_live = false,
                Err(RecvError::Closed) => return Err(Error::Closed),
            }
            return Ok(());
        }

        let seen = self.stream.cursor().max(self.began);
        let page = self.stream.next_page(PAGE_UPDATES).await.map_err(Error::from_stopped)?;
        self.is_live = !page.has_more;
        for update in page.changes {
            self.keep_if_selected(update);
        }

        if page.feed_start > seen {
            let why = "the watch was not read for longer than the history lasts, and may have missed deletes";
            return Err(Error::Unavailable(why.to_owned()));
        }
        Ok(())
    }

    fn keep_if_selected(&mut self, update: Summary) {
        let was_deleted_before = update.deleted && update.sequence <= self.began;
        if self.selection.contains(&update.id) && !was_deleted_before {
            self.unread.push_back(update);
        }
    }
}

//! What the [documents layer](crate::documents) needs of a leaf's [`Uplink`].
//!
//! The uplink is the leaf's connection to its cluster. Through these traits, a request learns whether a collection has
//! been fetched, waits until the cluster holds a write, and applies or dismisses refused changes. The *additions* of
//! such a change are its increments and appends.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use knot_engine::documents::{DocumentId, Scope};
use tokio::time::Instant;

use super::{Receipt, RefusedEdit, Selection, Uplink};
use crate::accounts::Refusal;
use crate::documents::error::DocumentError;
use crate::documents::holdings::{Confirmation, Upstream};
use crate::documents::listed::{Content, EditList, Extent, ListedEdit};

/// The changes that the cluster has refused. An applied one is an ordinary edit on the leaf. If the cluster refuses
/// that too, it is listed again.
#[doc(hidden)]
#[derive(Debug)]
pub struct RefusedEdits<'a> {
    pub uplink: &'a Uplink,
    /// The collections that the leaf is configured to sync.
    pub collections: &'a Selection,
}

impl Upstream for Uplink {
    fn ensure_fetched<'a>(&'a self, collection: Option<&'a str>, is_write: bool) -> BoxFuture<'a, Result<(), Refusal>> {
        match collection {
            Some(collection) => self.ensure_fetched(collection, is_write).boxed(),
            None => self.ensure_all_fetched().boxed(),
        }
    }

    fn ensure_replaced<'a>(&'a self, id: &'a DocumentId) -> BoxFuture<'a, Result<(), Refusal>> {
        self.ensure_replaced(id).boxed()
    }

    fn confirmation(self: Arc<Self>) -> Box<dyn Confirmation> {
        Box::new(self.receipt())
    }
}

impl Confirmation for Receipt {
    fn confirmed<'a>(&'a self, id: &'a DocumentId, deadline: Instant) -> BoxFuture<'a, bool> {
        self.confirmed(id, deadline).boxed()
    }
}

impl EditList for RefusedEdits<'_> {
    async fn extent(&self) -> Result<Extent, DocumentError> {
        Ok(Extent::UpTo(self.uplink.last_refused().await))
    }

    async fn next(&self, after: u64) -> Result<Option<ListedEdit>, DocumentError> {
        let Some(entry) = self.uplink.next_refused(after).await? else { return Ok(None) };
        let is_certain = self.uplink.is_certain(&entry).await;
        let RefusedEdit { change, nulls, inherited, additions, awaits_author, ttl, keeps_deadline, horizon, .. } =
            entry;

        let document = match DocumentId::new(Scope::Global, &change.collection, &change.key) {
            Ok(id) if self.collections.matches(id.collection()) => Ok(id),
            // The write would stay on the leaf, and look as if the cluster had it.
            Ok(_) => Err(DocumentError::NotSelected),
            Err(error) => Err(error.into()),
        };

        Ok(Some(ListedEdit {
            number: change.number,
            name: format!("{}/{}/{}", Scope::Global, change.collection, change.key),
            document,
            value: change.value,
            content: Content::Patch { nulls, inherited, additions, is_certain },
            ttl,
            keeps_deadline,
            awaits_author,
            horizon: horizon.map(Arc::new),
            is_pending: false,
        }))
    }

    async fn begin_additions(&self, number: u64) -> Result<(), DocumentError> {
        Ok(self.uplink.begin_additions(number).await?)
    }

    async fn remove(&self, number: u64) -> Result<(), DocumentError> {
        Ok(self.uplink.dismiss(number).await.map(drop)?)
    }
}

//! Which end of the leaf protocol a server runs.

use std::sync::Arc;

use knot_domain::accounts::Refusal;
use knot_domain::leaves::{Hub, Selection, Uplink};
use knot_engine::documents::{DocumentId, Scope};

/// The part that this server plays in the leaf protocol.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum LeafRole {
    /// It neither serves leaves nor is one.
    #[default]
    None,
    /// It answers the connections of leaves.
    Hub(Arc<Hub>),
    /// It is a leaf of a cluster.
    Leaf {
        /// The connection to that cluster.
        uplink: Arc<Uplink>,
        /// The collections that it is configured to sync.
        collections: Selection,
    },
}

impl LeafRole {
    pub(crate) fn hub(&self) -> Result<&Arc<Hub>, Refusal> {
        if let Self::Hub(hub) = self { Ok(hub) } else { Err(Refusal::ServesNoLeaves) }
    }

    pub(crate) fn uplink(&self) -> Result<&Arc<Uplink>, Refusal> {
        if let Self::Leaf { uplink, .. } = self { Ok(uplink) } else { Err(Refusal::NotALeaf) }
    }

    /// Call before any access to a collection on behalf of a client.
    pub(crate) async fn ensure_fetched(&self, scope: &Scope, collection: &str, is_write: bool) -> Result<(), Refusal> {
        match self.uplink() {
            Ok(uplink) if *scope == Scope::Global => uplink.ensure_fetched(collection, is_write).await,
            _ => Ok(()),
        }
    }

    /// Like [`LeafRole::ensure_fetched`], for a read of all collections.
    pub(crate) async fn ensure_all_fetched(&self) -> Result<(), Refusal> {
        let Ok(uplink) = self.uplink() else { return Ok(()) };
        uplink.ensure_all_fetched().await
    }

    /// Like [`LeafRole::ensure_fetched`], for one document.
    pub(crate) async fn ensure_document(&self, id: &DocumentId, is_write: bool) -> Result<(), Refusal> {
        let Ok(uplink) = self.uplink() else { return Ok(()) };
        self.ensure_fetched(id.scope(), id.collection(), is_write).await?;
        uplink.ensure_replaced(id).await
    }
}

//! Which end of the leaf protocol a server runs.

use std::sync::Arc;

use knot_domain::accounts::Refusal;
use knot_domain::leaves::{Hub, RefusedEdits, Selection, Uplink};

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
    #[doc(hidden)]
    pub fn hub(&self) -> Result<&Arc<Hub>, Refusal> {
        if let Self::Hub(hub) = self { Ok(hub) } else { Err(Refusal::ServesNoLeaves) }
    }

    #[doc(hidden)]
    pub fn uplink(&self) -> Result<&Arc<Uplink>, Refusal> {
        if let Self::Leaf { uplink, .. } = self { Ok(uplink) } else { Err(Refusal::NotALeaf) }
    }

    pub(crate) fn refused(&self) -> Result<RefusedEdits<'_>, Refusal> {
        let Self::Leaf { uplink, collections } = self else { return Err(Refusal::NotALeaf) };
        Ok(RefusedEdits { uplink, collections })
    }
}

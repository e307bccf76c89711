//! Says what a replaying server may write.

use std::collections::BTreeSet;

use crate::documents::lineage::ActorBytes;
use crate::faults::Faults;

/// What the replaying server may write.
#[derive(Clone, Debug)]
pub(crate) struct Permit {
    /// The actors of the old log that belong to this server.
    pub(crate) own: BTreeSet<ActorBytes>,
    /// The actors of the old log that the cluster has purged. A document that they have created must not return.
    pub(crate) purged: BTreeSet<ActorBytes>,
    /// Whether to replay other authors' changes even if no change of this server follows them.
    pub(crate) writes_for_others: bool,
    /// Whether to replay other authors' increments.
    pub(crate) counts_for_others: bool,
    /// Whether a late edit may undo the document's delete, as a concurrent edit would.
    pub(crate) may_revive: bool,
    /// Whether a late field loses its conflict with the cluster's value. Otherwise it wins, as the newer write.
    pub(crate) yields: bool,
    pub(crate) faults: Faults,
}

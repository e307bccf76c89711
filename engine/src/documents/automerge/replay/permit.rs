//! Says whose late changes a server may replay, and whether they may win against the cluster's values and deletes.
//!
//! An old log can hold the changes of several authors, such as two servers that were partitioned together. A server
//! replays all of them, within the [`Permit`] that `replication::recovery` fills in by these rules:
//!
//! - A leaf writes only in the name of its user, so it stops at its own last change. It replays the changes of others
//!   before that, because its own may build on them.
//! - A server that holds only the late changes of others does not bring a deleted document back for them.
//! - A server replays the increments of others only if all members run release 0.1.2 or later. An author with an
//!   earlier release would not recognise that replay, and would add its increments again.
//! - In a system collection, the cluster's value or delete may be a revocation. So a late field loses its conflict, and
//!   a late edit does not revive the document.
//! - A late edit does not revive a document that would expire again at once.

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

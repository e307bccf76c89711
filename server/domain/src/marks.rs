//! The [coverage marks](knot_engine::marks) of the code of leaves.

use knot_engine::marks::Mark;

/// Every mark of this crate, grouped by subsystem.
pub const MARKS: &[Mark] = &[
    // The hub, which serves leaves
    Mark { name: "pull served", why: "a leaf gets the changes that it lacks" },
    Mark { name: "pull served while behind", why: "a server that is behind proves no loss" },
    Mark { name: "push validated", why: "a document can change between its check and its commit" },
    Mark { name: "push not stored", why: "a leaf repeats a push that the disk has refused" },
    Mark { name: "push stored", why: "a stored push can go unconfirmed" },
    Mark { name: "push refused", why: "rights, schemas and quotas apply to leaves" },
    Mark { name: "creator purged", why: "an old copy of a leaf cannot create a document again" },
    Mark { name: "last push sought", why: "a trim is told from a restore" },
    // The uplink of a leaf
    Mark { name: "leaf connected", why: "a session can end before its first batch" },
    Mark { name: "grant changed", why: "rights can change within a session" },
    Mark { name: "leaf confirmed", why: "a leaf's `w=1` means that a server has the write" },
    Mark { name: "leaf caught up", why: "a leaf is in sync only once it has everything" },
    Mark { name: "pull received", why: "a pull can be stored in part" },
    Mark { name: "pull resumed", why: "a document can span several windows" },
    Mark { name: "pull not stored", why: "a leaf retries a pull that it cannot store" },
    Mark { name: "purge met", why: "a leaf drops what the cluster has purged" },
    Mark { name: "purged name created", why: "a leaf can create a document under a purged name" },
    Mark { name: "push sent", why: "a push can be lost, or only its answer" },
    Mark { name: "push answered", why: "a leaf can forget a confirmation" },
    Mark { name: "push stored in part", why: "a document is confirmed only as a whole" },
    Mark { name: "refused edits discarded", why: "refused edits are listed before they are dropped" },
    Mark { name: "server lacks changes", why: "a leaf may hold the last copy after a restore" },
    Mark { name: "edits listed", why: "an edit is in its document or in the list" },
    Mark { name: "documents forgotten", why: "an interrupted removal continues" },
    Mark { name: "rights narrowed", why: "a leaf drops what its user may no longer read" },
    Mark { name: "leaf signed out", why: "an interrupted sign-out continues" },
    Mark { name: "kept edits resent", why: "a reactivated user's edits reach the cluster" },
];

/// Reports a mark of [`MARKS`] to the simulator, optionally under a condition. Production builds have no code for it.
macro_rules! sometimes {
    ($($arguments:tt)+) => {
        knot_engine::sometimes_in!($crate::marks::MARKS, $($arguments)+)
    };
}
pub(crate) use sometimes;

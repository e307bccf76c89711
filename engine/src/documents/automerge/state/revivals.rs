//! Finds a delete that only silent changes have undone.
//!
//! Any change that a delete has not seen revives the document, and all releases from 0.1.0 on rely on that. But these
//! kinds of change add nothing that a client has written:
//!
//! - a correction, which removes what two attempts of a request have written twice;
//! - a replay that has no operations, and only records that it has happened;
//! - a key record, which holds only a request's receipt;
//! - an attempt of a client's edit of an earlier version, if the delete has seen another attempt.
//!
//! If only such changes keep the document alive, a server deletes it again, with a
//! [correction](crate::documents::automerge::corrections).

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::replays::ConcurrentReplays;
use crate::documents::automerge::format::{Author, Id};
use crate::documents::automerge::trees::{History, Stamp};

/// Considers the changes since the snapshot, which include all that are concurrent with a head.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Revivals {
    /// The changes that must not revive the document, by author and sequence number.
    silent: BTreeSet<(Author, u64)>,
    /// The deletes, and the empty changes that name their editors.
    deleting: BTreeSet<(Author, u64)>,
    /// A change that may have undone a delete has arrived since the last [`Self::take_undone`].
    is_unchecked: bool,
}

impl Revivals {
    /// Records a change with this many operations. Call it for each one that is applied.
    pub(crate) fn handle_change(&mut self, stamp: &Stamp, ops: u64, is_silent: bool) {
        let name = (stamp.author, stamp.progress.seq);
        if is_silent {
            self.silent.insert(name);
        } else if ops == 0 && stamp.begun_life().is_none() {
            self.deleting.insert(name);
        }

        let may_miss_delete = !stamp.clock.has_no_exceptions() && !self.deleting.is_empty();
        self.is_unchecked |= (is_silent || stamp.is_delete || may_miss_delete) && !self.silent.is_empty();
    }

    /// A delete that has to be repeated. It is returned once. The document must not be deleted.
    pub(crate) fn take_undone(&mut self, history: &History, replays: &ConcurrentReplays) -> Option<Arc<Stamp>> {
        if !self.is_unchecked {
            return None;
        }
        self.is_unchecked = false;

        // Deleting again loses no client's write if all that the deletes have not seen is silent.
        let deletes: Vec<Arc<Stamp>> = history.head_stamps().into_iter().filter(|head| head.is_delete).collect();
        let is_seen = |id: Id| deletes.iter().any(|delete| history.sees(&delete.clock, id));
        let is_silent = |&Stamp { author, progress, .. }: &Stamp| {
            self.silent.contains(&(author, progress.seq))
                || self.deleting.contains(&(author, progress.seq))
                || replays.is_known_by_other_attempt(Id { author, counter: progress.last_op }, is_seen)
        };
        let is_undone = history.unseen_by(&deletes).all(is_silent);
        if is_undone { deletes.into_iter().next() } else { None }
    }

    pub(crate) fn weight(&self) -> usize {
        (self.silent.len() + self.deleting.len()) * size_of::<(Author, u64)>()
    }
}

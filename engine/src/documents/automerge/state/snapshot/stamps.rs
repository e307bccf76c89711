//! The stamps of changes as a snapshot stores them. All changes before a cut share one index, so a clock has none.
//!
//! These types are a stored format: their fields and the order of those can never change.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::documents::automerge::format::{Author, Id};
use crate::documents::automerge::trees::{AuthorPrefix, History, Life, Stamp, VectorClock};

/// The prefix that a clock has of each author whose changes before the cut it does not all include.
type StoredClock = BTreeMap<Author, AuthorPrefix>;

/// A [`Stamp`] before the cut.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredStamp {
    author: Author,
    progress: AuthorPrefix,
    clock: StoredClock,
    lives: Vec<StoredLife>,
    lingering: Vec<StoredLife>,
    is_delete: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredLife {
    root: Id,
    seq: u64,
    clock: StoredClock,
}

impl StoredStamp {
    /// The stamp for a cut after the last change of `history`.
    pub(super) fn new(stamp: &Stamp, history: &History) -> Self {
        let store =
            |life: &Arc<Life>| StoredLife { root: life.root, seq: life.seq, clock: history.behind(&life.clock) };
        Self {
            author: stamp.author,
            progress: stamp.progress,
            clock: history.behind(&stamp.clock),
            lives: stamp.lives.iter().map(store).collect(),
            lingering: stamp.lingering.iter().map(store).collect(),
            is_delete: stamp.is_delete,
        }
    }

    pub(super) fn into_stamp(self) -> Stamp {
        let restore = |StoredLife { root, seq, clock }| Arc::new(Life { root, seq, clock: VectorClock::at_cut(clock) });
        Stamp {
            author: self.author,
            progress: self.progress,
            clock: VectorClock::at_cut(self.clock),
            lives: self.lives.into_iter().map(restore).collect(),
            lingering: self.lingering.into_iter().map(restore).collect(),
            is_delete: self.is_delete,
        }
    }
}

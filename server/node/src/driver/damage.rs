//! Reports storage damage to the engine, and removes the salvage mark once the engine has recorded the loss.
//!
//! The *salvage mark* is a row which says that records may be lost. A start that finds it searches for incomplete
//! documents.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::committer::Committer;
use crate::handle::ServerEngine;
use crate::storage::{SALVAGED_KEY, Storage, read_meta, salvaged_mark};

/// By this time after a start on salvaged data, the engine has stored its list of damaged documents.
const SALVAGE_RECORDED_AFTER: Duration = Duration::from_secs(10);

pub(super) struct DamageWatch {
    storage: Arc<dyn Storage>,
    /// The salvage mark is still to be removed.
    should_remove_mark: bool,
}

impl DamageWatch {
    pub(super) fn new(storage: Arc<dyn Storage>) -> Self {
        Self { should_remove_mark: matches!(read_meta(&*storage, SALVAGED_KEY), Ok(Some(_))), storage }
    }

    /// Passes newly damaged rows to the engine. Returns true if the damage needs a restart.
    pub(super) fn report(&mut self, engine: &mut ServerEngine, committer: &Committer, now: Instant) -> bool {
        for (table, key) in self.storage.take_damaged() {
            engine.handle_damage(table, &key, now);
            // The new loss needs the mark until the engine has recorded it too.
            self.keep_mark();
        }
        if now.since(Instant::ZERO) >= SALVAGE_RECORDED_AFTER {
            self.end_salvage(committer);
        }
        self.storage.damage().is_some()
    }

    /// Leaves the salvage mark for the next start.
    pub(super) fn keep_mark(&mut self) {
        self.should_remove_mark = false;
    }

    /// Spares the next start the search for incomplete documents.
    pub(super) fn end_salvage(&mut self, committer: &Committer) {
        if std::mem::take(&mut self.should_remove_mark) {
            committer.commit_own(vec![salvaged_mark(false)]);
        }
    }
}

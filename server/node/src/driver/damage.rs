//! Reports storage damage to the engine, and removes the salvage flag once the engine has recorded the loss.
//!
//! The *salvage flag* is a row which says that records may be lost. A start that finds it searches for incomplete
//! documents.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::committer::Committer;
use crate::handle::ServerEngine;
use crate::storage::{SALVAGED_KEY, Storage, read_meta, salvage_flag};

/// By this time after a start on salvaged data, the engine has stored its list of damaged documents.
const SALVAGE_RECORDED_AFTER: Duration = Duration::from_secs(10);

pub(super) struct DamageWatch {
    storage: Arc<dyn Storage>,
    /// The salvage flag is still to be removed.
    should_clear_flag: bool,
}

impl DamageWatch {
    pub(super) fn new(storage: Arc<dyn Storage>) -> Self {
        Self { should_clear_flag: matches!(read_meta(&*storage, SALVAGED_KEY), Ok(Some(_))), storage }
    }

    /// Passes newly damaged rows to the engine. Returns true if the damage needs a restart.
    pub(super) fn report(&mut self, engine: &mut ServerEngine, committer: &Committer, now: Instant) -> bool {
        for (table, key) in self.storage.take_damaged() {
            engine.handle_damage(table, &key, now);
            // The new loss needs the flag until the engine has recorded it too.
            self.keep_salvage_flag();
        }
        if now.since(Instant::ZERO) >= SALVAGE_RECORDED_AFTER {
            self.end_salvage(committer);
        }
        self.storage.damage().is_some()
    }

    /// Leaves the salvage flag for the next start.
    pub(super) fn keep_salvage_flag(&mut self) {
        self.should_clear_flag = false;
    }

    /// Spares the next start the search for incomplete documents.
    pub(super) fn end_salvage(&mut self, committer: &Committer) {
        if std::mem::take(&mut self.should_clear_flag) {
            committer.commit_own(vec![salvage_flag(false)]);
        }
    }
}

//! The counters, queues and caches of all parts, and the state of the disk.

use super::Engine;
use crate::circuit::CIRCUITS_MAX;
use crate::documents::Document;
use crate::membership::STRANGERS_MAX;
use crate::stats::{Queue, Stats};

impl<D: Document> Engine<D> {
    /// Counters since this engine was created.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Every queue and its bound.
    #[must_use]
    #[inline(never)]
    pub fn queues(&self) -> Vec<Queue> {
        let limits = &self.config.limits;
        let [relays, relay_bytes] = self.broadcast_tree.queues();

        let mut queues = self.replica.queues();
        queues.extend([
            Queue { name: "peer_queue_bytes", depth: self.sessions.queued_max(), limit: limits.peer_queue_bytes },
            Queue { name: "replica_waits", depth: self.push.pending_edits(), limit: limits.replica_waits },
            Queue { name: "sessions", depth: self.sessions.len(), limit: limits.sessions },
            Queue { name: "strangers", depth: self.membership.strangers(), limit: STRANGERS_MAX },
            self.repair.queue(),
            self.counting.queue(),
            relays,
            relay_bytes,
            Queue { name: "circuits_carried", depth: self.circuits.carried(), limit: CIRCUITS_MAX },
            Queue { name: "circuits_own", depth: self.circuits.ends(), limit: CIRCUITS_MAX },
            Queue {
                name: "repair_answers",
                depth: self.replica.serving(),
                limit: limits.serves_per_peer * limits.sessions,
            },
        ]);
        queues
    }

    /// The document and log caches, in bytes. Entries in use may exceed the limits.
    #[must_use]
    pub fn caches(&self) -> [Queue; 2] {
        self.replica.caches()
    }

    /// The number of cached documents. The most recently used one stays cached even if it is oversized.
    #[must_use]
    pub fn cached_documents(&self) -> usize {
        self.replica.cached_documents()
    }

    /// Whether storage has failed. A full disk does not count as a failure.
    #[must_use]
    pub fn is_storage_failed(&self) -> bool {
        self.replica.is_failed()
    }

    /// Whether the last write found the disk full, or only the store's reserve is left.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.replica.is_full()
    }

    /// While only the store's reserve is left, the engine refuses all edits and changes that are not deletes.
    #[doc(hidden)]
    pub const fn set_short_of_space(&mut self, is_short: bool) {
        self.replica.set_short_of_space(is_short);
    }

    pub(super) fn copy_membership_stats(&mut self) {
        let membership = self.membership.stats();
        self.stats.suspicions = membership.suspicions;
        self.stats.refutations = membership.refutations;
        self.stats.dropped_so_far("membership message beyond a limit", membership.invalid);
        self.stats.dropped_so_far("claim that its subject disowns", membership.disowned);
        self.stats.dropped_so_far("member without room", membership.table_full);
        self.stats.dropped_so_far("membership action without room", membership.actions_dropped);
    }
}

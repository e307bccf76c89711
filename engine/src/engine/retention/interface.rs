//! The engine's interface for retention: the progress of trimming, and the handover before a node retires.

use std::time::Duration;

use super::expected_members;
use crate::documents::{Document, DocumentId, Scope};
use crate::engine::{Engine, retention};
use crate::identity::NodeId;
use crate::retention::HistoryStatus;
use crate::time::Instant;

impl<D: Document> Engine<D> {
    /// Trimming progress and blockers.
    #[must_use]
    #[inline(never)]
    pub fn history_status(&self, now: Instant) -> HistoryStatus {
        let mut status = self.replica.history_status(now);
        if !status.held_back_by.is_empty() {
            // A member may have been retired since the last round.
            let members = expected_members(&self.membership, self.faults, &Scope::Global);
            let reports_name_members = self.retainer.knows_awaited(&self.membership, &self.replica, now);
            let is_down = |node: &NodeId| self.departures().get(node).is_some();
            // In a large cluster, the reports of stability rounds only sum the members up. Then only those that are
            // down are known to delay the round.
            status.held_back_by.retain(|node| members.contains(node) && (reports_name_members || is_down(node)));
            if status.held_back_by.is_empty() {
                status.held_back = Duration::ZERO;
            }
        }

        if self.is_joining() {
            status.held_back = self.replica.uptime(now);
            status.unmet_seeds = Some(self.joining.unmet_seeds(&self.membership));
        }
        status
    }

    /// The stability round that the global scope is in.
    #[doc(hidden)]
    #[must_use]
    pub fn stability_round(&self) -> u64 {
        self.replica.scope_state(&Scope::Global).map_or(0, |state| state.rounds().round())
    }

    /// The number of the first untrimmed change.
    #[must_use]
    pub fn history_start(&self, document: &DocumentId) -> u32 {
        self.replica.rank(document).changes
    }

    /// Names the collections that leaves sync. Their documents keep the whole retention even if they have a deadline.
    /// A pattern is a name, or a prefix followed by `*`.
    #[doc(hidden)]
    pub fn keep_history_of(&mut self, patterns: std::collections::BTreeSet<String>) {
        self.replica.keep_history_of(patterns);
    }

    /// For simulators: compacts documents at `changes` in-memory changes, keeping `kept`.
    #[doc(hidden)]
    pub fn compact_after(&mut self, changes: usize, kept: usize) {
        self.replica.compact_after(changes, kept);
    }

    /// Asks the peers whether they stay while this node retires. From now on, [`Engine::is_held_elsewhere`] counts only
    /// peers that have confirmed. Another call repeats the question to the remaining peers.
    ///
    /// Call it about every 100 ms. After a pause in this node's writes, a call also asks the peers to fetch its data.
    #[inline(never)]
    pub fn begin_handover(&mut self, now: Instant) {
        self.run_retention(retention::InEvent::BeginHandover, now);
        self.settle(now);
    }

    /// Lets the last server of a zone retire although the zone has documents. It lasts until
    /// [`Engine::cancel_handover`].
    #[inline(never)]
    pub fn give_up_zone(&mut self, gives_up: bool, now: Instant) {
        self.run_retention(retention::InEvent::GiveUpZone(gives_up), now);
    }

    /// This node stays after all, so retiring peers may rely on it again.
    #[inline(never)]
    pub fn cancel_handover(&mut self, now: Instant) {
        self.run_retention(retention::InEvent::CancelHandover, now);
    }

    /// Whether peers have all local data, or this is the last member. The last server of a zone need not hand over the
    /// zone's tombstones, nor its documents after [`Engine::give_up_zone`].
    #[must_use]
    pub fn is_held_elsewhere(&self) -> bool {
        if self.is_last_member() {
            return true;
        }

        if self.zone_at_stake(&self.local.node).is_some() && !self.retainer.gives_up_zone() {
            return false;
        }

        let [global, zone] = &self.local.scopes;
        let closes_zone = self.documents_only_here().is_some();
        self.is_handed_over(global) && (closes_zone || self.is_handed_over(zone))
    }

    /// The live documents of this node's zone, if it is the zone's last server.
    #[doc(hidden)]
    #[must_use]
    pub fn documents_only_here(&self) -> Option<u64> {
        let zone = &self.config.zone;
        let has_other_server = self.live_peers_in(zone).next().is_some()
            || self.departures().missing().any(|missing| missing.record.zone == *zone);
        if has_other_server {
            return None;
        }

        // The index also has the documents of this node's former zones.
        let [_, scope] = &self.local.scopes;
        Some(self.scopes().iter().find(|status| status.scope == *scope).map_or(0, |status| status.documents))
    }

    /// Whether the scope is empty, or a peer that stays has reported an equal root or has fetched the scope.
    fn is_handed_over(&self, scope: &Scope) -> bool {
        let root = self.replica.index().root(scope);
        if root.count == 0 {
            return true;
        }

        let fetchers = self.retainer.fetchers(scope, self.stats.changes_authored);
        let fetchers = fetchers.filter(|peer| self.sessions.of(*peer).is_some());
        self.repair.in_sync(scope, root).chain(fetchers).any(|peer| self.retainer.relies_on(&self.sessions, peer))
    }
}

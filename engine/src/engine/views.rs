//! The engine's queries: what a driver can ask about members, documents, replication and queues without any I/O.
//!
//! A sequence number is a position in this node's change feed. In a large cluster, a node keeps sessions only to its
//! neighbours. The module [`completeness`](super::completeness) tells whether this node may lack data.

use std::sync::Arc;
use std::time::Duration;

use super::Engine;
use super::context::shared_scopes;
use super::retention::expected_members;
use crate::api::{CatchUpStatus, ExpiryStatus, InSync, ScopeStatus, Summary, ZoneBytes};
use crate::circuit::CIRCUITS_MAX;
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::planted;
use crate::identity::{ClusterId, NodeId, PeerIdentity, SessionId};
use crate::membership::{Departures, Member, Record, STRANGERS_MAX, Status};
use crate::replication::Sum;
use crate::replication::archive::ClusterIdentity;
use crate::retention::{Damaged, HistoryStatus, Unplaced};
use crate::seal::{ClusterKey, KeyId, KeyRing};
use crate::stats::{Queue, Stats};
use crate::time::Instant;

impl<D: Document> Engine<D> {
    /// This node's own entry in the member table.
    #[must_use]
    pub fn me(&self) -> &Member {
        self.membership.me()
    }

    /// All members in the local view, including this node.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.membership.members()
    }

    /// The local view of a member. `None` if the node is not in the member table.
    #[must_use]
    pub fn member(&self, node: &NodeId) -> Option<Member> {
        self.membership.member(node)
    }

    /// A cheaper subset of [`Engine::member`].
    #[must_use]
    pub fn record_and_status(&self, node: &NodeId) -> Option<(&Record, Status)> {
        self.membership.record_and_status(node)
    }

    /// Departed members and their addresses.
    #[must_use]
    pub fn departures(&self) -> &Departures {
        self.membership.departures()
    }

    /// Adds departures that a driver has stored by itself. Call it once, first.
    ///
    /// A new driver does not need this: the engine stores its departures with the member table, and restores them.
    pub fn recall_departures(&mut self, known: Departures) {
        self.membership.recall_departures(known);
    }

    /// A hash of the member table. It is equal on nodes with the same view, ignoring suspicion.
    #[must_use]
    pub fn view_hash(&self) -> u64 {
        self.membership.view_hash()
    }

    /// The number of connected peers.
    #[must_use]
    pub fn streams(&self) -> usize {
        self.sessions.peers().count()
    }

    /// The active session to `peer`.
    #[must_use]
    pub fn stream_to(&self, peer: NodeId) -> Option<SessionId> {
        self.sessions.of(peer)
    }

    /// Whether `peer` is connected without a circuit.
    #[must_use]
    pub fn is_direct_to(&self, peer: NodeId) -> bool {
        self.sessions.of(peer).is_some_and(|session| self.sessions.is_direct(session))
    }

    /// The node that has accused this member of having failed, and whether its connection to the member was refused.
    #[must_use]
    pub fn accusation(&self, node: &NodeId) -> (Option<NodeId>, bool) {
        self.membership.accusation(node)
    }

    /// The identity to present in handshakes.
    #[must_use]
    pub fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            public: self.config.node_key.public(),
            boot: self.boot,
            cluster: self.record.cluster,
            empty: self.is_empty(),
            wire: self.faults.wire_version(self.node),
        }
    }

    /// The id of this node's cluster. It is stored, so it survives restarts.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.record.cluster
    }

    /// What a backup of this node begins with.
    #[doc(hidden)]
    #[must_use]
    pub fn cluster_identity(&self) -> ClusterIdentity {
        ClusterIdentity { id: self.record.cluster, secret: self.record.secret }
    }

    /// The configured name. It affects the cluster id only at the first start.
    #[must_use]
    pub fn cluster_name(&self) -> &str {
        &self.config.cluster_name
    }

    /// The ids of the cluster keys, the primary key first.
    #[must_use]
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.config.cluster_keys.iter().flat_map(KeyRing::iter).map(ClusterKey::id).collect()
    }

    /// A secret for `purpose` from each cluster key, primary first.
    #[must_use]
    pub fn derive_secrets(&self, purpose: &str) -> Vec<(KeyId, [u8; 32])> {
        let keys = self.config.cluster_keys.iter().flat_map(KeyRing::iter);
        keys.map(|key| (key.id(), key.derive("knot 2026-12-25 application secret v1", &[purpose.as_bytes()]))).collect()
    }

    /// The index entry of a document, which may be a deleted one.
    #[must_use]
    #[inline(never)]
    pub fn summary(&self, id: &DocumentId) -> Option<Summary> {
        let index = self.replica.index();
        index.summary(&index.key(id))
    }

    /// The time until a document's deadline, which is zero once that has passed. `None` unless the document expires.
    #[must_use]
    pub fn expires_in(&self, id: &DocumentId, now: Instant) -> Option<Duration> {
        if self.replica.expiring() == 0 {
            return None;
        }
        self.replica.expires_in(id, self.expirer.clock(&self.membership, now), now)
    }

    /// Counts the documents that expire, and tells whether their deletion is late.
    #[must_use]
    pub fn expiry_status(&self, now: Instant) -> ExpiryStatus {
        self.expirer.status(&self.replica, &self.membership, &self.scopes, now)
    }

    /// Lists live documents in key order.
    #[must_use]
    #[inline(never)]
    pub fn list(
        &self,
        scope: &Scope,
        collection: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<Summary> {
        self.replica.index().list(scope, collection, prefix, after, limit)
    }

    /// Whether no update after `sequence` can have given the document a conflict. False if that is not known.
    #[doc(hidden)]
    #[must_use]
    pub fn is_plain_after(&self, id: &DocumentId, sequence: u64) -> bool {
        self.replica.is_plain_after(id, sequence)
    }

    /// Like [`Engine::list`], from the greatest key below `before` down.
    #[doc(hidden)]
    #[must_use]
    pub fn list_backwards(
        &self,
        scope: &Scope,
        collection: &str,
        prefix: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Vec<Summary> {
        self.replica.index().list_backwards(scope, collection, prefix, before, limit)
    }

    /// Non-empty collections and their document counts, sorted by name.
    #[must_use]
    pub fn collections(&self, scope: &Scope) -> Vec<(Arc<str>, usize)> {
        self.replica.index().collections(scope)
    }

    /// Whether the roots of all scopes shared with `peer` are equal. `None` until the peer has reported them.
    #[must_use]
    pub fn in_sync_with(&self, peer: NodeId) -> Option<InSync> {
        let scopes = shared_scopes(&self.scopes, &self.membership, peer);
        let states: Option<Vec<InSync>> = scopes.map(|scope| self.repair.in_sync_with(peer, scope)).collect();
        states?.into_iter().min()
    }

    /// The latest time at which this server held exactly what `peer` has reported, taking the earliest of their shared
    /// scopes. The peer has everything that this server had then. Times at which edits awaited their replay do
    /// not count.
    #[must_use]
    pub fn agreed_with(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        self.earliest_in_shared_scopes(peer, |scope, ours| self.repair.agreed_at(peer, scope, ours, now))
    }

    /// Like [`Engine::agreed_with`], from the answers to [`Engine::confirm_roots`]. This server also has everything that
    /// the peer had then. `None` for a peer of release 0.1.1 or earlier.
    #[doc(hidden)]
    #[must_use]
    pub fn confirmed_with(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        self.earliest_in_shared_scopes(peer, |scope, ours| self.repair.confirmed_at(peer, scope, ours, now))
    }

    /// Whether [`Engine::confirm_roots`] can ask this peer.
    #[doc(hidden)]
    #[must_use]
    pub fn can_confirm(&self, peer: NodeId) -> bool {
        self.sessions.of(peer).is_some_and(|session| self.sessions.abilities(session).takes_hints)
    }

    /// The earliest time that `time_of` gives for a shared scope and its root, unless edits awaited their replay then.
    fn earliest_in_shared_scopes(
        &self,
        peer: NodeId,
        time_of: impl Fn(&Scope, Sum) -> Option<Instant>,
    ) -> Option<Instant> {
        let scopes = shared_scopes(&self.scopes, &self.membership, peer);
        let earliest = scopes.map(|scope| time_of(scope, self.replica.index().root(scope))).min().flatten();
        earliest.filter(|at| !self.replica.has_awaited_replay_since(*at))
    }

    /// The progress of a repair that takes more than a second.
    #[must_use]
    pub fn catch_up_status(&self, now: Instant) -> Option<CatchUpStatus> {
        self.repair.catch_up_status(|scope| self.replica.index().root(scope).count, now)
    }

    /// Whether a repair pauses, to stay within [its cap](Engine::cap_catch_up).
    #[doc(hidden)]
    #[must_use]
    pub const fn waits_for_cap(&self) -> bool {
        self.repair.waits_for_cap()
    }

    /// The traffic with each zone, including this node's own. Datagrams are not counted.
    #[must_use]
    pub fn bytes_by_zone(&self) -> Vec<ZoneBytes> {
        let mut traffic = self.zone_traffic.clone();
        traffic.add(&self.membership, self.sessions.traffic());
        traffic.into_list()
    }

    /// Documents changed or deleted after `sequence`, in sequence order.
    #[must_use]
    #[inline(never)]
    pub fn changes_since(&self, sequence: u64, limit: usize) -> Vec<Summary> {
        let changes = self.replica.index().changes_since(sequence, limit);
        planted!(self.faults, DeletesUnfed, return changes.into_iter().filter(|change| !change.deleted).collect());
        changes
    }

    /// The sequence numbers above `sequence` at which [`Engine::changes_since`] may report a delete in a collection.
    /// Returns the lowest `limit` of them, in order.
    #[must_use]
    pub fn deletes_since(&self, scope: &Scope, collection: &str, sequence: u64, limit: usize) -> Vec<u64> {
        let index = self.replica.index();
        let tombstones = index.tombstones(scope, &collection.into(), sequence.saturating_add(1)..=u64::MAX, limit);

        // The feed also has deletes without a tombstone, for documents that a purge has removed while they were live.
        let dropped = index.dropped().filter(|summary| {
            summary.sequence > sequence && summary.id.scope() == scope && summary.id.collection() == collection
        });
        let dropped = dropped.map(|summary| summary.sequence).take(limit);

        let mut deletes: Vec<u64> = tombstones.into_iter().map(|(sequence, _)| sequence).chain(dropped).collect();
        deletes.sort_unstable();
        deletes.truncate(limit);
        deletes
    }

    /// The sequence number of the last durable update.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.replica.index().sequence()
    }

    /// The document counts and root hash of each scope in the local index.
    #[must_use]
    #[inline(never)]
    pub fn scopes(&self) -> Vec<ScopeStatus> {
        self.replica.index().scopes()
    }

    /// Whether peers have all local data, or this is the last member. The last server of a zone need not hand over the
    /// zone's tombstones, nor its documents after [`Engine::give_up_zone`].
    #[must_use]
    pub fn is_held_elsewhere(&self) -> bool {
        if self.is_last_member() {
            return true;
        }

        if self.zone_at_stake(&self.node).is_some() && !self.retainer.gives_up_zone() {
            return false;
        }

        let [global, zone] = &self.scopes;
        let closes_zone = self.documents_only_here().is_some();
        self.is_handed_over(global) && (closes_zone || self.is_handed_over(zone))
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
        let [_, scope] = &self.scopes;
        Some(self.scopes().iter().find(|status| status.scope == *scope).map_or(0, |status| status.documents))
    }

    /// Whether the cluster has no other member. A member that is expected to return counts.
    #[must_use]
    pub fn is_last_member(&self) -> bool {
        self.expected_peers() == 0
    }

    /// Whether every expected member has reported an equal global root.
    #[must_use]
    pub fn is_held_by_all(&self) -> bool {
        self.repair.in_sync(&Scope::Global, self.replica.index().root(&Scope::Global)).count() >= self.expected_peers()
    }

    /// Whether a late edit has awaited its replay at this time or later.
    #[doc(hidden)]
    #[must_use]
    pub fn has_awaited_replay_since(&self, at: Instant) -> bool {
        self.replica.has_awaited_replay_since(at)
    }

    fn expected_peers(&self) -> usize {
        self.membership.members().filter(|member| member.is_expected()).count().saturating_sub(1)
    }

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

    /// The number of quarantined changes in all documents.
    #[must_use]
    pub fn quarantined_changes(&self) -> u64 {
        self.replica.index().quarantined()
    }

    /// Counts quarantined changes per document.
    #[must_use]
    pub fn quarantined(&self) -> Vec<(DocumentId, u32)> {
        let index = self.replica.index();
        if index.quarantined() == 0 {
            return Vec::new();
        }
        index.with_quarantined().collect()
    }

    /// Whether storage has failed. A full disk does not count as a failure.
    #[must_use]
    pub fn is_storage_failed(&self) -> bool {
        self.replica.is_failed()
    }

    /// Whether global documents are doubtful, because lost commits may have changed them.
    #[doc(hidden)]
    #[must_use]
    pub fn is_doubting(&self) -> bool {
        self.replica.has_doubts(&Scope::Global)
    }

    /// Whether the last write found the disk full, or only the store's reserve is left.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.replica.is_full()
    }

    /// Whether this node has yielded to a duplicate process.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.membership.is_fenced()
    }

    /// Whether this node has left the cluster or is fenced.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.left
    }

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
            // down are known to hold the round back.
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

    /// Before this sequence number, [`Engine::changes_since`] may lack purged deletes.
    #[must_use]
    pub fn feed_start(&self) -> u64 {
        self.replica.index().feed_start()
    }

    /// Lists the unplaced edits whose numbers are above `after`.
    #[must_use]
    pub fn unplaced(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        self.replica.unplaced(after, limit)
    }

    /// Lists the damaged documents whose numbers are above `after`.
    #[must_use]
    pub fn damaged(&self, after: u64, limit: usize) -> Vec<Damaged> {
        self.replica.damaged(after, limit)
    }
}

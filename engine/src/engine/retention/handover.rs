//! Finds a peer that stays and holds this node's data, so that this node can retire.
//!
//! # Who stays
//!
//! Servers that retire at the same time must not rely on each other. So this node asks its peers, and a peer agrees
//! only while it is not retiring itself. A peer that retires after agreeing must hand over all that it holds in turn.
//!
//! Each agreement comes after its requester began to retire, and before its giver does. Agreements therefore form no
//! cycle, and the last server of each chain stays.
//!
//! # Who holds the data
//!
//! A peer with an equal root does. But roots are rarely equal while other servers take writes. So this node also puts a
//! numbered request to fetch its data into its reports, which a peer confirms once it has collected such a report.
//!
//! Each change that this node takes from a client or a leaf needs another fetch request. A change from a peer does not,
//! because that peer holds it too.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::Scope;
use crate::identity::NodeId;

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// Tells a late answer to an earlier attempt from an answer to this one.
    attempt: u64,
    /// While this node is retiring: the peers that have agreed.
    agreed: Option<BTreeSet<NodeId>>,
    /// The last server of a zone may retire without handing over the zone's documents.
    gives_up_zone: bool,
    /// The count of taken changes at the last [`Handover::update_fetch_request`].
    last_taken: Option<u64>,
    /// The number of the latest fetch request. It is never used again in this run.
    fetch_request: u64,
    /// The count of taken changes at that request, if it belongs to this attempt.
    requested_at: Option<u64>,
    /// For each peer that retires, its latest fetch request that this node has fulfilled in their present session.
    fulfilled: BTreeMap<(Scope, NodeId), u64>,
}

impl Handover {
    /// Begins an attempt unless one is running, and returns its number.
    pub(super) fn begin(&mut self) -> u64 {
        if self.agreed.is_none() {
            self.attempt += 1;
            self.agreed = Some(BTreeSet::new());
        }
        self.attempt
    }

    pub(super) fn cancel(&mut self) {
        let fulfilled = std::mem::take(&mut self.fulfilled);
        *self = Self { attempt: self.attempt, fetch_request: self.fetch_request, fulfilled, ..Self::default() };
    }

    /// Returns whether there is a new request. It waits for a pause in the writes, because each request costs a sync.
    pub(super) fn update_fetch_request(&mut self, taken_changes: u64) -> bool {
        let is_quiet = self.last_taken.replace(taken_changes) == Some(taken_changes);
        if !is_quiet || self.requested_at == Some(taken_changes) {
            return false;
        }

        self.fetch_request += 1;
        self.requested_at = Some(taken_changes);
        true
    }

    /// The request that this node's reports make, if it covers all the changes that this node has taken.
    pub(super) fn fetch_request(&self, taken_changes: u64) -> Option<u64> {
        if self.requested_at == Some(taken_changes) { Some(self.fetch_request) } else { None }
    }

    /// The peer's latest request that this node has fulfilled.
    pub(super) fn fulfilled(&self, scope: &Scope, peer: NodeId) -> Option<u64> {
        self.fulfilled.get(&(scope.clone(), peer)).copied()
    }

    /// This node must hold everything that the peer held when it made the request. Returns whether that is news.
    pub(super) fn collect(&mut self, scope: &Scope, from: NodeId, request: Option<u64>) -> bool {
        let Some(request) = request else { return false };
        let fulfilled = self.fulfilled.entry((scope.clone(), from)).or_default();
        let is_new = *fulfilled < request;
        *fulfilled = request.max(*fulfilled);
        is_new
    }

    /// Forgets the fetch requests of the other peers. A peer numbers them from 1 in each run.
    pub(super) fn retain_peers(&mut self, is_kept: impl Fn(NodeId) -> bool) {
        self.fulfilled.retain(|(_, peer), _| is_kept(*peer));
    }

    pub(super) const fn give_up_zone(&mut self, gives_up: bool) {
        self.gives_up_zone = gives_up;
    }

    pub(super) const fn gives_up_zone(&self) -> bool {
        self.gives_up_zone
    }

    pub(super) const fn is_retiring(&self) -> bool {
        self.agreed.is_some()
    }

    pub(super) fn on_agreed(&mut self, peer: NodeId, attempt: u64) {
        if attempt == self.attempt
            && let Some(agreed) = &mut self.agreed
        {
            agreed.insert(peer);
        }
    }

    /// Whether the peer's copy of the data counts.
    pub(super) fn relies_on(&self, peer: NodeId) -> bool {
        self.agreed.as_ref().is_none_or(|agreed| agreed.contains(&peer))
    }
}

//! The earlier roots of each local scope: the recent ones, and the last that each peer has shared.
//!
//! A peer that reports an earlier local root is only behind, so this node need not fetch from it. That root also gives
//! the local index position up to which the peer has every update. When the peer asks what it lacks, this node lists
//! the documents that have changed after that position.
//!
//! For example, a scope reaches the roots `a`, `b` and `c` at the index positions 10, 11 and 12. A peer reports `b`,
//! so its position is 11. This node keeps that pair for the peer. It therefore still recognises `b` if the peer returns
//! after `b` has left the recent roots.
//!
//! A root is a [`Sum`], whose `count` is the number of documents. Nothing here survives a restart.

use std::collections::{BTreeMap, VecDeque};

use crate::documents::Scope;
use crate::identity::NodeId;
use crate::replication::Sum;
use crate::time::Instant;

/// A peer may lag this many writes without causing a pull.
const ROOTS_KEPT: usize = 64;
/// The agreements that a scope remembers. The oldest is dropped first.
const AGREEMENTS_MAX: usize = 256;
/// After this many updates since its start, a node no longer guesses a position: the peer may have them all already.
const UPDATES_SINCE_START_MAX: u64 = 256;

#[derive(Debug, Default)]
pub(super) struct RootHistory(BTreeMap<Scope, Roots>);

/// The history of one scope.
#[derive(Debug, Default)]
struct Roots {
    /// The latest roots, oldest first.
    recent: VecDeque<RecentRoot>,
    /// The last agreement with each peer. It outlasts their session.
    agreements: BTreeMap<NodeId, Agreement>,
    /// The sequence number at the start of this run, if the scope had documents then.
    sequence_at_start: Option<u64>,
}

/// A root, with the time and the sequence number at which the scope reached it.
#[derive(Debug)]
struct RecentRoot {
    root: Sum,
    since: Instant,
    sequence: u64,
}

/// The latest local state that a peer is known to have had.
#[derive(Debug, Default)]
struct Agreement {
    /// The root of that state, with a time at which the scope still had it.
    root: Option<(Sum, Instant)>,
    sequence: u64,
}

impl RootHistory {
    /// Records the root with which this run begins.
    pub(super) fn start(&mut self, scope: &Scope, root: Sum, sequence: u64, now: Instant) {
        self.add(scope, root, sequence, now);
        self.0.entry(scope.clone()).or_default().sequence_at_start = (root.count > 0).then_some(sequence);
    }

    /// Records the current root, which includes the updates up to `sequence`.
    pub(super) fn add(&mut self, scope: &Scope, root: Sum, sequence: u64, now: Instant) {
        let Roots { recent, agreements, .. } = self.0.entry(scope.clone()).or_default();
        if recent.back().is_some_and(|last| last.root == root) {
            return;
        }
        recent.push_back(RecentRoot { root, since: now, sequence });

        // An agreement outlives its entry in `recent`, so it takes over the time until which the root was current.
        if recent.len() > ROOTS_KEPT
            && let Some(oldest) = recent.pop_front()
            && let Some(next) = recent.front()
        {
            for agreement in agreements.values_mut() {
                if let Some((root, until)) = &mut agreement.root
                    && *root == oldest.root
                {
                    *until = next.since;
                }
            }
        }
    }

    /// Forgets the roots after this node has dropped data: a peer with an earlier root may now hold more than it does.
    /// The positions stay, because they only speed up a repair.
    pub(super) fn clear(&mut self, scope: &Scope) {
        if let Some(Roots { recent, agreements, .. }) = self.0.get_mut(scope) {
            recent.clear();
            for agreement in agreements.values_mut() {
                agreement.root = None;
            }
        }
    }

    /// When the scope reached its current root.
    pub(super) fn changed_at(&self, scope: &Scope) -> Instant {
        self.0.get(scope).and_then(|roots| roots.recent.back()).map(|last| last.since).unwrap_or_default()
    }

    /// Picks the newer of two roots that one peer has reported, because a datagram can arrive out of order.
    ///
    /// Their order is known only if the local scope has had both. Otherwise this returns `root`.
    pub(super) fn later(&self, scope: &Scope, root: Sum, other: Option<Sum>, now: Instant) -> Sum {
        if let Some(other) = other
            && other != root
            && let Some(root_until) = self.held_until(scope, &root, now)
            && let Some(other_until) = self.held_until(scope, &other, now)
            && root_until < other_until
        {
            return other;
        }
        root
    }

    /// When the scope last had `root`, or `None` if this node does not remember it. Every scope has once been empty,
    /// so the empty root counts as held until the oldest recent one began.
    pub(super) fn held_until(&self, scope: &Scope, root: &Sum, now: Instant) -> Option<Instant> {
        let Roots { recent, agreements, .. } = self.0.get(scope)?;

        // Each root was current until the next one began.
        let mut until = now;
        for earlier in recent.iter().rev() {
            if earlier.root == *root {
                return Some(until);
            }
            until = earlier.since;
        }

        let agreed = agreements.values().filter_map(|agreement| agreement.root).filter(|(agreed, _)| agreed == root);
        let agreed_until = agreed.map(|(_, until)| until).max();
        let empty_until = (root.count == 0).then_some(until);
        agreed_until.or(empty_until)
    }

    /// Like [`RootHistory::held_until`] for a root that `peer` has reported. Remembers a recent one for that peer.
    pub(super) fn note_peer_root(&mut self, scope: &Scope, peer: NodeId, root: Sum, now: Instant) -> Option<Instant> {
        let until = self.held_until(scope, &root, now)?;
        let roots = self.0.get_mut(scope)?;

        if root.count == 0 {
            // The peer is empty, so it no longer has the state that was agreed.
            roots.agreements.remove(&peer);
        } else if let Some(recent) = roots.recent.iter().rev().find(|recent| recent.root == root) {
            let sequence = recent.sequence;
            *roots.agreement(peer) = Agreement { root: Some((root, until)), sequence };
        }
        Some(until)
    }

    /// The peer has the updates up to `sequence`.
    pub(super) fn note_position(&mut self, scope: &Scope, peer: NodeId, sequence: u64) {
        self.0.entry(scope.clone()).or_default().agreement(peer).sequence = sequence;
    }

    /// The sequence number up to which the peer has had all updates. A restore can have taken some from it since.
    ///
    /// Just after a restart, this guesses that the peer has all of the last run.
    pub(super) fn position(&self, scope: &Scope, peer: NodeId) -> Option<u64> {
        let Roots { recent, agreements, sequence_at_start } = self.0.get(scope)?;
        if let Some(agreement) = agreements.get(&peer) {
            return Some(agreement.sequence);
        }

        let start = (*sequence_at_start)?;
        let has_just_started = recent.back()?.sequence <= start + UPDATES_SINCE_START_MAX;
        has_just_started.then_some(start)
    }

    /// Whether the scope has changed since the peer's [position](RootHistory::position).
    pub(super) fn has_news_for(&self, scope: &Scope, peer: NodeId) -> bool {
        let latest = self.0.get(scope).and_then(|roots| roots.recent.back());
        self.position(scope, peer).zip(latest).is_some_and(|(position, latest)| position < latest.sequence)
    }
}

impl Roots {
    /// The agreement with `peer`, which is created if necessary.
    fn agreement(&mut self, peer: NodeId) -> &mut Agreement {
        if self.agreements.len() >= AGREEMENTS_MAX && !self.agreements.contains_key(&peer) {
            let oldest = self.agreements.iter().min_by_key(|(_, agreement)| agreement.sequence);
            if let Some((&oldest, _)) = oldest {
                self.agreements.remove(&oldest);
            }
        }
        self.agreements.entry(peer).or_default()
    }
}

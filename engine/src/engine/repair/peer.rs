//! What a node knows about the scopes of its connected peers, and when that calls for a pull.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::time::Duration;

use crate::config::ROOT_MISMATCHES;
use crate::documents::Scope;
use crate::identity::NodeId;
use crate::replication::Sum;
use crate::time::Instant;

/// A root unchanged this long goes to every peer.
pub(super) const ROOT_STABLE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, BTreeMap<Scope, PeerScope>>);

/// What this node has learnt about one scope of a peer during their current session.
#[derive(Debug)]
pub(super) struct PeerScope {
    /// The peer's latest root.
    pub(super) theirs: Option<Sum>,
    /// The last root that came on the stream, which keeps the order and reports every lasting change.
    pub(super) streamed: Option<Sum>,
    pub(super) reported_at: Instant,
    /// `theirs` is in the local root history.
    pub(super) is_behind: bool,
    /// The peer has been behind, or a complete comparison has ended.
    pub(super) is_fetched: bool,
    /// When the local scope last had a root that the peer has reported, other than the empty one.
    pub(super) agreed_at: Option<Instant>,
    /// The root with which the peer last answered a question, and when that question was sent.
    pub(super) answered: Option<(Sum, Instant)>,
    /// What the answers before that one have shown.
    pub(super) confirmed_at: Option<Instant>,
    /// The last root that a tick has sent to the peer. `None` until the first tick or pull.
    pub(super) announced: Option<Sum>,
    /// Since when the roots differ. The brief lag of pushes in flight does not count.
    pub(super) differs_since: Option<Instant>,
    /// The consecutive ticks at which `theirs` was unknown here.
    pub(super) mismatches: u32,
    /// Consecutive mismatches that start a pull.
    pub(super) threshold: u32,
    /// Consecutive pulls that hints have ended without equal sums.
    pub(super) shortcuts: u32,
    /// Since when a pull has waited for the [head](super::head) of this zone.
    pub(super) deferred_since: Option<Instant>,
}

impl Peers {
    pub(super) fn on_session_opened(&mut self, peer: NodeId) {
        self.0.insert(peer, BTreeMap::new());
    }

    pub(super) fn on_session_closed(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.0.contains_key(&peer)
    }

    pub(super) fn get(&self, peer: NodeId, scope: &Scope) -> Option<&PeerScope> {
        self.0.get(&peer)?.get(scope)
    }

    pub(super) fn get_mut(&mut self, peer: NodeId, scope: &Scope) -> Option<&mut PeerScope> {
        self.0.get_mut(&peer)?.get_mut(scope)
    }

    /// Adds the scope if the peer is connected.
    pub(super) fn entry(&mut self, peer: NodeId, scope: &Scope) -> Option<&mut PeerScope> {
        Some(self.0.get_mut(&peer)?.entry(scope.clone()).or_default())
    }

    pub(super) fn range(&self, peers: impl RangeBounds<NodeId>) -> impl Iterator<Item = (NodeId, &Scope, &PeerScope)> {
        self.0.range(peers).flat_map(|(peer, scopes)| scopes.iter().map(|(scope, state)| (*peer, scope, state)))
    }
}

impl Default for PeerScope {
    fn default() -> Self {
        Self {
            theirs: None,
            streamed: None,
            reported_at: Instant::default(),
            is_behind: false,
            is_fetched: false,
            agreed_at: None,
            answered: None,
            confirmed_at: None,
            announced: None,
            differs_since: None,
            // A new session pulls on its first mismatch.
            mismatches: ROOT_MISMATCHES,
            threshold: ROOT_MISMATCHES,
            shortcuts: 0,
            deferred_since: None,
        }
    }
}

impl PeerScope {
    /// Records a root of the peer. `held` is when the local scope last had this root.
    pub(super) fn on_report(&mut self, theirs: Sum, held: Option<Instant>, now: Instant) {
        self.theirs = Some(theirs);
        self.reported_at = now;

        self.differs_since = match held {
            // The peer has changes that this node lacks.
            None => self.differs_since.or(Some(now)),
            // The peer lags by more than pushes in flight explain.
            Some(held) if now.since(held) >= ROOT_STABLE_AFTER => Some(held),
            Some(_) => None,
        };

        if theirs.count > 0 {
            self.agreed_at = self.agreed_at.max(held);
        }
        self.set_behind(held.is_some());
    }

    /// Looks the peer's root up again, and counts a mismatch if it is still unknown. A report from before `since` does
    /// not count.
    pub(super) fn compare(&mut self, has_held: impl FnOnce(Sum) -> bool, since: Instant) {
        let Some(theirs) = self.theirs else { return };
        if self.is_behind {
            return;
        }

        if has_held(theirs) {
            self.differs_since = None;
            self.set_behind(true);
        } else if self.reported_at >= since {
            self.mismatches = self.mismatches.saturating_add(1);
        }
    }

    pub(super) fn may_have_more(&self) -> bool {
        self.theirs.is_some() && !self.is_behind
    }

    fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
        if is_behind {
            self.is_fetched = true;
            self.mismatches = 0;
            self.threshold = ROOT_MISMATCHES;
            self.shortcuts = 0;
            self.deferred_since = None;
        }
    }
}

//! What a node knows about one scope of a connected peer, and when that calls for a pull.

use std::time::Duration;

use crate::config::ROOT_MISMATCHES;
use crate::replication::Sum;
use crate::time::Instant;

/// A root unchanged this long goes to every peer.
pub(super) const ROOT_STABLE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct PeerScope {
    pub(super) theirs: Option<Sum>,
    /// The last root that came on the stream, which keeps the order and reports every lasting change.
    pub(super) streamed: Option<Sum>,
    pub(super) reported_at: Instant,
    /// `theirs` is in the local root history.
    pub(super) is_behind: bool,
    /// The peer has been behind, or a complete comparison has ended.
    pub(super) is_fetched: bool,
    pub(super) agreed_at: Option<Instant>,
    /// The root with which the peer last answered a question, and when that question was sent.
    pub(super) answered: Option<(Sum, Instant)>,
    /// What the answers before that one have shown.
    pub(super) confirmed_at: Option<Instant>,
    pub(super) announced: Option<Sum>,
    /// Ignores the brief lag of pushes in flight.
    pub(super) differs_since: Option<Instant>,
    pub(super) mismatches: u32,
    /// Consecutive mismatches that start a pull.
    pub(super) threshold: u32,
    /// Consecutive pulls that hints have ended without equal sums.
    pub(super) shortcuts: u32,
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
        }
    }
}

impl PeerScope {
    /// `held` is when the local scope last had this root.
    pub(super) fn on_report(&mut self, theirs: Sum, held: Option<Instant>, now: Instant) {
        (self.theirs, self.reported_at) = (Some(theirs), now);
        self.differs_since = held
            .map_or(self.differs_since.or(Some(now)), |held| (now.since(held) >= ROOT_STABLE_AFTER).then_some(held));
        self.agreed_at = self.agreed_at.max(held.filter(|_| theirs.count > 0));
        self.set_behind(held.is_some());
    }

    /// Reports older than `since` do not count as mismatches.
    pub(super) fn compare(&mut self, has_held: impl FnOnce(Sum) -> bool, since: Instant) {
        let Some(theirs) = self.theirs.filter(|_| !self.is_behind) else { return };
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
        self.is_fetched |= is_behind;
        if is_behind {
            (self.mismatches, self.threshold, self.shortcuts) = (0, ROOT_MISMATCHES, 0);
        }
    }
}

//! Decides which peers hear a new local root at each periodic comparison of roots.
//!
//! While a root keeps changing, each comparison tells only a few peers, and the peers take turns. Once the root
//! has stayed the same for [`ROOT_STABLE_AFTER`], all peers hear it.

use super::peer::{PeerScope, ROOT_STABLE_AFTER};
use super::roots::RootHistory;
use crate::config::ROOT_MISMATCHES;
use crate::documents::Document;
use crate::engine::context::Context;
use crate::identity::{NodeId, SessionId};
use crate::sometimes;
use crate::time::{Instant, schedule_by};
use crate::wire::{Frame, Root};

/// Peers per tick that receive a changing root, which avoids quadratic traffic.
const ANNOUNCE_FANOUT: usize = 3;
/// The same peers receive enough consecutive announcements to start a pull.
const ANNOUNCE_REPEATS: u32 = ROOT_MISMATCHES;

/// Remembers whose turn it is.
#[derive(Debug)]
pub(super) struct Announcer {
    /// Announcements start after this peer.
    cursor: NodeId,
    /// The ticks that have announced something since the cursor moved.
    repeats: u32,
}

/// The announcements of one tick.
pub(super) struct Announcements {
    /// How many more peers may be told a root that is still changing.
    fanout_left: usize,
    /// The last peer that has counted against the fanout.
    last_told: Option<NodeId>,
    deferred_until: Option<Instant>,
}

impl Announcer {
    pub(super) const fn new(node: NodeId) -> Self {
        Self { cursor: node, repeats: 0 }
    }

    /// Puts the peers whose turn it is first, so that they use up the fanout. `peers` must be sorted by id.
    pub(super) fn in_turn(&self, mut peers: Vec<(NodeId, SessionId)>) -> Vec<(NodeId, SessionId)> {
        let next = peers.partition_point(|(peer, _)| *peer <= self.cursor);
        peers.rotate_left(next);
        peers
    }

    /// Moves the cursor past the peers that were told, once they have had [`ANNOUNCE_REPEATS`] announcements.
    pub(super) fn end_tick(&mut self, sent: &Announcements) {
        sometimes!("root told to some", sent.deferred_until.is_some());
        let Some(last) = sent.last_told else { return };

        self.repeats += 1;
        if self.repeats >= ANNOUNCE_REPEATS {
            self.cursor = last;
            self.repeats = 0;
        }
    }
}

impl Announcements {
    pub(super) const fn new() -> Self {
        Self { fanout_left: ANNOUNCE_FANOUT, last_told: None, deferred_until: None }
    }

    /// Returns whether this tick tells the peer a local root, and if so records the root as announced.
    pub(super) fn take_if_due(
        &mut self,
        peer: &mut PeerScope,
        root: &Root,
        history: &RootHistory,
        now: Instant,
    ) -> bool {
        if peer.announced == Some(root.sum) {
            return false;
        }

        let changed_at = history.changed_at(&root.scope);
        let is_stable = now.since(changed_at) >= ROOT_STABLE_AFTER;
        let is_due = self.fanout_left > 0 || peer.announced.is_none() || is_stable;
        if is_due {
            peer.announced = Some(root.sum);
        } else {
            schedule_by(&mut self.deferred_until, changed_at + ROOT_STABLE_AFTER);
        }
        is_due
    }

    /// Sends a peer the roots that are due, if there are any.
    pub(super) fn send(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        session: SessionId,
        roots: Vec<Root>,
    ) {
        if roots.is_empty() {
            return;
        }

        if self.fanout_left > 0 {
            self.fanout_left -= 1;
            self.last_told = Some(peer);
        }
        cx.send(session, &Frame::Roots(roots));
    }

    /// When the first root that was delayed becomes stable, and so goes to all peers.
    pub(super) const fn deferred_until(&self) -> Option<Instant> {
        self.deferred_until
    }
}

//! Lets one server of a zone fetch from other zones, so that the others can fetch from that server.
//!
//! After a partition, all servers of a zone lack the same changes, and each would fetch them across the link. So a
//! server defers its pull, and lets the connected members of its zone with a lower id go first.
//!
//! For example, A, B and C share a zone, and A has the lowest id:
//!
//! 1. All three find that their roots differ from that of a peer in another zone.
//! 2. A pulls. B and C defer their pulls.
//! 3. If they ask A for changes meanwhile, it answers `Busy`, which means that it is still fetching.
//! 4. A sends them its new roots with [`tell_zone`], and they pull from A.
//!
//! A may be unable to fetch. So B and C wait for [`DEFERRED_FOR`], and longer only while A is busy and its root keeps
//! changing.

use std::time::Duration;

use super::peer::PeerScope;
use super::sources::is_far;
use crate::documents::Document;
use crate::engine::context::Context;
use crate::identity::{NodeId, SessionId};
use crate::replication::Sum;
use crate::time::Instant;
use crate::wire::Frame;

/// How long a pull waits without a sign of progress from a member that goes first.
const DEFERRED_FOR: Duration = Duration::from_secs(5);

/// The latest sign that a member that goes first is fetching successfully.
#[derive(Debug, Default)]
pub(super) struct Deferral(Option<BusyRoot>);

/// The root of a busy member that goes first.
#[derive(Clone, Copy, Debug)]
struct BusyRoot {
    root: Sum,
    first_seen: Instant,
}

impl Deferral {
    /// Call when a member that goes first and has this root answers `Busy`. Only a new root counts as progress.
    pub(super) fn on_busy(&mut self, root: Sum, now: Instant) {
        if self.0.is_none_or(|latest| latest.root != root) {
            self.0 = Some(BusyRoot { root, first_seen: now });
        }
    }

    pub(super) fn is_fetching(&self, now: Instant) -> bool {
        self.0.is_some_and(|latest| now.since(latest.first_seen) < DEFERRED_FOR)
    }

    /// Whether a pull from `peer` that is due must wait. The first call that says so starts the wait.
    pub(super) fn defers(
        &self,
        cx: &Context<'_, impl Document>,
        peer: NodeId,
        state: &mut PeerScope,
        now: Instant,
    ) -> bool {
        if !is_far(cx, peer) || !cx.sessions.peers().any(|(other, _)| goes_first(cx, other)) {
            return false;
        }

        let deferred_since = *state.deferred_since.get_or_insert(now);
        now.since(deferred_since) < DEFERRED_FOR || self.is_fetching(now)
    }
}

pub(super) fn goes_first(cx: &Context<'_, impl Document>, peer: NodeId) -> bool {
    peer < cx.node && cx.sessions.of(peer).is_some_and(|session| takes_part(cx, peer, session))
}

/// Sends the roots to the peers that may have deferred their pulls to this node.
pub(super) fn tell_zone(cx: &mut Context<'_, impl Document>) {
    let may_wait = |(peer, session): &(NodeId, SessionId)| *peer > cx.node && takes_part(cx, *peer, *session);
    for (peer, session) in cx.sessions.peers().filter(may_wait).collect::<Vec<_>>() {
        if !cx.is_congested(session) {
            cx.send(session, &Frame::Roots(cx.roots_for(peer)));
        }
    }
}

/// Whether the peer is in this zone and follows these rules. `Busy` is a hint, and a release without hints neither
/// sends it nor defers.
fn takes_part(cx: &Context<'_, impl Document>, peer: NodeId, session: SessionId) -> bool {
    !is_far(cx, peer) && cx.sessions.abilities(session).takes_hints
}

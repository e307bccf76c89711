//! Lets one server of a zone fetch from other zones, so that the others can fetch from that server.
//!
//! After a partition, all servers of a zone lack the same changes, and each would fetch them across the link. So a
//! server lets its *zone heads* go first: the connected members of its zone with a lower id. The term has nothing to do
//! with the heads of a document.
//!
//! For example, A, B and C share a zone, and A has the lowest id:
//!
//! 1. All three find that their roots differ from that of a *far* peer, one in another zone.
//! 2. A has no zone head, and pulls. B and C defer their pulls.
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

/// How long a pull waits without a sign of progress from a zone head.
const DEFERRED_FOR: Duration = Duration::from_secs(5);

/// The latest sign that a zone head is fetching successfully.
#[derive(Debug, Default)]
pub(super) struct HeadProgress(Option<BusyRoot>);

/// The root of a busy zone head.
#[derive(Clone, Copy, Debug)]
struct BusyRoot {
    root: Sum,
    first_seen: Instant,
}

impl HeadProgress {
    /// Call when a zone head with this root answers `Busy`. Only a new root counts as progress.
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
        if !is_far(cx, peer) || !cx.sessions.peers().any(|(other, _)| is_zone_head(cx, other)) {
            return false;
        }

        let deferred_since = *state.deferred_since.get_or_insert(now);
        now.since(deferred_since) < DEFERRED_FOR || self.is_fetching(now)
    }
}

pub(super) fn is_zone_head(cx: &Context<'_, impl Document>, peer: NodeId) -> bool {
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

/// Whether the peer is in this zone and follows these rules. `Busy` is one of the repair messages called *hints*, and
/// a release without those neither sends it nor defers.
fn takes_part(cx: &Context<'_, impl Document>, peer: NodeId, session: SessionId) -> bool {
    !is_far(cx, peer) && cx.sessions.abilities(session).takes_hints
}

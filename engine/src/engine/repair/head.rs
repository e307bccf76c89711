//! Lets one server of a zone fetch from other zones, so that the others can fetch from that server.
//!
//! After a partition, all servers of a zone lack the same changes, and each would fetch them across the link. So a server
//! *defers* a pull from another zone while it is connected to a *head*: a member of its zone with a lower id. The head
//! tells its zone as soon as it has fetched something.
//!
//! A head may be unable to fetch. So a pull is deferred for [`DEFERRED_FOR`], and longer only while a head says that it is
//! busy and its root keeps changing.

use std::time::Duration;

use super::peer::PeerScope;
use super::sources::is_far;
use crate::documents::Document;
use crate::engine::context::Context;
use crate::identity::{NodeId, SessionId};
use crate::replication::Sum;
use crate::time::Instant;
use crate::wire::Frame;

const DEFERRED_FOR: Duration = Duration::from_secs(5);

/// When a head last was busy with a new root, and that root.
#[derive(Debug, Default)]
pub(super) struct HeadProgress(Option<(Instant, Sum)>);

impl HeadProgress {
    pub(super) fn on_busy(&mut self, root: Sum, now: Instant) {
        if self.0.is_none_or(|(_, known)| known != root) {
            self.0 = Some((now, root));
        }
    }

    pub(super) fn is_fetching(&self, now: Instant) -> bool {
        self.0.is_some_and(|(at, _)| now.since(at) < DEFERRED_FOR)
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

/// Whether the peer is in this zone and knows about heads. Earlier releases neither defer nor say that they are busy.
fn takes_part(cx: &Context<'_, impl Document>, peer: NodeId, session: SessionId) -> bool {
    !is_far(cx, peer) && cx.sessions.takes_hints(session)
}

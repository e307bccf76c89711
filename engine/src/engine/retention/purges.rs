//! Spreads the knowledge of what was purged, so that a purged document does not return.
//!
//! A node remembers the actors of a purged document's changes. Peers learn of these purged actors in two ways:
//!
//! - A node announces its purges, and each receiver passes on those that are new to it.
//! - Every report of stability rounds carries a digest of the sender's purged actors. A receiver with a different
//!   digest asks for those that it lacks, page by page. This makes up for lost announcements.
//!
//! [`compare_purged`] begins that comparison, and the last [`Purges::handle_page`] ends it. Meanwhile, the replica
//! refuses the peer's new documents if their names exist here: the peer may have purged such a document and created it
//! again, and the two must not merge.

use std::collections::BTreeMap;

use super::send::{PeerSession, send_history};
use crate::documents::{Document, Scope};
use crate::engine::context::Context;
use crate::identity::NodeId;
use crate::replication::{ActorRange, DocKey, RANGES_MAX};
use crate::wire::history::HistoryMessage;

#[derive(Debug, Default)]
pub(super) struct Purges {
    /// The purges to announce, by recipient and scope. A key without a peer addresses all peers.
    announcements: BTreeMap<(Option<NodeId>, Scope), Announcement>,
}

/// Purged actors and documents that peers have yet to hear of.
#[derive(Debug, Default)]
struct Announcement {
    /// The purged actors.
    ranges: Vec<ActorRange>,
    /// The documents that the receiver should check for those actors.
    documents: Vec<DocKey>,
}

impl Purges {
    /// Queues purges for one peer, or for all peers if `to` is `None`.
    pub(super) fn announce(
        &mut self,
        to: Option<NodeId>,
        scope: Scope,
        ranges: Vec<ActorRange>,
        documents: Vec<DocKey>,
    ) {
        let queued = self.announcements.entry((to, scope)).or_default();
        queued.ranges.extend(ranges);
        queued.documents.extend(documents);
    }

    /// Sends the queued purges, in messages of a bounded size.
    pub(super) fn send_announcements(&mut self, cx: &mut Context<'_, impl Document>) {
        while let Some(((to, scope), Announcement { mut ranges, mut documents })) = self.announcements.pop_first() {
            let mut peers = cx.holders(&scope);
            peers.retain(|(peer, _)| to.is_none_or(|to| to == *peer));
            while !ranges.is_empty() || !documents.is_empty() {
                let ranges = ranges.split_off(ranges.len().saturating_sub(RANGES_MAX));
                let documents = documents.split_off(documents.len().saturating_sub(RANGES_MAX));
                send_history(cx, &peers, &scope, &HistoryMessage::Purged { ranges, documents });
            }
        }
    }

    /// Learns of a peer's purges, and passes on those that are new here.
    pub(super) fn handle_purged(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: Scope,
        ranges: &[ActorRange],
        documents: Vec<DocKey>,
    ) {
        let new_ranges = cx.replica.learn_purged(&scope, ranges, &documents);
        if !new_ranges.is_empty() {
            // In a full mesh, the node that purged has named the documents to every peer itself.
            let documents = if cx.membership.is_full_mesh() { Vec::new() } else { documents };
            self.announce(None, scope, new_ranges, documents);
        }
    }

    /// Learns one page of a peer's purged actors, and asks for the `next` page if there is one.
    pub(super) fn handle_page(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        from: PeerSession,
        scope: &Scope,
        ranges: &[ActorRange],
        next: Option<u128>,
    ) {
        let (peer, _) = from;
        self.handle_purged(cx, scope.clone(), ranges, Vec::new());

        // Each page ends the comparison, and the request for the next one resumes it.
        let was_comparing = cx.replica.end_comparing_purged(scope, peer);
        if was_comparing && next.is_some() {
            request_page(cx, from, scope, next);
        }
    }
}

/// Asks for the peer's purged actors if its digest differs from the local one. Zero means that it has none.
pub(super) fn compare_purged(cx: &mut Context<'_, impl Document>, from: PeerSession, scope: &Scope, digest: u64) {
    let (peer, _) = from;
    let may_lack_some =
        digest != 0 && cx.replica.scope_state(scope).is_some_and(|state| state.purged().digest() != digest);
    if may_lack_some {
        request_page(cx, from, scope, None);
    } else {
        cx.replica.end_comparing_purged(scope, peer);
    }
}

/// Asks for the peer's purged actors beyond the cursor `after`. The request carries digests of the local ones.
fn request_page(cx: &mut Context<'_, impl Document>, from: PeerSession, scope: &Scope, after: Option<u128>) {
    let is_connected = |peer| cx.sessions.of(peer).is_some();
    let Some(sums) = cx.replica.begin_comparing_purged(scope, from.0, is_connected) else { return };
    send_history(cx, &[from], scope, &HistoryMessage::WantPurged { sums, after });
}

//! Decides between two different base snapshots of a document.
//!
//! If a peer's change does not follow the local base snapshot, the node sends that peer the rank of that snapshot. The
//! base snapshot with the higher rank wins.

use super::send::send_history;
use crate::documents::{Document, DocumentId};
use crate::engine::context::Context;
use crate::engine::repair::{self, Repair};
use crate::identity::NodeId;
use crate::replication::Rank;
use crate::time::Instant;
use crate::wire::history::HistoryMessage;

/// Two nodes have different base snapshots of a document. The one with the lower rank fetches the other's.
pub(super) fn handle_rank(
    cx: &mut Context<'_, impl Document>,
    repair: &mut Repair,
    peer: NodeId,
    document: DocumentId,
    theirs: Rank,
    now: Instant,
) {
    let ours = cx.replica.rank(&document);
    if ours < theirs {
        cx.replica.note_outranked(&document);
        repair.handle(cx, repair::InEvent::Fetch { document, from: peer }, now);
    } else if ours > theirs {
        send_rank(cx, document, peer);
    }
}

pub(super) fn send_rank(cx: &mut Context<'_, impl Document>, document: DocumentId, peer: NodeId) {
    let Some(session) = cx.sessions.of(peer) else { return };
    let scope = document.scope().clone();
    let rank = cx.replica.rank(&document);
    send_history(cx, &[(peer, session)], &scope, &HistoryMessage::Diverged { document, rank });
}

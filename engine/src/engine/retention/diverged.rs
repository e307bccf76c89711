//! Decides between two different base snapshots of a document.
//!
//! When the replica has refused a peer's change as late, this module sends that peer the [`Rank`] of the local base
//! snapshot. A node that receives a higher rank than its own fetches the document, with the other base snapshot. A node
//! that receives a lower one replies with its own rank.
//!
//! `replication::recovery::late` then takes the fetched base snapshot in.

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

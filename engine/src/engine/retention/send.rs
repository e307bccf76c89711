//! Sends the messages of retention to peers.

use crate::documents::{Document, Scope};
use crate::engine::context::Context;
use crate::identity::{NodeId, SessionId};
use crate::wire::history::HistoryMessage;

/// A peer, and the session on which to reach it.
pub(super) type PeerSession = (NodeId, SessionId);

/// Sends the message to each of `peers` whose session is not congested.
pub(super) fn send_history(
    cx: &mut Context<'_, impl Document>,
    peers: &[PeerSession],
    scope: &Scope,
    message: &HistoryMessage,
) {
    let bytes = message.encode(scope);
    for (_, session) in peers {
        if cx.is_congested(*session) {
            cx.stats.dropped("history message without room");
        } else {
            cx.send_encoded(*session, HistoryMessage::NAME, bytes.clone());
        }
    }
}

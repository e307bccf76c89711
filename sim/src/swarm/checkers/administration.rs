//! The excuses that the checkers of accounts and of spaces share.
//!
//! An edit is *late* if it builds on history that the cluster has trimmed. Its server first takes the cluster's state,
//! and then replays the edit or *lists* it as unplaced.

use super::{Excuse, LISTED, LOST_DISK};
use crate::swarm::history::History;
use crate::swarm::history::administration::Call;
use crate::swarm::scenario::Swarm;

/// Why the final state may lack the effect of a request.
pub(super) fn may_be_undone(swarm: &Swarm, history: &History, call: &Call) -> Excuse {
    if has_server_lost(history, call) { Some(LOST_DISK) } else { may_be_listed(swarm, history, call) }
}

/// Whether a fault can have taken the request's write from its own server.
fn has_server_lost(history: &History, call: &Call) -> bool {
    match call.answered {
        Some((at, _)) => history.losses.iter().any(|loss| loss.overlaps(call.step.node, call.sent, at)),
        None => history.has_lost_disk_since(call.step.node, call.sent),
    }
}

/// An excuse if a server lists an edit of the request's user, token or space.
pub(super) fn may_be_listed(swarm: &Swarm, history: &History, call: &Call) -> Excuse {
    if !swarm.trims() {
        return None;
    }

    let mut listed = history.administration.end.iter().flat_map(|end| &end.listed);
    let is_listed = !call.id.is_empty() && listed.any(|document| document.contains(call.id.as_str()));
    is_listed.then_some(LISTED)
}

/// Whether a server can have lost records that existed when the request was sent, and on which it relies.
pub(super) fn may_have_lost_earlier_records(swarm: &Swarm, history: &History, call: &Call) -> bool {
    history.losses.iter().any(|loss| !swarm.is_leaf(loss.node) && loss.since <= call.sent)
}

//! The excuses that the checkers of accounts and of spaces share.
//!
//! An edit is *late* if it builds on history that the cluster has trimmed. Its server first takes the cluster's state,
//! and then replays the edit or *lists* it as unplaced. So a late edit vanishes for a moment, or for good.

use knot_engine::Instant;

use super::{Excuse, LATE, LISTED, LOST_DISK};
use crate::scenario::FaultKind;
use crate::swarm::history::History;
use crate::swarm::history::administration::Call;
use crate::swarm::scenario::{Swarm, Verb};

/// Why the final state may lack the effect of a request.
pub(super) fn may_be_undone(swarm: &Swarm, history: &History, call: &Call) -> Excuse {
    if has_server_lost(history, call) { Some(LOST_DISK) } else { may_be_listed(swarm, history, call) }
}

/// Whether a fault can have taken the request's write from its own server.
pub(super) fn has_server_lost(history: &History, call: &Call) -> bool {
    match call.answered {
        Some((at, _)) => history.losses.iter().any(|loss| loss.overlaps(call.step.node, call.sent, at)),
        None => history.has_lost_disk_since(call.step.node, call.sent),
    }
}

/// An excuse if a server lists an edit of the request's user, token or space, or can have lost such an entry since.
pub(super) fn may_be_listed(swarm: &Swarm, history: &History, call: &Call) -> Excuse {
    if !swarm.trims() {
        return None;
    }

    let mut listed = history.administration.end.iter().flat_map(|end| &end.listed);
    if !call.id.is_empty() && listed.any(|document| document.contains(call.id.as_str())) {
        return Some(LISTED);
    }
    has_any_server_lost_disk(swarm, history, call.sent).then_some(LOST_DISK)
}

pub(super) fn has_any_server_lost_disk(swarm: &Swarm, history: &History, since: Instant) -> bool {
    swarm.servers().any(|node| history.has_lost_disk_since(node, since))
}

/// An excuse if the cluster can have trimmed without waiting for one of its servers.
pub(super) fn may_be_late(swarm: &Swarm, history: &History) -> Excuse {
    let has_outsider = history.force_leaves > 0
        || swarm.settings.retires
        || swarm.has_step(|verb| verb == Verb::ForceLeave)
        || swarm.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Evict { .. }))
        || has_any_server_lost_disk(swarm, history, Instant::ZERO);
    (swarm.trims() && has_outsider).then_some(LATE)
}

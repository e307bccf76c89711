//! A server retires a member by itself only after one outage of `retire_after`, only in its own zone, and only while it
//! sees a majority.

use std::time::Duration;

use super::{Promise, Verdicts, at_ms, has_operator_removed};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::History;
use crate::swarm::history::members::MemberChange;
use crate::swarm::scenario::{RETIRE_AFTER_S, Swarm};

/// The log has the times of ticks.
const MARGIN: Duration = Duration::from_millis(50);
/// A server that crashes sooner after a member's return may count the member's previous outage too.
const STORED_WITHIN: Duration = Duration::from_secs(1);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    // The log does not tell the operator's removals from those of a server, nor a member from its replacement.
    if has_operator_removed(swarm, history) || swarm.has_clone() {
        return;
    }

    let removals = || history.member_changes.iter().filter(|change| change.is_force_left);
    for member in swarm.servers() {
        // Later removals can be old news from another server.
        if let Some(removal) = removals().find(|removal| removal.member == member) {
            check_outage(swarm, history, removal, verdicts);
        }
    }
    // Each removal lowers the number of members that the next one needs.
    if let Some(first) = removals().next() {
        check_majority(swarm, history, first, verdicts);
    }
}

fn check_outage(swarm: &Swarm, history: &History, removal: &MemberChange, verdicts: &mut Verdicts) {
    let MemberChange { at, observer, member, .. } = *removal;
    let may_be_forgotten = |change: &MemberChange| {
        swarm.scenario.faults.iter().any(|fault| {
            matches!(fault.kind, FaultKind::Crash { node, .. } if node == observer)
                && (change.at..change.at + STORED_WITHIN).contains(&at_ms(fault.at_ms))
        })
    };
    let is_remembered = |change: &&MemberChange| change.at < at && !(change.is_live && may_be_forgotten(change));
    let earlier = history.views_of(observer, member).filter(is_remembered);
    let down_since = earlier.rev().take_while(|change| !change.is_live).last().map_or(at, |change| change.at);

    let holds = swarm.settings.retires && Duration::from_secs(RETIRE_AFTER_S) <= at.since(down_since) + MARGIN;
    let what = format!("it has retired n{member}, which it has missed only since {down_since}");
    verdicts.judge(Promise::Retirement, holds, None, at, observer, &what);
}

fn check_majority(swarm: &Swarm, history: &History, removal: &MemberChange, verdicts: &mut Verdicts) {
    let MemberChange { at, observer, member, .. } = *removal;
    let live = swarm.servers().filter(|server| may_be_live(history, removal, *server)).count();
    let members = swarm.servers().filter(|server| must_be_counted(swarm, history, removal, *server)).count();
    let has_majority = 2 * live > members;

    let nodes = &swarm.scenario.nodes;
    let holds = has_majority && nodes[observer].zone == nodes[member].zone;
    let what = format!("it has retired n{member} without a majority, or from another zone");
    verdicts.judge(Promise::Retirement, holds, None, at, observer, &what);
}

/// Whether the observer can have taken `server` for live at the time of the removal.
fn may_be_live(history: &History, removal: &MemberChange, server: usize) -> bool {
    let last_view = history.views_of(removal.observer, server).rfind(|change| change.at + MARGIN < removal.at);
    last_view.is_none_or(|change| change.is_live)
}

/// Whether the observer must have counted `server` among the members at the time of the removal.
fn must_be_counted(swarm: &Swarm, history: &History, removal: &MemberChange, server: usize) -> bool {
    if swarm.starts_late(server) {
        return false;
    }
    if server == removal.member || may_be_live(history, removal, server) {
        return true;
    }

    // A member that has said goodbye may be retired already, and the log does not show that.
    let is_stop = |fault: &Fault| matches!(fault.kind, FaultKind::Stop { node, .. } if node == server);
    !swarm.scenario.faults.iter().any(|fault| is_stop(fault) && at_ms(fault.at_ms) < removal.at)
}

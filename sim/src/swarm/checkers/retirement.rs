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
    let may_be_live = |server: &usize| {
        history.views_of(observer, *server).rfind(|change| change.at + MARGIN < at).is_none_or(|change| change.is_live)
    };
    // The log does not show the retirement of a member that has said goodbye.
    let may_be_retired = |server: usize| {
        let is_stop = |fault: &Fault| matches!(fault.kind, FaultKind::Stop { node, .. } if node == server);
        let has_stopped = swarm.scenario.faults.iter().any(|fault| is_stop(fault) && at_ms(fault.at_ms) < at);
        server != member && has_stopped && !may_be_live(&server)
    };
    let members = swarm.servers().filter(|server| !swarm.starts_late(*server) && !may_be_retired(*server)).count();
    let has_majority = 2 * swarm.servers().filter(may_be_live).count() > members;

    let nodes = &swarm.scenario.nodes;
    let holds = has_majority && nodes[observer].zone == nodes[member].zone;
    let what = format!("it has retired n{member} without a majority, or from another zone");
    verdicts.judge(Promise::Retirement, holds, None, at, observer, &what);
}

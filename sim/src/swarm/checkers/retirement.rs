//! Servers retire a member by themselves only after one outage of `retire_after`.

use std::time::Duration;

use super::{Promise, Verdicts};
use crate::swarm::history::History;
use crate::swarm::history::members::MemberChange;
use crate::swarm::scenario::{RETIRE_AFTER_S, Swarm, Verb};

/// The log has the times of ticks.
const MARGIN: Duration = Duration::from_millis(50);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    // The log does not tell the operator's removals from those of a server, nor a member from its replacement.
    let has_operator =
        history.force_leaves > 0 || swarm.has_step(|verb| verb == Verb::ForceLeave) || !history.losses.is_empty();
    if has_operator || swarm.has_clone() {
        return;
    }

    for member in swarm.servers() {
        let mut changes = history.member_changes.iter().filter(|change| change.member == member);
        // Later removals can be old news from another server.
        if let Some(removal) = changes.find(|change| change.is_force_left) {
            check_removal(swarm, history, removal, verdicts);
        }
    }
}

fn check_removal(swarm: &Swarm, history: &History, removal: &MemberChange, verdicts: &mut Verdicts) {
    let MemberChange { at, observer, member, .. } = *removal;
    let earlier = history
        .member_changes
        .iter()
        .filter(|change| (change.observer, change.member) == (observer, member) && change.at < at);
    let down_since = earlier.rev().take_while(|change| !change.is_live).last().map_or(at, |change| change.at);

    let holds = swarm.settings.retires && Duration::from_secs(RETIRE_AFTER_S) <= at.since(down_since) + MARGIN;
    let what = format!("it has retired n{member}, which it has missed only since {down_since}");
    verdicts.judge(Promise::Retirement, holds, None, at, observer, &what);
}

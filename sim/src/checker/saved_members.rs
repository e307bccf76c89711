//! The member table is persisted.

use knot_engine::membership::{Member, Status};

use super::{Context, Invariant};

/// Compares `members` with an engine restarted from the disk. Flagged members never answered this process, so the
/// disk may keep their earlier status.
pub(crate) fn check_saved_members(
    cx: &mut Context<'_>,
    node: usize,
    members: &[(Member, bool)],
    recalled: impl Fn(&Member) -> Option<Member>,
) {
    for (member, given_up) in members {
        let recalled = recalled(member);
        if recalled.as_ref().is_none_or(|recalled| !is_recalled(member, recalled, *given_up)) {
            cx.report(Invariant::MembersRemembered, node, || {
                format!("it knows {member:?}, and its disk says {recalled:?}")
            });
            return;
        }
    }
}

/// A restored member is at best suspect until it answers.
fn is_recalled(member: &Member, recalled: &Member, given_up: bool) -> bool {
    let status = member.status.max(Status::Suspect);
    let as_known = recalled.status == status || given_up && recalled.status == Status::Suspect;
    as_known && recalled.record == member.record && recalled.durable == member.durable
}

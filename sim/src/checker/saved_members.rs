//! The member table is persisted.

use knot_engine::membership::{Member, Status};

use super::{Context, Invariant};

/// An entry of a running server's member table.
#[derive(Debug)]
pub(crate) struct KnownMember {
    pub(crate) member: Member,
    /// The member is failed only because it never answered this process. The disk may keep its earlier status.
    pub(crate) never_answered: bool,
}

/// Compares `members` with an engine restarted from the disk, in which `restored` looks a member up.
pub(crate) fn check_saved_members(
    cx: &mut Context<'_>,
    node: usize,
    members: &[KnownMember],
    restored: impl Fn(&Member) -> Option<Member>,
) {
    for KnownMember { member, never_answered } in members {
        let restored = restored(member);
        if restored.as_ref().is_none_or(|restored| !is_restored_correctly(member, restored, *never_answered)) {
            cx.report(Invariant::MembersRemembered, node, || {
                format!("it knows {member:?}, and its disk says {restored:?}")
            });
            return;
        }
    }
}

/// A restored member is at best suspect until it answers.
fn is_restored_correctly(member: &Member, restored: &Member, never_answered: bool) -> bool {
    let status = member.status.max(Status::Suspect);
    let has_expected_status = restored.status == status || never_answered && restored.status == Status::Suspect;
    has_expected_status && restored.record == member.record && restored.durable == member.durable
}

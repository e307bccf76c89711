//! Users keep their names and fields, and no two have one name. Deleted users and revoked tokens never return. No
//! server demotes the last administrator that it knows.

use std::collections::BTreeSet;

use knot_engine::Instant;

use super::administration::{may_be_undone, may_have_lost_earlier_records};
use super::{Excuse, LOST_DISK, Promise, Verdicts};
use crate::swarm::history::History;
use crate::swarm::history::administration::{
    AccountsView, Call, USER_FIELDS, agreed, is_administrator, requested_name,
};
use crate::swarm::scenario::{Swarm, Verb};

const UNKNOWN: &str = "a request had no result";

/// Compares the accounts on which all servers agree with the requests.
struct AccountsAudit<'a> {
    swarm: &'a Swarm,
    history: &'a History,
    view: &'a AccountsView,
    ended: Instant,
}

pub(super) fn check(swarm: &Swarm, history: &History, ended: Instant, verdicts: &mut Verdicts) {
    for usage in history.administration.calls_to(Verb::UseToken).filter(|call| call.answered.is_some()) {
        check_use(swarm, history, usage, verdicts);
    }

    let Some(end) = &history.administration.end else { return };
    let Some(&node) = end.accounts.keys().next() else { return };
    match agreed(&end.accounts) {
        Ok(view) => {
            let what = format!("two users have one name: {:?}", view.users);
            verdicts.judge(Promise::Accounts, view.has_unique_names(), None, ended, node, &what);
            AccountsAudit { swarm, history, view, ended }.check(verdicts);
        }
        Err(why) => verdicts.breach(Promise::Accounts, ended, node, &format!("the servers do not agree: {why}")),
    }
}

/// A server refuses a token that it has revoked itself.
fn check_use(swarm: &Swarm, history: &History, usage: &Call, verdicts: &mut Verdicts) {
    let node = usage.step.node;
    let mut revocations = history.administration.calls_about(Verb::RevokeToken, &usage.id);
    revocations.retain(|call| call.step.node == node && call.accepted_at().is_some_and(|at| at <= usage.sent));
    let Some(revocation) = revocations.last() else { return };

    // While a machine runs on a copy of another's disk, it does not see its own earlier writes.
    let may_run_on_copy = swarm.has_clone() && history.has_lost_disk_since(node, revocation.sent);
    let excuse = if may_run_on_copy { Some(LOST_DISK) } else { may_be_undone(swarm, history, revocation) };
    let what = format!("it accepts the token {} after revoking it", usage.id);
    verdicts.judge(Promise::Accounts, !usage.is_accepted(), excuse, usage.sent, node, &what);
}

impl AccountsAudit<'_> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest leave nothing that must last")]
    fn check(&self, verdicts: &mut Verdicts) {
        for call in self.history.administration.calls.iter().filter(|call| call.is_accepted()) {
            match call.step.action {
                Verb::CreateAdmin | Verb::CreateUser => self.check_created(call, verdicts),
                Verb::ChangeUser => self.check_changed(call, verdicts),
                Verb::DeleteUser => self.check_kept(call, self.view.user(&call.id).is_none(), verdicts),
                Verb::RevokeToken => self.check_kept(call, !self.view.accepted_tokens.contains(&call.id), verdicts),
                _ => {}
            }
        }
        self.check_last_administrator(verdicts);
    }

    /// Unless it was deleted, the user exists under its name, and its fields have only values that clients have sent.
    fn check_created(&self, creation: &Call, verdicts: &mut Verdicts) {
        let administration = &self.history.administration;
        let deletions = administration.calls_about(Verb::DeleteUser, &creation.id);
        if deletions.iter().any(|call| call.is_accepted()) {
            return;
        }

        let user = self.view.user(&creation.id).filter(|user| requested_name(user) == creation.step.key);
        let may_be_deleted = deletions.iter().any(|call| call.answered.is_none());
        let excuse = if may_be_deleted { Some(UNKNOWN) } else { may_be_undone(self.swarm, self.history, creation) };
        self.judge(creation, user.is_some(), excuse, "is undone: the user is missing or has another name", verdicts);
        let Some(user) = user else { return };

        let changes = administration.calls_about(Verb::ChangeUser, &creation.id);
        for field in USER_FIELDS {
            let mut sent = changes.iter().filter_map(|call| call.request[field].as_str()).peekable();
            let value = user[field].as_str().unwrap_or_default();
            if sent.peek().is_some() && !value.is_empty() {
                let what = format!("ends with the {field} {value:?}, which was never written");
                self.judge(creation, sent.any(|sent| sent == value), None, &what, verdicts);
            }
        }
        self.check_name_kept(creation, verdicts);
    }

    /// One of the users that have asked for a name has it without a suffix.
    fn check_name_kept(&self, creation: &Call, verdicts: &mut Verdicts) {
        let administration = &self.history.administration;
        let name = creation.step.key.as_str();
        let holds = self.view.users.iter().any(|user| user["username"] == name);

        // The winner of a name can go after the loser was renamed.
        let excuse = if administration.calls_to(Verb::DeleteUser).any(|call| call.step.key == name) {
            Some("the name's owner may be deleted")
        } else {
            let rivals = administration.calls_to(creation.step.action).filter(|call| call.step.key == name);
            let mut applied = rivals.filter(|call| call.is_accepted() || call.answered.is_none());
            applied.find_map(|call| may_be_undone(self.swarm, self.history, call))
        };
        self.judge(creation, holds, excuse, "has lost its name, which no other user has", verdicts);
    }

    /// A field that was set is not empty. Any other change may have overwritten it.
    fn check_changed(&self, change: &Call, verdicts: &mut Verdicts) {
        let Some(user) = self.view.user(&change.id) else { return };
        for field in USER_FIELDS.into_iter().filter(|field| change.request[*field].is_string()) {
            self.check_kept(change, user[field].as_str().is_some_and(|value| !value.is_empty()), verdicts);
        }
    }

    /// Two partitioned servers may each demote one administrator. A single server must keep the last.
    fn check_last_administrator(&self, verdicts: &mut Verdicts) {
        let administration = &self.history.administration;
        let admins = administration.calls_to(Verb::CreateAdmin);
        let demotions: Vec<&Call> =
            admins.filter_map(|admin| administration.first_accepted(Verb::Demote, &admin.id)).collect();
        let Some(demotion) = demotions.last() else { return };

        let servers: BTreeSet<usize> = demotions.iter().map(|call| call.step.node).collect();
        let excuse = if servers.len() > 1 {
            Some("several servers have demoted administrators")
        } else if administration.calls_to(Verb::Demote).any(|call| call.answered.is_none()) {
            Some(UNKNOWN)
        } else if may_have_lost_earlier_records(self.swarm, self.history, demotion) {
            Some(LOST_DISK)
        } else {
            None
        };
        let holds = self.view.users.iter().any(is_administrator);
        self.judge(demotion, holds, excuse, "leaves no administrator, although no other server demoted one", verdicts);
    }

    fn check_kept(&self, call: &Call, is_kept: bool, verdicts: &mut Verdicts) {
        self.judge(call, is_kept, may_be_undone(self.swarm, self.history, call), "is undone", verdicts);
    }

    fn judge(&self, call: &Call, holds: bool, excuse: Excuse, what: &str, verdicts: &mut Verdicts) {
        verdicts.judge(
            Promise::Accounts,
            holds,
            excuse,
            self.ended,
            call.step.node,
            &format!("{} {what}", call.name()),
        );
    }
}

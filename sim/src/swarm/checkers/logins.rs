//! The laws of `docs/operate/second-factor.md` and `docs/operate/sign-on.md`: no user gets a session or a role that
//! nothing has granted.
//!
//! Each server decides by what it knows. A *witness* is an earlier response of the same server which proves that it knew
//! of a factor, a spent code or a block. A refusal breaks no law, so throttling and wrong clocks need no excuse.

use std::collections::BTreeSet;

use super::{LISTED, LOST_DISK, Promise, Verdicts};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::logins::{Attempt, FACTOR_KEY, RECOVERY_CODES, account, claims};
use crate::swarm::history::{End, History};
use crate::swarm::scenario::{FACTORS, STRICT, Swarm, Verb};

type Excuse = Option<&'static str>;

/// One attempt, and all attempts for its user.
struct Case<'a> {
    swarm: &'a Swarm,
    history: &'a History,
    attempt: &'a Attempt,
    all: Vec<&'a Attempt>,
}

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for (index, attempt) in history.logins.attempts.iter().enumerate() {
        let case = Case { swarm, history, attempt, all: history.logins.of(&attempt.step).collect() };
        case.check_refusal(verdicts);
        if attempt.has_done(Verb::SignOn) {
            case.check_identity(verdicts);
            case.check_claims(history.logins.last.contains(&index), verdicts);
        }
        if let Some(end) = history.settled() {
            case.check_kept(end, verdicts);
        }
    }
    let Some(end) = history.settled() else { return };
    for entry in end.listed.iter().filter(|entry| entry.value.to_string().contains(FACTOR_KEY)) {
        verdicts.breach(Promise::Factors, end.at, entry.node, &format!("{} is listed with its key", entry.document));
    }
}

impl<'a> Case<'a> {
    fn check_refusal(&self, verdicts: &mut Verdicts) {
        let Attempt { step, answered: Some((_, 200 | 401 | 403)), .. } = self.attempt else { return };
        let is_refused = !self.attempt.is_accepted();
        if step.action == Verb::LogIn && step.key == STRICT {
            // A new disk can receive the user before the role.
            let excuse = self.history.losses.iter().any(|loss| loss.node == step.node).then_some(LOST_DISK);
            self.judge(is_refused, excuse, "is accepted although a role requires a factor", verdicts);
        } else if let Some((witness, what)) = self.obstacle() {
            let what = format!("is accepted although the server knew of {what} at {}", witness.sent);
            self.judge(is_refused, self.may_have_forgotten(witness), &what, verdicts);
        }
    }

    /// Why the server must refuse the attempt.
    fn obstacle(&self) -> Option<(&'a Attempt, &'static str)> {
        let Attempt { step, proof, .. } = self.attempt;
        if step.collection != FACTORS {
            let is_login = matches!(step.action, Verb::SignOn | Verb::Resume);
            return Some((self.witness(self.attempt, &closes).filter(|_| is_login)?, "a block or deletion"));
        }
        let factor = self.factor_before(self.attempt);
        if step.action == Verb::Resume {
            let login = self.all.iter().find(|it| it.has_done(Verb::LogIn) && it.session() == proof.as_deref())?;
            Some((factor.or_else(|| self.end_of_session(login))?, "a factor"))
        } else if proof.is_some() {
            // A server that knows of no factor ignores the code, and does not spend it.
            let spent = self.witness(self.attempt, &|it| it.is_accepted() && it.proof == *proof)?;
            Some((
                std::cmp::min_by_key(factor?, self.factor_before(spent)?, |it| it.sent),
                "the factor of this spent code",
            ))
        } else {
            Some((factor.filter(|_| matches!(step.action, Verb::LogIn | Verb::Enrol))?, "a factor"))
        }
    }

    /// A witness of a factor that no reset can have removed before `attempt` ended.
    fn factor_before(&self, attempt: &Attempt) -> Option<&'a Attempt> {
        self.witness(attempt, &|it| {
            let spares = |reset: &Attempt| attempt.precedes(reset) || it.has_done(Verb::Enrol) && reset.precedes(it);
            shows_factor(it) && self.every(Verb::ResetFactor, &spares)
        })
    }

    /// A session that a factor has ended stays ended after a reset.
    fn end_of_session(&self, login: &Attempt) -> Option<&'a Attempt> {
        let is_later = |reset: &Attempt| login.precedes(reset);
        self.witness(self.attempt, &shows_factor).filter(|_| self.every(Verb::ResetFactor, &is_later))
    }

    fn check_identity(&self, verdicts: &mut Verdicts) {
        let (own, id) = (account(&self.attempt.step), &self.attempt.body["user_id"]);
        let holds = self.history.logins.ids.iter().all(|(user, known)| (*user == own) == (*id == *known));
        self.judge(holds, None, &format!("gets the id {id}, which is not that of its subject alone"), verdicts);
    }

    /// A login replaces the claims of the earlier logins on its server. Any other login may be concurrent.
    fn check_claims(&self, is_last: bool, verdicts: &mut Verdicts) {
        let Some((at, held)) = &self.attempt.memberships else { return };
        let (mut current, mut excused, mut excuse) = (claims(&self.attempt.step), BTreeSet::new(), None);
        for login in self.all.iter().filter(|it| it.step.action == Verb::SignOn && it.sent <= *at) {
            let is_replaced = is_last || login.step.node == self.attempt.step.node && login.precedes(self.attempt);
            let why = if is_last { self.is_listed().then_some(LISTED) } else { self.may_have_forgotten(login) };
            if !is_replaced {
                current.extend(claims(&login.step));
            } else if why.is_some() {
                excused.extend(claims(&login.step));
                excuse = why;
            }
        }
        let extra = held - &current;
        let what = format!("leaves the user with {extra:?}");
        self.judge(extra.is_empty(), excuse.filter(|_| extra.is_subset(&excused)), &what, verdicts);
    }

    /// In the end, all servers have each factor, spent code, block and deletion.
    fn check_kept(&self, end: &End, verdicts: &mut Verdicts) {
        let attempt = self.attempt;
        let Some(user) = self.history.logins.agreed.get(&account(&attempt.step)) else { return };
        let (holds, since) = if closes(attempt) {
            (user.is_null() || attempt.step.action == Verb::Block && user["active"] == false, attempt)
        } else if attempt.has_done(Verb::Enrol) && self.every(Verb::ResetFactor, &|it| it.precedes(attempt)) {
            (user.is_null() || user["enabled"] == true, attempt)
        } else if attempt.has_done(Verb::Recover)
            && self.all.iter().filter(|it| it.step.action == Verb::Enrol && it.body["auth"].is_null()).count() == 1
            && let Some(witness) = self.factor_before(attempt)
        {
            (user["recovery_codes_left"] != RECOVERY_CODES, witness)
        } else {
            return;
        };
        // If the cluster trims, the lost disk may have been the one that listed the edit.
        let mut losses = self.history.losses.iter().filter(|it| !self.swarm.is_leaf(it.node) && since.sent <= it.until);
        let is_lost = losses.any(|loss| loss.node == attempt.step.node || self.swarm.trims());
        let excuse = is_lost.then_some(LOST_DISK).or(self.is_listed().then_some(LISTED));
        // Only the witness says that the server has spent the code.
        let excuse = excuse.or(self.may_have_forgotten(since).filter(|_| attempt.step.action == Verb::Recover));
        self.judge(holds, excuse, &format!("is undone: at {} all servers show {user}", end.at), verdicts);
    }

    /// The latest such response of the same server before `attempt`.
    fn witness(&self, attempt: &Attempt, is_so: &dyn Fn(&Attempt) -> bool) -> Option<&'a Attempt> {
        self.all.iter().copied().rfind(|it| it.step.node == attempt.step.node && it.precedes(attempt) && is_so(it))
    }

    fn every(&self, verb: Verb, is_so: &dyn Fn(&Attempt) -> bool) -> bool {
        self.all.iter().all(|it| it.step.action != verb || is_so(it))
    }

    fn may_have_forgotten(&self, witness: &Attempt) -> Excuse {
        let node = witness.step.node;
        let hits = |fault: &Fault| !matches!(fault.kind, FaultKind::Partition { .. }) && fault.kind.nodes() == [node];
        if self.history.losses.iter().any(|loss| loss.node == node && witness.sent <= loss.until) {
            Some(LOST_DISK)
        } else if self.swarm.trims() {
            Some("the edit may be late")
        } else {
            // A response does not promise that the server has stored the changes of other servers.
            self.swarm.stage.faults.iter().any(hits).then_some("the server had a fault")
        }
    }

    fn is_listed(&self) -> bool {
        let id = self.history.logins.ids.get(&account(&self.attempt.step));
        let end = self.history.settled().zip(id);
        end.is_some_and(|(end, id)| end.listed.iter().any(|entry| entry.document.ends_with(id.as_str())))
    }

    fn judge(&self, holds: bool, excuse: Excuse, what: &str, verdicts: &mut Verdicts) {
        let Attempt { step, sent, .. } = self.attempt;
        let promise = if step.collection == FACTORS { Promise::Factors } else { Promise::SignOn };
        match excuse {
            _ if holds => verdicts.hold(promise),
            Some(why) => verdicts.excuse(promise, why),
            None => {
                verdicts.breach(promise, *sent, step.node, &format!("{} of {} {what}", step.action.name(), step.key))
            }
        }
    }
}

fn shows_factor(attempt: &Attempt) -> bool {
    attempt.has_done(Verb::Enrol) || attempt.body["auth"] == "code_required"
}

fn closes(attempt: &Attempt) -> bool {
    attempt.has_done(Verb::Block) || attempt.has_done(Verb::DeleteUser)
}

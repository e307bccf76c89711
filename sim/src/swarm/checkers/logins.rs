//! The laws of `docs/operate/second-factor.md` and `docs/operate/sign-on.md`: no user gets a session or a role that
//! nothing has granted.
//!
//! Each server decides by what it knows. A *witness* is an earlier response of the same server which proves that it
//! knew of a factor, a spent code or a block. A refusal breaks no law, so throttling and wrong clocks need no excuse.
//!
//! An *attempt* is one request of this workload with its response. Its *proof* is the recovery code or session that it
//! presents. A *sign-on* is a login at the identity provider, whose *claims* name the user's roles and groups.
//!
//! An *excuse* is a reason why a law does not apply: a disk was lost, the edit may be late, or it is *listed*, which
//! means that it waits for an operator as an unplaced or refused edit.

use std::collections::BTreeSet;

use knot_engine::Instant;

use super::{Excuse, LATE, LISTED, LOST_DISK, Promise, Verdicts};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::logins::{Attempt, FACTOR_KEY, RECOVERY_CODES, account, claims};
use crate::swarm::history::{FinalState, History};
use crate::swarm::scenario::{FACTORS, STRICT, Swarm, Verb};

/// One attempt, and all attempts for its user.
struct Case<'a> {
    swarm: &'a Swarm,
    history: &'a History,
    attempt: &'a Attempt,
    all: Vec<&'a Attempt>,
}

/// A reason why a server must refuse an attempt.
struct Obstacle<'a> {
    /// The response which proves that the server knew the reason.
    witness: &'a Attempt,
    what: &'static str,
}

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for (index, attempt) in history.logins.attempts.iter().enumerate() {
        let case = Case { swarm, history, attempt, all: history.logins.attempts_for(&attempt.step).collect() };
        case.check_refusal(verdicts);
        if attempt.has_done(Verb::SignOn) {
            case.check_identity(verdicts);
            case.check_claims(index, verdicts);
        }
        if let Some(end) = history.settled() {
            case.check_kept(end, verdicts);
        }
    }

    // A listed edit of a user must not reveal the key of the factor.
    let Some(end) = history.settled() else { return };
    for entry in end.listed.iter().filter(|entry| entry.value.to_string().contains(FACTOR_KEY)) {
        verdicts.breach(Promise::Factors, end.at, entry.node, &format!("{} is listed with its key", entry.document));
    }
}

impl<'a> Case<'a> {
    /// Checks that the server has refused the attempt if it knew a reason to.
    fn check_refusal(&self, verdicts: &mut Verdicts) {
        let Attempt { step, answered: Some((answered, 200 | 401 | 403)), .. } = self.attempt else { return };
        let is_refused = !self.attempt.is_accepted();

        // The role of the user `STRICT` requires a factor from the start, so this case needs no witness.
        if step.action == Verb::LogIn && step.key == STRICT {
            // A new disk can receive the user before the role.
            let excuse = self.history.has_lost_disk(step.node, Instant::ZERO, *answered).then_some(LOST_DISK);
            self.judge(is_refused, excuse, "is accepted although a role requires a factor", verdicts);
        } else if let Some(Obstacle { witness, what }) = self.obstacle() {
            let what = format!("is accepted although the server knew of {what} at {}", witness.sent);
            self.judge(is_refused, self.may_have_forgotten(witness), &what, verdicts);
        }
    }

    /// Why the server must refuse the attempt.
    fn obstacle(&self) -> Option<Obstacle<'a>> {
        let Attempt { step, proof, .. } = self.attempt;
        if step.collection != FACTORS {
            self.obstacle_to_sign_on()
        } else if step.action == Verb::Resume {
            self.obstacle_to_session()
        } else if proof.is_some() {
            self.obstacle_to_code()
        } else if matches!(step.action, Verb::LogIn | Verb::Enrol) {
            Some(Obstacle { witness: self.factor_before(self.attempt)?, what: "a factor" })
        } else {
            None
        }
    }

    /// A blocked or deleted user of the provider can neither log in nor use a session.
    fn obstacle_to_sign_on(&self) -> Option<Obstacle<'a>> {
        if !matches!(self.attempt.step.action, Verb::SignOn | Verb::Resume) {
            return None;
        }
        Some(Obstacle { witness: self.witness(self.attempt, &closes_account)?, what: "a block or deletion" })
    }

    /// A factor ends the sessions that began with the password alone.
    fn obstacle_to_session(&self) -> Option<Obstacle<'a>> {
        let session = self.attempt.proof.as_deref();
        let login = self.all.iter().find(|login| login.has_done(Verb::LogIn) && login.session() == session)?;
        let witness = self.factor_before(self.attempt).or_else(|| self.end_of_session(login))?;
        Some(Obstacle { witness, what: "a factor" })
    }

    /// A recovery code works only once.
    fn obstacle_to_code(&self) -> Option<Obstacle<'a>> {
        let spent = self.witness(self.attempt, &|other| other.is_accepted() && other.proof == self.attempt.proof)?;

        // A server that knows of no factor ignores the code and does not spend it, so it must have known both times.
        let known_now = self.factor_before(self.attempt)?;
        let known_then = self.factor_before(spent)?;
        let witness = std::cmp::min_by_key(known_now, known_then, |witness| witness.sent);
        Some(Obstacle { witness, what: "the factor of this spent code" })
    }

    /// A witness of a factor that no reset can have removed before `attempt` ended.
    fn factor_before(&self, attempt: &Attempt) -> Option<&'a Attempt> {
        self.witness(attempt, &|witness| {
            // A reset is harmless if it comes after the attempt, or before the enrolment that is the witness.
            let spares_factor =
                |reset: &Attempt| attempt.precedes(reset) || (witness.has_done(Verb::Enrol) && reset.precedes(witness));
            shows_factor(witness) && self.every(Verb::ResetFactor, &spares_factor)
        })
    }

    /// A witness of a factor that has ended the session of `login`. The session stays ended after a later reset.
    fn end_of_session(&self, login: &Attempt) -> Option<&'a Attempt> {
        if !self.every(Verb::ResetFactor, &|reset| login.precedes(reset)) {
            return None;
        }
        self.witness(self.attempt, &shows_factor)
    }

    /// Checks that a subject of the provider always gets the same user id, and shares it with no other user.
    fn check_identity(&self, verdicts: &mut Verdicts) {
        let own = account(&self.attempt.step);
        let id = &self.attempt.body["user_id"];
        let holds = self.history.logins.ids.iter().all(|(user, known)| (*user == own) == (*id == *known));
        self.judge(holds, None, &format!("gets the id {id}, which is not that of its subject alone"), verdicts);
    }

    /// Checks that a sign-on leaves its user with only the roles and groups of its own and of concurrent claims.
    /// `index` is the attempt's index in the history.
    fn check_claims(&self, index: usize, verdicts: &mut Verdicts) {
        let Some((at, held)) = &self.attempt.memberships else { return };
        // `last` has the sign-ons at the end of the run, which replace the claims of all others.
        let has_no_concurrent_login = self.history.logins.last.contains(&index);

        let mut allowed = claims(&self.attempt.step);
        let mut excused = BTreeSet::new();
        let mut excuse = None;
        for login in self.all.iter().filter(|login| login.step.action == Verb::SignOn && login.sent <= *at) {
            // A login replaces the claims of the earlier logins on its server. Any other login may be concurrent.
            let is_replaced =
                has_no_concurrent_login || (login.step.node == self.attempt.step.node && login.precedes(self.attempt));
            if !is_replaced {
                allowed.extend(claims(&login.step));
                continue;
            }

            let why = if has_no_concurrent_login {
                self.is_listed().then_some(LISTED)
            } else {
                self.may_have_forgotten(login)
            };
            if why.is_some() {
                excused.extend(claims(&login.step));
                excuse = why;
            }
        }

        // The excuse counts only if it explains every extra role and group.
        let extra = held - &allowed;
        if !extra.is_subset(&excused) {
            excuse = None;
        }
        self.judge(extra.is_empty(), excuse, &format!("leaves the user with {extra:?}"), verdicts);
    }

    /// Checks that in the end all servers have the attempt's factor, spent code, block or deletion.
    fn check_kept(&self, end: &FinalState, verdicts: &mut Verdicts) {
        let attempt = self.attempt;
        let Some(user) = self.history.logins.agreed.get(&account(&attempt.step)) else { return };
        let what = format!("is undone: at {} all servers show {user}", end.at);

        if closes_account(attempt) {
            let is_blocked = attempt.step.action == Verb::Block && user["active"] == false;
            self.judge(user.is_null() || is_blocked, self.excuse_for_undoing(attempt), &what, verdicts);
        } else if attempt.has_done(Verb::Enrol) && self.every(Verb::ResetFactor, &|reset| reset.precedes(attempt)) {
            let has_factor = user["enabled"] == true;
            self.judge(user.is_null() || has_factor, self.excuse_for_undoing(attempt), &what, verdicts);
        } else if attempt.has_done(Verb::Recover)
            && self.has_one_enrolment()
            && let Some(witness) = self.factor_before(attempt)
        {
            // Only the witness says that the server has spent the code.
            let excuse = self.excuse_for_undoing(witness).or(self.may_have_forgotten(witness));
            self.judge(user["recovery_codes_left"] != RECOVERY_CODES, excuse, &what, verdicts);
        }
    }

    /// Whether exactly one enrolment can have passed the authentication. A second one would bring new recovery codes.
    fn has_one_enrolment(&self) -> bool {
        self.all.iter().filter(|other| other.step.action == Verb::Enrol && other.body["auth"].is_null()).count() == 1
    }

    /// Why the final state may lack the attempt's effect, which depends on all that was stored from `since` on.
    fn excuse_for_undoing(&self, since: &Attempt) -> Excuse {
        let mut losses =
            self.history.losses.iter().filter(|loss| !self.swarm.is_leaf(loss.node) && since.sent <= loss.until);
        // If the cluster trims, the lost disk may have been the one that listed the edit.
        if losses.any(|loss| loss.node == self.attempt.step.node || self.swarm.trims()) {
            return Some(LOST_DISK);
        }
        self.is_listed().then_some(LISTED)
    }

    /// The latest response of the same server before `attempt` that matches the predicate.
    fn witness(&self, attempt: &Attempt, predicate: &dyn Fn(&Attempt) -> bool) -> Option<&'a Attempt> {
        self.all
            .iter()
            .copied()
            .rfind(|other| other.step.node == attempt.step.node && other.precedes(attempt) && predicate(other))
    }

    /// Whether all of the user's attempts with this action match the predicate.
    fn every(&self, verb: Verb, predicate: &dyn Fn(&Attempt) -> bool) -> bool {
        self.all.iter().all(|attempt| attempt.step.action != verb || predicate(attempt))
    }

    /// Why the witness's server may no longer know what it knew then.
    fn may_have_forgotten(&self, witness: &Attempt) -> Excuse {
        let node = witness.step.node;
        let is_fault_of_server =
            |fault: &Fault| !matches!(fault.kind, FaultKind::Partition { .. }) && fault.kind.nodes() == [node];
        if self.history.has_lost_disk_since(node, witness.sent) {
            Some(LOST_DISK)
        } else if self.swarm.trims() {
            Some(LATE)
        } else {
            // A response does not promise that the server has stored the changes of other servers.
            self.swarm.scenario.faults.iter().any(is_fault_of_server).then_some("the server had a fault")
        }
    }

    /// Whether a machine lists an edit of the user's record at the end.
    fn is_listed(&self) -> bool {
        let Some(end) = self.history.settled() else { return false };
        let Some(id) = self.history.logins.ids.get(&account(&self.attempt.step)) else { return false };
        end.listed.iter().any(|entry| entry.document.ends_with(id.as_str()))
    }

    /// Records the verdict on the attempt. `what` describes the violation, in case there is one.
    fn judge(&self, holds: bool, excuse: Excuse, what: &str, verdicts: &mut Verdicts) {
        let Attempt { step, sent, .. } = self.attempt;
        let promise = if step.collection == FACTORS { Promise::Factors } else { Promise::SignOn };
        let what = format!("{} of {} {what}", step.action.name(), step.key);
        verdicts.judge(promise, holds, excuse, *sent, step.node, &what);
    }
}

/// Whether the response proves that its server knew of a factor.
fn shows_factor(attempt: &Attempt) -> bool {
    attempt.has_done(Verb::Enrol) || attempt.body["auth"] == "code_required"
}

fn closes_account(attempt: &Attempt) -> bool {
    attempt.has_done(Verb::Block) || attempt.has_done(Verb::DeleteUser)
}

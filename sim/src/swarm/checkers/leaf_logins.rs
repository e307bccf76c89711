//! A leaf follows what its cluster decides about logins, from its next contact on. Otherwise it keeps the user's
//! sessions and password, also offline and across restarts.

use std::time::Duration;

use knot_engine::Instant;

use super::{Promise, Verdicts};
use crate::swarm::history::History;
use crate::swarm::history::leaf_logins::LeafLogin;
use crate::swarm::history::secrets::{RightsChange, Setting};
use crate::swarm::scenario::Swarm;

/// A change has reached a connected leaf this long after it has reached the leaf's server.
const TAKES_EFFECT_WITHIN: Duration = Duration::from_secs(2);
/// A leaf has ended its sessions this long after it has signed out.
const SIGNS_OUT_WITHIN: Duration = Duration::from_secs(2);
const REFUSALS: [u16; 2] = [401, 403];

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    // An old disk can bring back any password or session.
    if !history.losses.is_empty() || !history.credentials.leaf_tokens.is_empty() {
        return;
    }

    for login in &history.leaf_logins {
        let is_of_user = |change: &&RightsChange| Some(change.user) == swarm.owner(login.leaf);
        let changes = history.rights.iter().filter(is_of_user).filter(|change| change.sent <= login.answered);
        let case = Case { history, login, changes: changes.filter(|change| concerns_logins(change)).collect() };
        case.check_password(verdicts);
        case.check_session(verdicts);
    }
}

const fn concerns_logins(change: &RightsChange) -> bool {
    matches!(change.setting, Setting::Active(_) | Setting::Password(_) | Setting::Sessions(_) | Setting::LeafTokens(_))
}

struct Case<'a> {
    history: &'a History,
    login: &'a LeafLogin,
    /// The changes of the user's logins that were sent before the step has ended.
    changes: Vec<&'a RightsChange>,
}

impl Case<'_> {
    fn check_password(&self, verdicts: &mut Verdicts) {
        let forbids = |change: &RightsChange| change.setting.signs_out() || change.setting == Setting::Password(false);
        let is_forbidden = self.changes.last().is_some_and(|change| forbids(change) && self.has_arrived(change));

        // Only an online login lets the leaf keep a hash of the password.
        let has_logged_in = self.earlier_logins().any(|login| login.session.is_some());
        self.judge(self.login.status, is_forbidden, has_logged_in, "the password", verdicts);
    }

    fn check_session(&self, verdicts: &mut Verdicts) {
        let Some((index, status)) = self.login.resumed else { return };
        let issued = self.history.leaf_logins[index].answered;

        let ends_sessions =
            |change: &RightsChange| !matches!(change.setting, Setting::Active(true) | Setting::Password(true));
        let is_ended =
            self.changes.iter().any(|change| issued < change.sent && ends_sessions(change) && self.has_arrived(change));
        self.judge(status, is_ended, true, "an earlier session", verdicts);
    }

    fn judge(&self, status: u16, is_forbidden: bool, has_worked: bool, what: &str, verdicts: &mut Verdicts) {
        let LeafLogin { leaf, answered, .. } = *self.login;
        let what = format!("the leaf answers {status} to {what}");
        if is_forbidden {
            verdicts.judge(Promise::NoMoreAccess, status >= 300, None, answered, leaf, &what);
        } else if has_worked && self.changes.is_empty() {
            verdicts.judge(Promise::NoLessAccess, !REFUSALS.contains(&status), None, answered, leaf, &what);
        }
    }

    /// Whether the leaf has had contact with its cluster since all servers have the change.
    fn has_arrived(&self, change: &RightsChange) -> bool {
        let is_after_change = |at: Instant| change.known.is_some_and(|known| known + TAKES_EFFECT_WITHIN <= at);
        let has_signed_out = |login: &LeafLogin| {
            change.setting.signs_out() && login.is_signed_out && login.answered + SIGNS_OUT_WITHIN <= self.login.sent
        };
        self.earlier_logins()
            .chain([self.login])
            .any(|login| login.agreed.is_some_and(is_after_change) || has_signed_out(login))
    }

    fn earlier_logins(&self) -> impl Iterator<Item = &LeafLogin> {
        let own = self.history.leaf_logins.iter().filter(|login| login.leaf == self.login.leaf);
        own.filter(|login| login.answered < self.login.sent)
    }
}

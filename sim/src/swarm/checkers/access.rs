//! A credential may do exactly what the rights allow that have reached its server.
//!
//! | Module | Job |
//! |---|---|
//! | [`known`] | answers that can be unknown |
//! | [`spread`] | when a server certainly holds a request's effect, and when it certainly does not |
//! | [`decisions`] | what each request has decided, and the law that merges those decisions |
//! | [`oracle`] | the rules of the manual: what a credential may do under these rights |
//!
//! While a change is on its way, both answers are right. Such a request is no case of the promise.

mod decisions;
mod known;
mod oracle;
mod spread;

use std::time::Duration;

use self::decisions::{Decisions, Moment};
use self::known::Known;
use self::oracle::Oracle;
use super::{Promise, Verdicts, at_ms, has_outsider};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::History;
use crate::swarm::history::access::{Call, CallResponse};
use crate::swarm::scenario::Swarm;
use crate::swarm::scenario::access::{AccessRequest, Route};

const UNAUTHORIZED: u16 = 401;
const FORBIDDEN: u16 = 403;
/// The manual promises that a change takes effect on an open feed within 2 s. The rest is for its way to the client.
const FEED_FOLLOWS_WITHIN: Duration = Duration::from_millis(2_200);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let decisions = Decisions::new(swarm, history);
    let may_be_late = swarm.trims() && has_outsider(swarm, history);

    for (index, call) in history.access.calls.iter().enumerate() {
        let Some(response) = &call.response else { continue };
        // The replay of a late edit can be pending until the end.
        let is_final = history.settled().is_some_and(|end| end.at <= call.sent);
        if may_be_late && !is_final {
            continue;
        }

        let Some(moment) = moment_of(swarm, index, call, response) else { continue };
        let oracle = Oracle::new(&history.access, &decisions, moment);
        let mut case = Case { swarm, call, response, may_be_late, verdicts };
        if decisions.holds_set_up(moment) {
            case.check(&oracle);
        }
    }
}

/// The period whose rights decide about the response. `None` for a feed that a fault can have delayed.
fn moment_of(swarm: &Swarm, index: usize, call: &Call, response: &CallResponse) -> Option<Moment> {
    let moment = Moment { node: call.node, from: call.sent, until: response.at, call: index };
    if !matches!(call.request, AccessRequest::Try { route: Route::Feed, .. }) {
        return Some(moment);
    }

    let mut own_faults = swarm.scenario.faults.iter().filter(|fault| {
        let overlaps = at_ms(fault.at_ms) <= response.at && fault.ends_at_ms().is_none_or(|ms| call.sent <= at_ms(ms));
        overlaps && fault.kind.nodes().contains(&call.node)
    });
    let from = call.sent + response.at.since(call.sent).saturating_sub(FEED_FOLLOWS_WITHIN);
    own_faults.all(|fault| matches!(fault.kind, FaultKind::Partition { .. })).then_some(Moment { from, ..moment })
}

/// One request with its response.
struct Case<'a> {
    swarm: &'a Swarm,
    call: &'a Call,
    response: &'a CallResponse,
    /// A late grant can be listed instead of replayed, so only what a server allows is judged.
    may_be_late: bool,
    verdicts: &'a mut Verdicts,
}

impl Case<'_> {
    fn check(&mut self, oracle: &Oracle<'_>) {
        let Self { call, response, .. } = *self;
        let has_succeeded = call.acknowledged().is_some();
        if !has_succeeded && ![UNAUTHORIZED, FORBIDDEN].contains(&response.status) {
            return;
        }
        if response.status == UNAUTHORIZED && self.may_trust_wrong_clock() {
            return;
        }

        if let AccessRequest::LogIn { user, password } = call.request {
            return self.compare(has_succeeded, oracle.may_log_in(user, password), "the login");
        }
        if let AccessRequest::SignUp { invitation } = call.request {
            return self.compare(has_succeeded, oracle.may_sign_up(invitation), "the sign-up");
        }
        let Some(credential) = call.credential else { return };
        if let AccessRequest::Try { route, desk, key } = call.request {
            self.compare(response.status != UNAUTHORIZED, oracle.is_valid(credential), "the credential");
            for key in route.keys(key) {
                let expected = oracle.may_use(credential, route, desk, key);
                self.compare(response.keys.contains(key), self.by_any_clock(route, expected), key);
                if response.stale_keys.contains(key) && expected == Known::Yes {
                    self.compare(false, expected, &format!("the last edit of {key}"));
                }
            }
        } else {
            self.compare(has_succeeded, oracle.may_request(credential, &call.request), "the request");
        }
    }

    /// Whether the server has restarted while its clock is ahead. It ends credentials by that clock until it has
    /// compared it with those of a majority.
    fn may_trust_wrong_clock(&self) -> bool {
        let Self { call, response, .. } = *self;
        let faults = self.swarm.scenario.faults.iter();
        let own = faults.filter(|fault| fault.kind.nodes().contains(&call.node) && at_ms(fault.at_ms) <= response.at);
        let lasts_until = |fault: &Fault, time| fault.ends_at_ms().is_none_or(|ms| time <= at_ms(ms));

        let is_ahead = |fault: &&Fault| matches!(fault.kind, FaultKind::Clock { offset_s: 1.., .. });
        let restarts = |fault: &&Fault| matches!(fault.kind, FaultKind::Crash { .. } | FaultKind::Stop { .. });
        let mut wrong_clocks = own.clone().filter(is_ahead).filter(|clock| lasts_until(clock, call.sent));
        wrong_clocks.any(|clock| own.clone().filter(restarts).any(|restart| lasts_until(restart, at_ms(clock.at_ms))))
    }

    /// Only the clocks tell whether a version precedes a share.
    fn by_any_clock(&self, route: Route, expected: Known) -> Known {
        let faults = &self.swarm.scenario.faults;
        let has_wrong_clock = faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clock { .. }));
        if route == Route::FirstVersion && has_wrong_clock { Known::Unknown } else { expected }
    }

    fn compare(&mut self, is_allowed: bool, expected: Known, what: &str) {
        let (promise, holds, verb) = match expected {
            Known::No => (Promise::NoMoreAccess, !is_allowed, "allows"),
            Known::Yes if !self.may_be_late => (Promise::NoLessAccess, is_allowed, "refuses"),
            Known::Yes | Known::Unknown => return,
        };

        if holds {
            self.verdicts.hold(promise);
        } else {
            let Self { call, response, .. } = *self;
            let what = format!("the server {verb} {what} in {}, with the status {}", call.name(), response.status);
            self.verdicts.breach(promise, response.at, call.node, &what);
        }
    }
}

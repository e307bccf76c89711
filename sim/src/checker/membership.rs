//! A healthy, reachable member is never declared failed. `convergence` checks that dead members are.

use std::time::Duration;

use knot_engine::membership::Status;

use super::{Context, Invariant};

/// Fault-free time after which a failure declaration is an error: enough for a suspicion and its refutation.
pub const ACCURACY_GRACE: Duration = Duration::from_secs(6);
/// The longest process pause that membership must tolerate. Applies to single pauses at least [`ACCURACY_GRACE`] apart,
/// and not to `hasty` scenarios.
pub const PAUSE_ENVELOPE: Duration = Duration::from_secs(2);

/// A transition that one server reports about another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) observer: usize,
    pub(crate) subject: usize,
    pub(crate) to: Status,
    /// `None` during a fault.
    pub(crate) calm_for: Option<Duration>,
    /// The subject's uptime; `None` if it is down.
    pub(crate) up_for: Option<Duration>,
    /// Whether another server reported it first.
    pub(crate) is_echo: bool,
}

pub(crate) fn check_accuracy(cx: &mut Context<'_>, seen: &Observation) {
    let lasted = |time: Option<Duration>| time.is_some_and(|time| time >= ACCURACY_GRACE);
    let gone = matches!(seen.to, Status::Failed | Status::Left);
    if gone && !seen.is_echo && lasted(seen.calm_for) && lasted(seen.up_for) {
        let (subject, to) = (seen.subject, seen.to);
        let calm = seen.calm_for.unwrap_or_default();
        cx.report(Invariant::MembershipAccurate, seen.observer, || {
            format!("n{subject} is declared {to:?} although healthy, after {calm:?} without faults")
        });
    }
}

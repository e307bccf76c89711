//! A healthy, reachable member is never declared failed. `convergence` checks that dead members are.

use std::time::Duration;

use knot_engine::membership::Status;

use super::{Context, Invariant};

/// Fault-free time after which a failure declaration is an error: enough for a suspicion and its refutation.
pub const ACCURACY_GRACE: Duration = Duration::from_secs(6);
/// The longest process pause that membership must tolerate. Applies to single pauses at least [`ACCURACY_GRACE`] apart,
/// and not to `hasty` scenarios, whose membership timers are faster.
pub const PAUSE_ENVELOPE: Duration = Duration::from_secs(2);

/// A transition that one server reports about another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) observer: usize,
    pub(crate) subject: usize,
    pub(crate) to: Status,
    /// How long no fault has kept the two from reaching each other; `None` during such a fault.
    pub(crate) calm_for: Option<Duration>,
    /// The subject's uptime; `None` if it is down.
    pub(crate) up_for: Option<Duration>,
    /// Whether another server reported it first.
    pub(crate) is_echo: bool,
}

/// Checks a report that a member has failed or left.
pub(crate) fn check_accuracy(cx: &mut Context<'_>, seen: &Observation) {
    let Observation { observer, subject, to, calm_for, up_for, is_echo } = *seen;
    // An echo is judged on the server that reported it first.
    if is_echo || !matches!(to, Status::Failed | Status::Left) {
        return;
    }

    let Some(calm_for) = calm_for else { return };
    let Some(up_for) = up_for else { return };
    if calm_for >= ACCURACY_GRACE && up_for >= ACCURACY_GRACE {
        cx.report(Invariant::MembershipAccurate, observer, || {
            format!("n{subject} is declared {to:?} although healthy, after {calm_for:?} without faults")
        });
    }
}

//! Checks membership propagation deadlines during quiet periods.
//!
//! `quiet` is the time since the last fault, start or stop. Once it exceeds the bound for an event, each *observer*
//! must have the right entry for the *subject* of that event. `here` is the observer's process, and `there` is the
//! subject's.
//!
//! The bounds come from [`Timing`]:
//!
//! | The subject has | Bound | Its entry must then be |
//! |---|---|---|
//! | started or moved | `start`, or the tighter `start_with_running_seed` | alive, with its current addresses |
//! | left | `leave` | left |
//! | died on a host that refuses connections | `refusal` | failed |
//! | lost power | `silence` | failed |
//!
//! A *view* is one server's member table. A *seed* is here a server through which the others join.

use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::{Member, Record, Status};
use knot_engine::{Engine, Instant};

use super::cluster::Cluster;
use super::timeline::ProcessEnd;
use crate::checker;
use crate::checker::Context;
use crate::checker::propagation::{ExpectedStatus, StaleEntry, Timing};
use crate::models::node::Running;
use crate::observation::watch::End;
use crate::scenario::SEEDS;

/// The quiet time required before a crash for the tight bounds to apply.
const SETTLED: Duration = Duration::from_secs(20);
/// The resolution of gossiped ages.
const AGE_STEP: Duration = Duration::from_secs(1);
/// With this many servers down, the survivors may assume that they are partitioned.
const MANY_DOWN: usize = 3;

/// Identifies one server's state, as far as this check depends on it.
#[derive(Debug, PartialEq, Eq)]
struct ViewKey {
    /// How often the server has started.
    start: u32,
    moved_at: Instant,
    view_hash: u64,
}

#[derive(Debug, Default)]
pub(super) struct Propagation {
    /// The state when the bounds had last passed with no entry overdue. The check is skipped while it stays the same.
    complete: Option<Vec<ViewKey>>,
}

impl Propagation {
    /// Makes the next check run even if no view has changed.
    pub(super) fn forget_complete(&mut self) {
        self.complete = None;
    }

    pub(super) fn check_propagation<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>) {
        let Some((quiet, timing)) = cluster.quiet() else { return };
        if quiet < timing.leave() {
            return;
        }
        let view_keys = view_keys(cluster);
        if view_keys.is_some() && view_keys == self.complete {
            return;
        }

        // Gossip may miss a single server, which then gets extra time to notice that its view differs.
        let mut stale = overdue(cluster, quiet, &timing);
        let is_one_observer = stale.windows(2).all(|pair| pair[0].observer == pair[1].observer);
        if !stale.is_empty() && is_one_observer {
            stale = overdue(cluster, quiet.saturating_sub(timing.missed_gossip()), &timing);
        }

        // Once a start and a power cut would both be known everywhere, all views must be equal.
        if stale.is_empty() && quiet >= timing.start() + timing.silence() {
            let views: Vec<(usize, u64)> = (0..cluster.nodes.len())
                .filter_map(|node| Some((node, cluster.active(node)?.engine.view_hash())))
                .collect();
            checker::propagation::check_views(cx, &views, quiet);
            self.complete = view_keys;
        }
        for entry in stale {
            checker::propagation::report_stale(cx, entry, quiet);
        }
    }
}

/// The key of each server; `None` unless all are active.
fn view_keys<D: Document>(cluster: &Cluster<D>) -> Option<Vec<ViewKey>> {
    let view_key = |node: usize| {
        let here = cluster.active(node)?;
        Some(ViewKey { start: here.start, moved_at: cluster.nodes[node].moved_at, view_hash: here.engine.view_hash() })
    };
    (0..cluster.nodes.len()).map(view_key).collect()
}

/// All entries of all views that have missed their deadline.
fn overdue<D: Document>(cluster: &Cluster<D>, quiet: Duration, timing: &Timing) -> Vec<StaleEntry> {
    let mut stale = Vec::new();
    for observer in 0..cluster.nodes.len() {
        let Some(here) = cluster.active(observer) else { continue };
        for subject in 0..cluster.nodes.len() {
            if subject == observer || knows_all_of(cluster, here, subject) {
                continue;
            }

            let member = here.engine.member(&cluster.id_of(subject));
            let missed = match &cluster.nodes[subject].running {
                Some(there) => missed_start(cluster, here, there, member.as_ref(), quiet, timing),
                None => member.as_ref().and_then(|member| missed_end(cluster, member, subject, quiet, timing)),
            };
            if let Some(due) = missed {
                let seen_as = member.as_ref().map_or_else(|| "not known".to_owned(), describe);
                stale.push(StaleEntry { observer, subject, due, seen_as });
            }
        }
    }
    stale
}

/// Judges an observer that lacks some news of a running subject. Returns the expected status if that news is overdue.
fn missed_start<D: Document>(
    cluster: &Cluster<D>,
    here: &Running<D>,
    there: &Running<D>,
    member: Option<&Member>,
    quiet: Duration,
    timing: &Timing,
) -> Option<ExpectedStatus> {
    let can_meet = !there.engine.has_left() && cluster.active_seeds() > 1;
    if !can_meet {
        return None;
    }

    let was_settled = cluster.timeline.quiet_before() >= SETTLED && has_old_seed(cluster, here.since.max(there.since));
    let bound = if was_settled { timing.start_with_running_seed() } else { timing.start() };
    if quiet < bound {
        return None;
    }

    // A server that only just met the subject need not report its move.
    if !was_settled && member.is_some_and(|member| is_up_to_date(&member.record, member.status, &there.engine)) {
        return None;
    }
    Some(ExpectedStatus::Runs)
}

/// Whether the observer's entry for a running subject is current, and it has reported the subject's last move.
fn knows_all_of<D: Document>(cluster: &Cluster<D>, here: &Running<D>, subject: usize) -> bool {
    let Some(there) = &cluster.nodes[subject].running else { return false };
    let Some((known, status)) = here.engine.record_and_status(&cluster.id_of(subject)) else { return false };
    is_up_to_date(known, status, &there.engine) && has_reported_move(cluster, here, subject, known)
}

/// A long-running observer must report an address change.
fn has_reported_move<D: Document>(cluster: &Cluster<D>, here: &Running<D>, subject: usize, known: &Record) -> bool {
    cluster.nodes[subject].moved_at.since(here.since) < SETTLED || here.moved.get(&known.node) == Some(&known.addresses)
}

/// Judges an entry for a subject that is down. Returns the expected status if the entry has missed its deadline.
fn missed_end<D: Document>(
    cluster: &Cluster<D>,
    member: &Member,
    subject: usize,
    quiet: Duration,
    timing: &Timing,
) -> Option<ExpectedStatus> {
    let end = cluster.timeline.end_of(subject)?;
    if is_due_to_be_forgotten(cluster, end, quiet, timing) {
        return Some(ExpectedStatus::Forgotten);
    }
    if quiet < detection_bound(cluster, end, timing)? {
        return None;
    }

    let (status, due) = if end.left_gracefully {
        (Status::Left, ExpectedStatus::Left)
    } else {
        (Status::Failed, ExpectedStatus::Failed)
    };
    // The status must date from this end, not an earlier one. Gossiped ages are whole seconds.
    let is_known = member.status == status && member.since + AGE_STEP >= end.at;
    if is_known { None } else { Some(due) }
}

/// How soon all servers must know that a process has ended; `None` if no bound applies.
fn detection_bound<D: Document>(cluster: &Cluster<D>, end: ProcessEnd, timing: &Timing) -> Option<Duration> {
    if cluster.timeline.quiet_before() < SETTLED {
        return None;
    }

    // If no running server has seen the end, each waits for the members of its previous run before it gives them up.
    let has_seen_end = |node: usize| cluster.active(node).is_some_and(|here| here.since <= end.at);
    if !(0..cluster.nodes.len()).any(has_seen_end) {
        return (!end.left_gracefully).then(|| timing.config.restored_grace + timing.silence());
    }

    if end.left_gracefully {
        return Some(timing.leave());
    }
    if many_are_down(cluster) {
        return None;
    }

    match end.how {
        End::Power => Some(timing.silence()),
        End::Clean | End::Killed => Some(timing.refusal()),
    }
}

fn many_are_down<D: Document>(cluster: &Cluster<D>) -> bool {
    cluster.nodes.iter().filter(|node| node.running.is_none()).count() >= MANY_DOWN
}

/// Whether the subject has been down for so long that its entry must have expired.
///
/// A restart resets a server's expiry timer, so expiry is due only if some server has run since before the crash.
fn is_due_to_be_forgotten<D: Document>(
    cluster: &Cluster<D>,
    end: ProcessEnd,
    quiet: Duration,
    timing: &Timing,
) -> bool {
    let retention = if end.left_gracefully { timing.config.left_retention } else { timing.config.failed_retention };
    let time_to_detect = timing.silence() + timing.spread() + AGE_STEP;
    let time_to_inform_restarted = timing.start_with_running_seed() + timing.round();
    let has_run_since_before_end =
        |node: usize| cluster.active(node).is_some_and(|here| here.since + SETTLED <= end.at);
    !many_are_down(cluster)
        && quiet >= time_to_inform_restarted
        && cluster.now.since(end.at) >= retention + time_to_detect + time_to_inform_restarted
        && (0..cluster.nodes.len()).any(has_run_since_before_end)
}

/// Whether some active seed had already run for [`SETTLED`] at the time `by`.
fn has_old_seed<D: Document>(cluster: &Cluster<D>, by: Instant) -> bool {
    let is_old = |seed: usize| cluster.active(seed).is_some_and(|seed| by.since(seed.since) >= SETTLED);
    (0..cluster.nodes.len().min(SEEDS)).any(is_old)
}

/// Whether an entry shows a server as alive, with its current process and addresses.
fn is_up_to_date<D: Document>(known: &Record, status: Status, there: &Engine<D>) -> bool {
    let theirs = &there.me().record;
    status == Status::Alive && known.boot == theirs.boot && known.addresses == theirs.addresses
}

fn describe(member: &Member) -> String {
    let record = &member.record;
    format!("{:?} since {}, at {:?}, {}", member.status, member.since, record.addresses, record.incarnation)
}

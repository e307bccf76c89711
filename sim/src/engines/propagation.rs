//! Checks membership propagation deadlines during quiet periods.

use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::{Member, Record, Status};
use knot_engine::{Engine, Instant};

use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;
use crate::checker::propagation::{Due, Timing};
use crate::models::node::Running;
use crate::observation::watch::End;
use crate::scenario::SEEDS;

/// The quiet time required before a crash for the tight bounds to apply.
const SETTLED: Duration = Duration::from_secs(20);
/// The resolution of gossiped ages.
const AGE_STEP: Duration = Duration::from_secs(1);
/// With this many servers down, the survivors may assume that they are partitioned.
const MANY: usize = 3;

/// (Observer, subject), expected status, actual status.
type Late = ((usize, usize), Due, String);

/// Start count, last move and view hash.
type ViewKey = (u32, Instant, u64);

#[derive(Debug, Default)]
pub(super) struct Propagation {
    /// The state at the last complete check; lets unchanged states be skipped.
    complete: Option<Vec<ViewKey>>,
}

impl Propagation {
    pub(super) fn forget_complete(&mut self) {
        self.complete = None;
    }

    pub(super) fn check_propagation<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>) {
        let Some((quiet, timing)) = cluster.quiet() else { return };
        if quiet < timing.goodbye() {
            return;
        }
        let view_keys = view_keys(cluster);
        if view_keys.is_some() && view_keys == self.complete {
            return;
        }
        let mut late = overdue(cluster, quiet, &timing);
        let is_one = |late: &[Late]| late.windows(2).all(|pair| pair[0].0.0 == pair[1].0.0);
        if !late.is_empty() && is_one(&late) {
            late = overdue(cluster, quiet.saturating_sub(timing.left_out()), &timing);
        }
        if late.is_empty() && quiet >= timing.start() + timing.silence() {
            let views: Vec<(usize, u64)> = (0..cluster.nodes.len())
                .filter_map(|node| Some((node, cluster.active(node)?.engine.view_hash())))
                .collect();
            checker::propagation::check_views(cx, &views, quiet);
            self.complete = view_keys;
        }
        for (pair, due, known) in late {
            checker::propagation::report_unknown(cx, pair, due, &known, quiet);
        }
    }
}

/// `None` unless all servers are running.
fn view_keys<D: Document>(cluster: &Cluster<D>) -> Option<Vec<ViewKey>> {
    let view_key = |node: usize| {
        let here = cluster.active(node)?;
        Some((here.start, cluster.nodes[node].moved_at, here.engine.view_hash()))
    };
    (0..cluster.nodes.len()).map(view_key).collect()
}

fn overdue<D: Document>(cluster: &Cluster<D>, quiet: Duration, timing: &Timing) -> Vec<Late> {
    let all = 0..cluster.nodes.len();
    let pairs = all.clone().flat_map(|observer| all.clone().map(move |subject| (observer, subject)));
    let late = pairs.filter(|(observer, subject)| observer != subject).filter_map(|(observer, subject)| {
        let (due, known) = unknown(cluster, cluster.active(observer)?, subject, quiet, timing)?;
        Some(((observer, subject), due, known))
    });
    late.collect()
}

/// The expected and actual status, if a view is overdue.
fn unknown<D: Document>(
    cluster: &Cluster<D>,
    here: &Running<D>,
    subject: usize,
    quiet: Duration,
    timing: &Timing,
) -> Option<(Due, String)> {
    if knows_all_of(cluster, here, subject) {
        return None;
    }
    let member = here.engine.member(&cluster.id_of(subject));
    let (due, is_known) = match &cluster.nodes[subject].running {
        Some(there) if !there.engine.has_left() => {
            let met = cluster.timeline.quiet_before() >= SETTLED && has_old_seed(cluster, here.since.max(there.since));
            let bound = if met { timing.start_among_others() } else { timing.start() };
            let can_meet = cluster.active_seeds() > 1;
            if quiet < bound || !can_meet {
                return None;
            }
            // A server that only just met the subject need not report its move.
            let is_known = |member: &Member| is_up_to_date((&member.record, member.status), &there.engine);
            (Due::Runs, !met && member.as_ref().is_some_and(is_known))
        }
        Some(_) => return None,
        None if is_due_to_be_forgotten(cluster, subject, quiet, timing) => (Due::Forgotten, member.is_none()),
        None => is_known_gone(cluster, member.as_ref()?, subject, quiet, timing)?,
    };
    let known = || member.as_ref().map_or_else(|| "not known".to_owned(), describe);
    (!is_known).then(|| (due, known()))
}

/// The fast path, which avoids computing bounds.
fn knows_all_of<D: Document>(cluster: &Cluster<D>, here: &Running<D>, subject: usize) -> bool {
    let there = cluster.nodes[subject].running.as_ref();
    there.zip(here.engine.record_and_status(&cluster.id_of(subject))).is_some_and(|(there, known)| {
        is_up_to_date(known, &there.engine) && has_reported_move(cluster, here, subject, known.0)
    })
}

/// A long-running observer must report an address change.
fn has_reported_move<D: Document>(cluster: &Cluster<D>, here: &Running<D>, subject: usize, known: &Record) -> bool {
    cluster.nodes[subject].moved_at.since(here.since) < SETTLED || here.moved.get(&known.node) == Some(&known.addresses)
}

fn is_known_gone<D: Document>(
    cluster: &Cluster<D>,
    member: &Member,
    subject: usize,
    quiet: Duration,
    timing: &Timing,
) -> Option<(Due, bool)> {
    let (due, end, at) = *cluster.timeline.end_of(subject)?;
    let settled = cluster.timeline.quiet_before() >= SETTLED;
    let bound = match (due, end) {
        (Due::Left, _) => timing.goodbye(),
        _ if !settled || many_are_down(cluster) => return None,
        (_, End::Power) => timing.silence(),
        (_, End::Clean | End::Killed) => timing.refusal(),
    };
    if quiet < bound || !settled {
        return None;
    }
    let is_known = match due {
        Due::Left => member.status == Status::Left,
        Due::Failed | Due::Runs | Due::Forgotten => member.status == Status::Failed,
    };
    // Gossiped ages are whole seconds.
    Some((due, is_known && member.since + AGE_STEP >= at))
}

fn many_are_down<D: Document>(cluster: &Cluster<D>) -> bool {
    cluster.nodes.iter().filter(|node| node.running.is_none()).count() >= MANY
}

/// A restart resets a server's expiry timer, so expiry is due only if some server has run since before the crash.
fn is_due_to_be_forgotten<D: Document>(cluster: &Cluster<D>, subject: usize, quiet: Duration, timing: &Timing) -> bool {
    let Some((due, _, at)) = cluster.timeline.end_of(subject) else { return false };
    let retention = if *due == Due::Left { timing.config.left_retention } else { timing.config.failed_retention };
    let noticed = timing.silence() + timing.spread() + AGE_STEP;
    let reported = timing.start_among_others() + timing.round();
    let remembers = |node: usize| cluster.active(node).is_some_and(|here| here.since + SETTLED <= *at);
    !many_are_down(cluster)
        && quiet >= reported
        && cluster.now.since(*at) >= retention + noticed + reported
        && (0..cluster.nodes.len()).any(remembers)
}

fn has_old_seed<D: Document>(cluster: &Cluster<D>, by: Instant) -> bool {
    let is_old = |seed: usize| cluster.active(seed).is_some_and(|seed| by.since(seed.since) >= SETTLED);
    (0..cluster.nodes.len().min(SEEDS)).any(is_old)
}

fn is_up_to_date<D: Document>((known, status): (&Record, Status), there: &Engine<D>) -> bool {
    let theirs = &there.me().record;
    status == Status::Alive && known.boot == theirs.boot && known.addresses == theirs.addresses
}

fn describe(member: &Member) -> String {
    let record = &member.record;
    format!("{:?} since {}, at {:?}, {}", member.status, member.since, record.addresses, record.incarnation)
}

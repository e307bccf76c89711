//! Starts, crashes and leaves reach all servers in bounded time.
//!
//! The bounds follow from the membership configuration. They assume a healthy network and count from the last fault,
//! start or stop.
//!
//! A *view* is the member table of one server. Servers compare hashes of their views, and sync the tables if they
//! differ.
//!
//! [`Timing`] computes the bounds. The caller waits for them, and then uses the functions below to check and report.
//! `quiet` is the time without faults, a *stream* is a peer session, and a *seed* is a server through which others
//! join.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use knot_engine::NodeId;
use knot_engine::membership::{Config, Status};

use super::{Context, Invariant};

/// Allowance for local work, such as a commit.
const LOCAL_WORK: Duration = Duration::from_millis(300);
/// The round trips to connect, shake hands and sync the member tables.
const CONNECT_ROUND_TRIPS: u32 = 6;
/// Extra gossip rounds for servers that random selection missed.
const EXTRA_GOSSIP_ROUNDS: u32 = 6;
/// A direct and an indirect probe.
const PROBE_STEPS: u32 = 2;
/// How long view hashes must differ before a server syncs.
const DIFFERS_FOR: Duration = Duration::from_secs(3);
/// Probe intervals until a server has seen two view hashes.
const PROBES_TO_SEE_TWO_VIEWS: u32 = 2;
/// One probe in this many has a random target.
const RANDOM_PROBE_EVERY: u32 = 10;

/// The cluster parameters that determine the bounds.
#[derive(Clone, Debug)]
pub(crate) struct Timing {
    pub(crate) config: Config,
    pub(crate) nodes: usize,
    /// The most members that one server monitors.
    pub(crate) watched: usize,
    /// The longest round trip plus one commit.
    pub(crate) round_trip: Duration,
}

impl Timing {
    /// Time for gossip to reach all servers. Each round but the last few at least doubles the informed servers.
    pub(crate) fn spread(&self) -> Duration {
        let rounds = self.nodes.max(2).ilog2() + 1 + EXTRA_GOSSIP_ROUNDS;
        (self.config.gossip_interval + self.round_trip / 2) * rounds
    }

    /// Extra time for a server that gossip missed to notice that its view differs.
    pub(crate) fn missed_gossip(&self) -> Duration {
        // Gossip goes to every other server, so it misses none.
        if self.nodes <= self.config.gossip_fanout + 1 {
            return Duration::ZERO;
        }
        DIFFERS_FOR + self.config.probe_interval * PROBES_TO_SEE_TWO_VIEWS + self.round_trip * 2
    }

    /// Time to learn of a start, including one failed attempt to reach a seed.
    pub(crate) fn start(&self) -> Duration {
        self.config.seed_retry + self.config.connect_timeout + self.start_with_running_seed()
    }

    /// Time to learn of a start if a seed is already running.
    pub(crate) fn start_with_running_seed(&self) -> Duration {
        self.round_trip * CONNECT_ROUND_TRIPS + self.spread() + LOCAL_WORK
    }

    /// Time to learn of a graceful leave.
    pub(crate) fn leave(&self) -> Duration {
        self.round_trip + self.spread() + LOCAL_WORK
    }

    /// Time to detect a dead process on a live host: streams break, reconnects are refused, and two servers confirm it.
    pub(crate) fn refusal(&self) -> Duration {
        self.config.connect_retry_min * 2 + self.round_trip * CONNECT_ROUND_TRIPS + self.spread() + LOCAL_WORK
    }

    /// Time to detect a dead machine: a probe round, both probe timeouts and a confirmed suspicion.
    pub(crate) fn silence(&self) -> Duration {
        let suspicion = self.config.suspicion_min * (1 + self.nodes.max(10).ilog10());
        self.round() + self.config.cross_zone_timeout_max * PROBE_STEPS + suspicion + self.spread() + LOCAL_WORK
    }

    /// Time to open a stream: a premature attempt, a retry and the wait for the peer to connect first.
    pub(crate) fn stream(&self) -> Duration {
        let Config { connect_timeout, connect_retry_max, connect_courtesy, .. } = self.config;
        connect_timeout + connect_retry_max + connect_courtesy + self.start()
    }

    /// Time to probe every monitored member. It allows for two passes over them, one more probe, and the random probes
    /// in between.
    pub(crate) fn round(&self) -> Duration {
        let probes = 2 * u32::try_from(self.watched).unwrap_or(u32::MAX) + 1;
        self.config.probe_interval * probes * (RANDOM_PROBE_EVERY + 1) / RANDOM_PROBE_EVERY
    }
}

/// The status that a member should have by now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedStatus {
    Runs,
    Left,
    Failed,
    /// Gone for longer than the retention.
    Forgotten,
}

impl fmt::Display for ExpectedStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Runs => "runs",
            Self::Left => "has left",
            Self::Failed => "is dead",
            Self::Forgotten => "has expired",
        })
    }
}

/// All servers must have the same view hash after `quiet` without faults. `views` pairs each server with its hash.
pub(crate) fn check_views(cx: &mut Context<'_>, views: &[(usize, u64)], quiet: Duration) {
    let Some(((first, view), others)) = views.split_first() else { return };
    if let Some((node, other)) = others.iter().find(|(_, other)| other != view) {
        cx.report(Invariant::KnownInTime, *node, || {
            format!("after {quiet:?} without faults its view is {other:x}, but n{first} has {view:x}")
        });
    }
}

/// Membership events must agree with the member list. `reported` has the status in each member's latest event.
pub(crate) fn check_member_events(
    cx: &mut Context<'_>,
    node: usize,
    reported: &BTreeMap<NodeId, Status>,
    members: impl Iterator<Item = (NodeId, Status)>,
) {
    for (member, status) in members {
        if reported.get(&member) != Some(&status) {
            cx.report(Invariant::ViewsAgree, node, || {
                format!("it shows {member} as {status:?}, but its last event said {:?}", reported.get(&member))
            });
            return;
        }
    }
}

/// An entry of a membership view that is still wrong after its deadline.
#[derive(Debug)]
pub(crate) struct StaleEntry {
    pub(crate) observer: usize,
    pub(crate) subject: usize,
    pub(crate) due: ExpectedStatus,
    /// What the observer's table says about the subject.
    pub(crate) seen_as: String,
}

pub(crate) fn report_stale(cx: &mut Context<'_>, entry: StaleEntry, quiet: Duration) {
    let StaleEntry { observer, subject, due, seen_as } = entry;
    cx.report(Invariant::KnownInTime, observer, || {
        format!("n{subject} {due}, but after {quiet:?} without faults it is seen as {seen_as}")
    });
}

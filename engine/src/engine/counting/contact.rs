//! Tells whether this node would have heard of new writes.
//!
//! An idle cluster sends no counts, so a node takes silence for "nothing new". That is safe only while the node is in
//! contact: it has received a message from some member in the last few seconds.
//!
//! After a start or a longer silence, the node must also learn what it has missed. It is informed once it has received
//! the table of one informed peer, or the tables of all its neighbours.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::identity::NodeId;
use crate::membership::{Config, Membership};
use crate::time::Instant;
use crate::wire::counts::TableSource;

/// A shorter silence is only a few lost probes.
const SILENCE_MIN: Duration = Duration::from_secs(4);
/// The same, in probe intervals.
const SILENT_PROBES: u32 = 4;

#[derive(Debug)]
pub(super) struct Contact {
    /// Whether this node exchanges counts at all. That needs a retention, and a wire version that has them.
    is_counting: bool,
    probe_interval: Duration,
    silence_max: Duration,
    last_heard: Option<Instant>,
    /// When the present contact began.
    since: Instant,
    is_informed: bool,
    /// While this node is not informed: the peers that have sent their tables in the present contact.
    answered: BTreeSet<NodeId>,
    origin: Origin,
}

/// How this node has learned about its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Origin {
    /// This node is new, and no table has told it yet.
    Unknown,
    /// This node is new, and has joined through this restored server, which had not met its cluster.
    Restored(NodeId),
    Cluster,
}

impl Contact {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            is_counting: false,
            probe_interval: config.probe_interval,
            silence_max: SILENCE_MIN.max(config.probe_interval * SILENT_PROBES),
            last_heard: None,
            since: Instant::ZERO,
            is_informed: false,
            answered: BTreeSet::new(),
            origin: Origin::Unknown,
        }
    }

    /// `origin` is what the previous run has stored.
    pub(super) const fn begin_counting(&mut self, origin: Origin) {
        self.origin = origin;
        self.is_counting = true;
    }

    pub(super) const fn is_counting(&self) -> bool {
        self.is_counting
    }

    pub(super) const fn origin(&self) -> Origin {
        self.origin
    }

    /// The restored server through which alone a new node knows its cluster. Retiring that server ends the wait.
    pub(super) fn followed_server(&self, membership: &Membership, is_established: bool) -> Option<NodeId> {
        let Origin::Restored(server) = self.origin else { return None };
        if is_established || membership.expected_record(&server).is_none() { None } else { Some(server) }
    }

    /// Notes a message of any member. Returns whether it ends a silence.
    pub(super) fn hear(&mut self, now: Instant) -> bool {
        let was_silent = !self.lasts(now);
        if was_silent {
            self.since = now;
            self.is_informed = false;
            self.answered.clear();
        }
        self.last_heard = Some(now);
        was_silent
    }

    pub(super) fn lasts(&self, now: Instant) -> bool {
        self.last_heard.is_some_and(|heard| now.since(heard) <= self.silence_max)
    }

    /// How long a reachable member can stay silent. This node probes each of its `peers` once in a round, and changes
    /// the order for each round, so two probes of one member can be two rounds apart.
    pub(super) fn member_silence_max(&self, peers: usize) -> Duration {
        let probes = u32::try_from(2 * peers).unwrap_or(u32::MAX);
        self.silence_max.max(self.probe_interval.saturating_mul(probes))
    }

    /// Whether this node has been in contact from that time until it last heard a member.
    pub(super) fn covers(&self, at: Instant) -> bool {
        self.since <= at
    }

    pub(super) fn has_heard_after(&self, at: Instant) -> bool {
        self.last_heard > Some(at)
    }

    pub(super) const fn is_informed(&self) -> bool {
        self.is_informed
    }

    pub(super) fn has_answer_of(&self, peer: NodeId) -> bool {
        self.is_informed || self.answered.contains(&peer)
    }

    /// Notes that a peer has sent its table, for which this node asked at that time.
    pub(super) fn note_table(&mut self, peer: NodeId, asked_at: Instant, source: TableSource) {
        self.origin = match (source, self.origin) {
            (TableSource::Informed, _) => Origin::Cluster,
            (TableSource::Restored(server), Origin::Unknown) => Origin::Restored(server),
            // The restored server has met its cluster since. Any other uninformed peer may be new itself.
            (TableSource::Uninformed, Origin::Restored(server)) if server == peer => Origin::Cluster,
            (TableSource::Restored(_) | TableSource::Uninformed, origin) => origin,
        };

        if self.covers(asked_at) && !self.is_informed && !matches!(source, TableSource::Restored(_)) {
            self.answered.insert(peer);
            self.is_informed = source == TableSource::Informed;
        }
    }

    /// Counts this node as informed if all these neighbours have answered, and at least one peer has.
    pub(super) fn settle(&mut self, mut neighbours: impl Iterator<Item = NodeId>) {
        if !self.is_informed && !self.answered.is_empty() {
            self.is_informed = neighbours.all(|peer| self.answered.contains(&peer));
        }

        // New servers have founded a cluster.
        if self.is_informed && self.origin == Origin::Unknown {
            self.origin = Origin::Cluster;
        }
    }
}

//! Explains to operators why a member's status has changed.
//!
//! A node accuses a member when it cannot reach it, and a running member refutes that. A [`Standing`] is the status
//! that an update reports, with its accuser.

use std::time::Duration;

use super::Status;
use super::core::Core;
use super::entry::Entry;
use super::message::Standing;
use super::suspicion::Suspicion;
use crate::identity::NodeId;
use crate::time::Instant;

/// Why a member's status changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// Newly discovered.
    Met,
    /// Known from the previous run, and now confirmed.
    HeardAgain,
    /// Restarted.
    Started,
    /// Refuted an accusation.
    Denied,
    /// Suspected or declared failed, because nodes could not reach it.
    Accused(Accusation),
    /// Known from the previous run, and silent since.
    Unheard,
    /// Left gracefully.
    Goodbye,
    /// Removed by force-leave.
    TakenOut {
        /// The node that ordered the force-leave.
        by: NodeId,
    },
    /// Evicted.
    ShutOut,
}

/// Which nodes failed to reach a member. Lists are sorted and hold at most 17 ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accusation {
    /// The node that raised the suspicion or declared the failure. A node may declare a failure without having probed
    /// the member.
    pub by: Option<NodeId>,
    /// Nodes that got "connection refused".
    pub refused: Vec<NodeId>,
    /// Nodes that got no reply.
    pub unanswered: Vec<NodeId>,
    /// Time since the last direct contact.
    pub unheard_for: Option<Duration>,
}

impl Evidence {
    /// The node that caused the change.
    #[must_use]
    pub const fn by(&self) -> Option<NodeId> {
        match self {
            Self::Accused(accusation) => accusation.by,
            Self::TakenOut { by } => Some(*by),
            Self::Met
            | Self::HeardAgain
            | Self::Started
            | Self::Denied
            | Self::Unheard
            | Self::Goodbye
            | Self::ShutOut => None,
        }
    }

    /// The details of [`Self::Accused`]; `None` for any other evidence.
    #[must_use]
    pub const fn accusation(&self) -> Option<&Accusation> {
        if let Self::Accused(accusation) = self { Some(accusation) } else { None }
    }

    /// All nodes that the evidence names.
    pub fn witnesses(&self) -> impl Iterator<Item = NodeId> {
        let accusers = self
            .accusation()
            .into_iter()
            .flat_map(|accusation| accusation.refused.iter().chain(&accusation.unanswered));
        self.by().into_iter().chain(accusers.copied())
    }
}

/// How an update has changed a member. The status may have stayed the same.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transition {
    /// `None` for a new member.
    pub(super) from: Option<Status>,
    pub(super) to: Status,
    /// The member was known only from this node's previous run.
    pub(super) was_restored: bool,
    /// The member is new or has restarted.
    pub(super) is_new_boot: bool,
}

impl Transition {
    pub(super) fn changes_status(self) -> bool {
        self.from != Some(self.to)
    }

    /// Whether the member had failed or left.
    pub(super) const fn was_gone(self) -> bool {
        matches!(self.from, Some(Status::Failed | Status::Left))
    }
}

/// Explains a transition that the table already shows.
pub(super) fn evidence(
    core: &Core,
    suspicion: Option<&Suspicion>,
    node: &NodeId,
    transition: Transition,
    standing: &Standing,
    now: Instant,
) -> Evidence {
    let Some(entry) = core.table.get(node) else {
        return Evidence::Met;
    };

    match entry.status {
        Status::Alive if transition.from.is_none() => Evidence::Met,
        Status::Alive if transition.is_new_boot => Evidence::Started,
        Status::Alive if transition.was_restored => Evidence::HeardAgain,
        Status::Alive => Evidence::Denied,
        Status::Suspect | Status::Failed => Evidence::Accused(accusation_of(suspicion, entry, standing, now)),
        Status::Left if core.evicted().contains(node) => Evidence::ShutOut,
        Status::Left => standing.accuser.map_or(Evidence::Goodbye, |by| Evidence::TakenOut { by }),
    }
}

fn accusation_of(suspicion: Option<&Suspicion>, entry: &Entry, standing: &Standing, now: Instant) -> Accusation {
    let suspicion = suspicion.filter(|suspicion| suspicion.version == entry.version());
    let mut refused = suspicion.map(|suspicion| suspicion.refused.clone()).unwrap_or_default();
    let mut accusers = suspicion.map(|suspicion| suspicion.accusers.clone()).unwrap_or_default();

    // A node can declare a failure without having probed.
    if standing.refused {
        refused.extend(standing.accuser);
    } else if entry.status == Status::Suspect {
        accusers.extend(standing.accuser);
    }

    Accusation {
        by: standing.accuser,
        unanswered: accusers.difference(&refused).copied().collect(),
        refused: refused.into_iter().collect(),
        unheard_for: entry.contact().last_seen.map(|seen| now.since(seen)),
    }
}

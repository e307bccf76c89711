//! The grants and revocations of single rights, and what the servers have allowed in the end.

use std::collections::BTreeMap;

use knot_engine::Instant;

use crate::swarm::scenario::{Revocable, Step};

/// A claim, and the role that it gives. That role admits a user, and allows nothing.
pub(crate) const ADMITTED: &str = "admitted";
/// A claim, and the role that it gives. That role requires a second factor.
pub(crate) const GUARD: &str = "guard";

#[derive(Debug, Default)]
pub(crate) struct Revocations {
    pub(crate) holders: BTreeMap<Revocable, Holder>,
    pub(crate) changes: Vec<RightChange>,
    pub(crate) probes: Vec<Probe>,
}

/// The ids of the records that one kind of right involves, and a session of its user.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holder {
    pub(crate) user: String,
    pub(crate) role: String,
    pub(crate) group: String,
    pub(crate) template: String,
    pub(crate) token: String,
    pub(crate) session: String,
}

/// A step that the server has not refused.
#[derive(Clone, Debug)]
pub(crate) struct RightChange {
    pub(crate) step: Step,
    pub(crate) sent: Instant,
    /// `None` if the outcome is unknown.
    pub(crate) acknowledged: Option<Instant>,
    /// The session that it has started.
    pub(crate) session: Option<String>,
}

/// Whether a server has allowed a right, once all were in sync.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) kind: Revocable,
    pub(crate) node: usize,
    pub(crate) at: Instant,
    /// The session that was tried, if the right is one.
    pub(crate) session: Option<String>,
    /// The server has just been asked to give the right again.
    pub(crate) follows_grant: bool,
    pub(crate) is_allowed: bool,
}

//! The invariants and their checkers, one file each.
//!
//! Some checkers enforce performance budgets: traffic (`amplification`, `idle`, `needless_repair`), latency (`spread`,
//! `propagation`, `connected`, `refutation`, `fenced`, `convergence`) and memory (`queues`).

mod account;
mod acknowledged;
mod amplification;
mod causal;
mod clocks;
mod connected;
mod connectivity;
mod content;
mod convergence;
mod counters;
mod deleted;
mod durability;
mod edited;
mod entitlement;
mod eviction;
mod feed;
mod fenced;
mod forged;
mod histories;
mod honest;
mod identity;
mod idle;
mod laws;
mod membership;
mod needless_repair;
mod phantom;
mod promised;
mod propagation;
mod push_acks;
mod queues;
mod reads;
mod refutation;
mod replay;
mod saved_members;
mod spread;
mod trimmed;
mod values;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use knot_engine::{ChangeHash, Instant};
use serde::Serialize;

pub use self::account::Account;
pub(crate) use self::amplification::ANNOUNCE_AFTER;
pub(crate) use self::amplification::TrafficUse;
pub use self::amplification::{ENVELOPE_BYTES_MAX, MEETING_BYTES_MAX};
pub(crate) use self::clocks::Clocks;
pub use self::connected::RECONNECT_WITHIN;
pub(crate) use self::connectivity::STREAMS_MIN;
#[cfg(any(feature = "l2", feature = "l3"))]
pub(crate) use self::content::leak_in;
pub use self::convergence::settle_bound;
pub(crate) use self::convergence::{REST, Replica, Seen, root_gap};
pub(crate) use self::counters::Tally;
pub(crate) use self::edited::Shown;
#[cfg(any(feature = "l2", feature = "l3"))]
pub(crate) use self::edited::{Past, etag_of};
pub use self::fenced::FENCED_WITHIN;
pub(crate) use self::idle::Sent;
pub use self::idle::{
    IDLE_AFTER, IDLE_DATAGRAM_BYTES_MAX, IDLE_DATAGRAM_BYTES_MIN, IDLE_FOR, IDLE_FRAME_BYTES_MAX, KNOCKS_BYTES_MAX,
};
pub(crate) use self::idle::{IDLE_AFTER_LARGE, IDLE_FOR_LARGE};
pub(crate) use self::membership::Observation;
pub use self::membership::{ACCURACY_GRACE, LOSS_ENVELOPE, PAUSE_ENVELOPE};
pub(crate) use self::needless_repair::NEEDLESS_AFTER;
#[cfg(any(feature = "l2", feature = "l3"))]
pub(crate) use self::phantom::written_fields;
pub(crate) use self::propagation::{Due, Timing};
pub(crate) use self::queues::is_persist_full;
#[cfg(any(feature = "l2", feature = "l3"))]
pub(crate) use self::queues::{is_emptied, queue_max};
pub(crate) use self::spread::spread_within;
pub(crate) use self::trimmed::Trimmed;
use crate::ledger::Ledger;
use crate::scenario::Promises;
use crate::tap::{ChangeNo, Tap};

/// A property that every run checks. [`Invariant::promise`] defines each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Invariant {
    /// An acknowledged write reaches every replica, despite crashes.
    AcknowledgedKept,
    /// A write is acknowledged only once it is durable locally and on the requested number of peers.
    DurableBeforeAcknowledged,
    /// A server sends a change only after storing it durably.
    DurableBeforeSent,
    /// An actor and a sequence number identify exactly one change.
    ActorSeqUnique,
    /// A log contains the dependencies of all its changes.
    LogClosed,
    /// A document is deleted exactly when all its heads are deletes.
    DeletedStaysDeleted,
    /// Every value comes from a client's write that was not refused.
    NoPhantom,
    /// A zone's documents never leave it.
    ScopeEntitlement,
    /// After faults stop, all replicas become equal in bounded time.
    Convergence,
    /// Every edit and read gets a result or an error.
    Answered,
    /// After faults stop, every view soon lists exactly the live servers.
    MembershipComplete,
    /// A running, reachable server is not declared failed.
    MembershipAccurate,
    /// In a healthy cluster, starts, moves, crashes and leaves propagate in bounded time.
    KnownInTime,
    /// Each server probes its peers, measures round trips and keeps enough streams.
    HeardInTime,
    /// The member table is persisted, so a restart needs no seed.
    MembersRemembered,
    /// In a healthy cluster, writes are replicated and confirmed without delay.
    SpreadInTime,
    /// Every reachable server drops a suspicion once it is refuted.
    DenialHeard,
    /// An honest server's messages are never dropped as forged or malformed.
    HonestBelieved,
    /// Created users exist under unique names, deletions and revocations are final, and no server removes its last
    /// known administrator.
    Accounts,
    /// A space runs only where requested and once per start, even if its container is removed. Deletion leaves nothing
    /// behind. All servers eventually report where it actually runs.
    Spaces,
    /// An evicted server receives only the eviction notice from servers that know of it.
    ShutOut,
    /// Running servers that can reach each other have a stream.
    Connected,
    /// A server's reads include the writes that it has acknowledged.
    ReadsOwnWrites,
    /// A read that shows a write also shows the writes that it depends on.
    CausalReads,
    /// Datagrams carry no documents, and sealed traffic contains no plaintext.
    NoPlaintext,
    /// Replaying a server's log gives the state that it serves.
    ReplayEqual,
    /// A write costs little more traffic than its size per replica.
    Amplification,
    /// Equal replicas are not repaired repeatedly.
    RepairsNeeded,
    /// Reads return only durable data.
    DurableBeforeShown,
    /// The change feed lists every document once, in its latest state.
    FeedComplete,
    /// Lists, view hashes, sync status and counters agree with the actual state.
    ViewsAgree,
    /// Clock offset estimates are accurate to half a round trip.
    ClocksCompared,
    /// A server does not suspect a member that it heard from during the probe.
    EvidenceHeld,
    /// An honest server's changes are never quarantined.
    HonestAccepted,
    /// All servers judge forged changes by the same rules, in any arrival order.
    ForgedJudged,
    /// Edits follow RFC 6902, RFC 7396, the limits and the laws of merging; an etag denotes one state.
    EditedAsAsked,
    /// A conditional edit applies exactly when its precondition holds.
    PreconditionHeld,
    /// A process is fenced only if it has a duplicate.
    NotFenced,
    /// Exactly one of two duplicate processes is fenced, in bounded time.
    OneStepsBack,
    /// A fenced process refuses writes.
    FencedTakesNone,
    /// An idle cluster stays within its traffic budget.
    Idle,
    /// Every queue stays under its limit and drains when the server is idle.
    QueuesBounded,
    /// The run meets the scenario's own time limits.
    Promised,
    /// The application's own checks pass.
    Application,
    /// The engine never loops on a timer or produces endless output.
    Progress,
    /// This run fails on purpose, to test failure reporting.
    Canary,
    /// The engine never panics on any input.
    NoPanic,
    /// Expired history is dropped, but only once no member can send a concurrent change.
    HistoryBounded,
}

impl Invariant {
    /// The invariant's definition, for reports.
    #[must_use]
    pub fn promise(self) -> &'static str {
        match self {
            Self::AcknowledgedKept => "An acknowledged write reaches every replica, despite crashes.",
            Self::DurableBeforeAcknowledged => {
                "A write is acknowledged only once it is durable locally and on the requested number of peers."
            }
            Self::DurableBeforeSent => "A server sends a change only after storing it durably.",
            Self::ActorSeqUnique => "An actor and a sequence number identify exactly one change.",
            Self::LogClosed => "A log contains the dependencies of all its changes.",
            Self::DeletedStaysDeleted => "A document is deleted exactly when all its heads are deletes.",
            Self::NoPhantom => "Every value comes from a client's write that was not refused.",
            Self::ScopeEntitlement => "A zone's documents never leave it.",
            Self::Convergence => "After faults stop, all replicas become equal in bounded time.",
            Self::Answered => "Every edit and read gets a result or an error.",
            Self::MembershipComplete => "After faults stop, every view soon lists exactly the live servers.",
            Self::MembershipAccurate => "A running, reachable server is not declared failed.",
            Self::KnownInTime => "In a healthy cluster, starts, moves, crashes and leaves propagate in bounded time.",
            Self::HeardInTime => "Each server probes its peers, measures round trips and keeps enough streams.",
            Self::MembersRemembered => "The member table is persisted, so a restart needs no seed.",
            Self::SpreadInTime => "In a healthy cluster, writes are replicated and confirmed without delay.",
            Self::DenialHeard => "Every reachable server drops a suspicion once it is refuted.",
            Self::HonestBelieved => "An honest server's messages are never dropped as forged or malformed.",
            Self::ShutOut => "An evicted server receives only the eviction notice from servers that know of it.",
            Self::Connected => "Running servers that can reach each other have a stream.",
            Self::ReadsOwnWrites => "A server's reads include the writes that it has acknowledged.",
            Self::HonestAccepted => "An honest server's changes are never quarantined.",
            Self::ForgedJudged => "All servers judge forged changes by the same rules, in any arrival order.",
            Self::EditedAsAsked => {
                "Edits follow RFC 6902, RFC 7396, the limits and the laws of merging; an etag denotes one state."
            }
            Self::PreconditionHeld => "A conditional edit applies exactly when its precondition holds.",
            Self::NotFenced => "A process is fenced only if it has a duplicate.",
            Self::OneStepsBack => "Exactly one of two duplicate processes is fenced, in bounded time.",
            Self::FencedTakesNone => "A fenced process refuses writes.",
            Self::Idle => "An idle cluster stays within its traffic budget.",
            Self::QueuesBounded => "Every queue stays under its limit and drains when the server is idle.",
            Self::CausalReads => "A read that shows a write also shows the writes that it depends on.",
            Self::NoPlaintext => "Datagrams carry no documents, and sealed traffic contains no plaintext.",
            Self::ReplayEqual => "Replaying a server's log gives the state that it serves.",
            Self::Amplification => "A write costs little more traffic than its size per replica.",
            Self::RepairsNeeded => "Equal replicas are not repaired repeatedly.",
            Self::Promised => "The run meets the scenario's own time limits.",
            Self::Application => "The application's own checks pass.",
            Self::DurableBeforeShown => "Reads return only durable data.",
            Self::FeedComplete => "The change feed lists every document once, in its latest state.",
            Self::ViewsAgree => "Lists, view hashes, sync status and counters agree with the actual state.",
            Self::EvidenceHeld => "A server does not suspect a member that it heard from during the probe.",
            Self::ClocksCompared => "Clock offset estimates are accurate to half a round trip.",
            Self::Accounts => {
                "Created users exist under unique names, deletions and revocations are final, and no server removes \
                 its last known administrator."
            }
            Self::Spaces => {
                "A space runs only where requested and once per start, even if its container is removed. Deletion \
                 leaves nothing behind. All servers eventually report where it actually runs."
            }
            Self::HistoryBounded => "Expired history is dropped, but only once no member can send a concurrent change.",
            Self::Canary => "This run fails on purpose, to test failure reporting.",
            Self::NoPanic => "The engine never panics on any input.",
            Self::Progress => "The engine never loops on a timer or produces endless output.",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AcknowledgedKept => "acknowledged write lost",
            Self::DurableBeforeAcknowledged => "acknowledged before durable",
            Self::DurableBeforeSent => "sent before durable",
            Self::ActorSeqUnique => "(actor, seq) used twice",
            Self::LogClosed => "change without its dependencies",
            Self::DeletedStaysDeleted => "deletion and history disagree",
            Self::NoPhantom => "value that nobody wrote",
            Self::ScopeEntitlement => "document left its zone",
            Self::Convergence => "replicas differ",
            Self::Answered => "edit or read never answered",
            Self::MembershipComplete => "membership incomplete",
            Self::MembershipAccurate => "healthy member failed",
            Self::KnownInTime => "not known in time",
            Self::HeardInTime => "not heard in time",
            Self::MembersRemembered => "members forgotten",
            Self::SpreadInTime => "write spread late",
            Self::DenialHeard => "denial not heard",
            Self::HonestBelieved => "honest server disowned",
            Self::ShutOut => "an evicted server got something",
            Self::Connected => "servers not connected",
            Self::ReadsOwnWrites => "acknowledged write not shown",
            Self::CausalReads => "effect without its cause",
            Self::NoPlaintext => "plaintext in a datagram",
            Self::ReplayEqual => "log and state differ",
            Self::Amplification => "too much sent for a write",
            Self::RepairsNeeded => "repair without need",
            Self::DurableBeforeShown => "shown before durable",
            Self::FeedComplete => "change feed incomplete",
            Self::ViewsAgree => "views disagree",
            Self::ClocksCompared => "clocks compared wrongly",
            Self::EvidenceHeld => "accused without evidence",
            Self::HonestAccepted => "honest server refused",
            Self::ForgedJudged => "forged change misjudged",
            Self::EditedAsAsked => "edit not as asked",
            Self::PreconditionHeld => "precondition not held",
            Self::NotFenced => "lone process fenced",
            Self::OneStepsBack => "not one of two fenced",
            Self::FencedTakesNone => "fenced process takes writes",
            Self::Idle => "idle cluster is busy",
            Self::QueuesBounded => "queue over its limit, or not emptied",
            Self::Promised => "later than the scenario promises",
            Self::Application => "the application's promise broken",
            Self::Progress => "engine makes no progress",
            Self::Accounts => "accounts do not hold",
            Self::Spaces => "spaces do not hold",
            Self::HistoryBounded => "history dropped early or never",
            Self::Canary => "canary",
            Self::NoPanic => "engine panicked",
        })
    }
}

/// A broken invariant.
#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// The property that does not hold.
    pub invariant: Invariant,
    /// The virtual time of the detection.
    pub at_us: u64,
    /// The server on which it was detected.
    pub node: usize,
    /// What the checker saw, for people to read.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = Instant::from_micros(self.at_us);
        write!(f, "{} at {at} on n{}: {}", self.invariant, self.node, self.detail)
    }
}

/// The state of all checkers in one run.
#[derive(Debug)]
pub(crate) struct Checkers {
    pub(crate) tap: Tap,
    pub(crate) ledger: Ledger,
    pub(crate) violations: Vec<Violation>,
    identity: identity::Identity,
    reads: account::Reads,
    needless: needless_repair::Needless,
    asked: push_acks::PendingPushes,
    edits: edited::Edits,
    laws: laws::Laws,
    genesis: BTreeSet<ChangeHash>,
    node_ids: Vec<knot_engine::NodeId>,
    /// Ids of replaced machines.
    former_ids: BTreeMap<knot_engine::NodeId, usize>,
    /// Machines that run a copy of another server's data folder.
    copies: BTreeMap<usize, knot_engine::NodeId>,
    /// The changes that detached disks ever held, by owner.
    detached: Vec<(knot_engine::NodeId, BTreeSet<ChangeNo>)>,
    /// Servers outside the healed core, exempt from liveness checks.
    pub(crate) outside: BTreeSet<usize>,
    by_id: BTreeMap<knot_engine::NodeId, usize>,
    zones: Vec<String>,
    pub(crate) promises: Promises,
    /// Whether values come from the built-in workload, where each field identifies its write.
    pub(crate) values_are_own: bool,
    /// Whether concurrently created counters add up. Those of model documents do not.
    pub(crate) counters_add_up: bool,
    /// None unless the run has a retention.
    pub(crate) trimmed: Option<Trimmed>,
}

/// A run stops at its first violation but keeps a few simultaneous ones.
const VIOLATIONS_MAX: usize = 8;

impl Checkers {
    pub(crate) fn new(
        tap: Tap,
        genesis: BTreeSet<ChangeHash>,
        node_ids: Vec<knot_engine::NodeId>,
        zones: Vec<String>,
    ) -> Self {
        Self {
            tap,
            ledger: Ledger::default(),
            violations: Vec::new(),
            identity: identity::Identity::default(),
            reads: account::Reads::default(),
            needless: needless_repair::Needless::default(),
            asked: push_acks::PendingPushes::default(),
            edits: edited::Edits::default(),
            laws: laws::Laws::default(),
            genesis,
            by_id: node_ids.iter().copied().zip(0..).collect(),
            node_ids,
            former_ids: BTreeMap::new(),
            copies: BTreeMap::new(),
            detached: Vec::new(),
            outside: BTreeSet::new(),
            zones,
            promises: Promises::default(),
            values_are_own: true,
            counters_add_up: false,
            trimmed: None,
        }
    }

    /// Allows a document that no client writes.
    pub(crate) fn expect_document(&mut self, genesis: ChangeHash) {
        self.genesis.insert(genesis);
    }

    pub(crate) fn report(&mut self, invariant: Invariant, at: Instant, node: usize, detail: impl FnOnce() -> String) {
        let is_off = self.trimmed.as_ref().is_some_and(|trimmed| trimmed.turns_off(invariant));
        if self.violations.len() < VIOLATIONS_MAX && !is_off {
            self.violations.push(Violation { invariant, at_us: at.as_micros(), node, detail: detail() });
        }
    }

    /// Resolves current and former ids.
    pub(crate) fn node_of(&self, id: knot_engine::NodeId) -> Option<usize> {
        self.present(id).or_else(|| self.former_ids.get(&id).copied())
    }

    /// Resolves current ids only.
    pub(crate) fn present(&self, id: knot_engine::NodeId) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn replace(&mut self, node: usize, id: knot_engine::NodeId) {
        self.detach_disk(node);
        let former = std::mem::replace(&mut self.node_ids[node], id);
        self.by_id.remove(&former);
        self.by_id.insert(id, node);
        self.former_ids.insert(former, node);
    }

    /// Switches a machine to a copy of another server, or back with `None`.
    pub(crate) fn set_copy(&mut self, machine: usize, copy: Option<knot_engine::NodeId>) {
        self.detach_disk(machine);
        match copy {
            Some(id) => self.copies.insert(machine, id),
            None => self.copies.remove(&machine),
        };
    }

    /// Keeps a disk's changes attributed to its previous owner.
    fn detach_disk(&mut self, machine: usize) {
        let former = self.server_on(machine);
        let held = std::mem::take(&mut self.tap.nodes[machine].ever_durable);
        self.detached.push((former, held));
    }

    fn server_on(&self, machine: usize) -> knot_engine::NodeId {
        self.copies.get(&machine).copied().unwrap_or(self.node_ids[machine])
    }

    /// The servers that ever had a change on disk.
    fn ever_had(&self, number: ChangeNo) -> BTreeSet<knot_engine::NodeId> {
        let in_use =
            self.tap.nodes.iter().zip(0..).map(|(held, machine)| (self.server_on(machine), &held.ever_durable));
        let detached = self.detached.iter().map(|(id, held)| (*id, held));
        in_use.chain(detached).filter(|(_, held)| held.contains(&number)).map(|(id, _)| id).collect()
    }

    pub(crate) fn has_replaced(&self) -> bool {
        !self.former_ids.is_empty()
    }

    pub(crate) fn is_replaced(&self, node: usize) -> bool {
        self.former_ids.values().any(|former| *former == node)
    }

    fn describe(&self, id: u32) -> String {
        match self.ledger.get(id) {
            Some(write) => {
                let operation = &write.operation;
                let target = operation.target.id();
                format!(
                    "w{id} ({:?} {target} on n{} asked at {}, {:?})",
                    operation.action, operation.node, write.asked, write.outcome
                )
            }
            None => format!("w{id} (never asked for)"),
        }
    }
}

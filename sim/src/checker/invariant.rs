//! The invariants by name, and the report of a broken one.

use std::fmt;

use knot_engine::Instant;
use serde::Serialize;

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

impl Violation {
    /// Starts the detail of a panic in a client, a checker or a model. `node` then means nothing.
    pub(crate) const ON_NO_SERVER: &str = "outside the servers: ";

    /// The server on which it was detected, if any.
    pub(crate) fn server(&self) -> Option<usize> {
        if self.detail.starts_with(Self::ON_NO_SERVER) { None } else { Some(self.node) }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = Instant::from_micros(self.at_us);
        match self.server() {
            Some(node) => write!(f, "{} at {at} on n{node}: {}", self.invariant, self.detail),
            None => write!(f, "{} at {at} {}", self.invariant, self.detail),
        }
    }
}

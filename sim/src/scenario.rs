//! The input of a run as plain data: topology, timed operations and timed faults.
//!
//! Each fault includes its end and random streams are independent, so removing one entry leaves the rest unchanged.

mod bounds;
pub(crate) mod bugs;
mod check;
mod client;
mod disk_faults;
mod disk_options;
pub(crate) mod envelope;
mod fault;
mod file;
mod generate;
pub(crate) mod knobs;
pub(crate) mod level;
pub(crate) mod marks;
mod network;
pub(crate) mod operations;
mod plots;
#[cfg(any(feature = "l2", feature = "l3"))]
mod programs;
mod promises;
mod tuning;
pub(crate) mod words;
mod writer;

use knot_engine::Instant;
use knot_engine::documents::{DocumentId, Scope};
use serde::{Deserialize, Serialize};

pub use self::bounds::Bounds;
pub use self::client::ClientSpec;
pub(crate) use self::disk_faults::DiskFaults;
pub(crate) use self::envelope::SEEDS;
pub(crate) use self::fault::RESTART_AFTER;
pub use self::fault::{Fault, FaultKind, Packets};
pub use self::file::ScenarioError;
pub(crate) use self::generate::zones;
pub use self::generate::{Length, Profile, Shape};
pub use self::network::{LinkSpec, NetworkSpec, Spread};
pub use self::promises::Promises;
pub(crate) use self::tuning::{Damage, FaultOptions, Tuning};
pub(crate) use self::writer::{Defaults, Fields, without_key};

/// Which [`Document`](knot_engine::documents::Document) is replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DocumentKind {
    /// A cheap last-writer-wins map, for protocol tests.
    #[default]
    Model,
    /// Automerge, as the server runs it.
    Automerge,
}

impl DocumentKind {
    /// The name in scenario files and for `--document`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Model => "model",
            Self::Automerge => "automerge",
        }
    }
}

/// One run, read from a file or generated from a seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The version of this format.
    #[serde(default = "current_format")]
    pub format: u32,
    /// Determines every random choice of the run, such as latencies and the clients' requests.
    #[serde(default)]
    pub seed: u64,
    /// The document type that the servers replicate.
    #[serde(default)]
    pub document: DocumentKind,
    /// Encrypts datagrams. Slower, and needed only for corruption faults.
    #[serde(default)]
    pub sealed: bool,
    /// Speeds membership timers up about fivefold, for short runs.
    #[serde(default)]
    pub hasty: bool,
    /// Allows an acknowledged write to be lost with its only disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub loss_allowed: bool,
    /// Forces a failure, to test failure reporting.
    #[serde(default)]
    pub canary: bool,
    /// When faults and writes stop.
    pub quiet_at_ms: u64,
    /// If set, only these servers are healed at `quiet_at_ms`; other faults stay active.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub core: Vec<usize>,
    /// Conditions that hold throughout, beneath the faults.
    #[serde(default)]
    pub network: NetworkSpec,
    /// Applies to the disk of every server.
    #[serde(default)]
    pub disk: DiskSpec,
    /// Applies to the engine of every server.
    #[serde(default)]
    pub bounds: Bounds,
    /// Deadlines of the scenario's own. A run fails if it misses one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub promises: Promises,
    /// The servers. Other fields refer to them by index.
    pub nodes: Vec<NodeSpec>,
    /// Periodic request generators.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<ClientSpec>,
    /// Adds a workload on user accounts. Level 2 only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub administrators: bool,
    /// Adds a workload on spaces. Level 2 only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenants: bool,
    /// When to inject which fault.
    #[serde(default)]
    pub faults: Vec<Fault>,
    /// Individual requests, in time order.
    #[serde(default)]
    pub operations: Vec<Operation>,
}

impl Scenario {
    /// Whether a fault may destroy the only copy of a write.
    pub(crate) fn may_lose_writes(&self) -> bool {
        !self.core.is_empty() || self.faults.iter().any(Fault::may_lose_data)
    }

    /// Whether a server joins late or returns after the cluster stopped waiting for it. Its changes may be late.
    pub(crate) fn has_outsider(&self) -> bool {
        let has_late_joiner = self.nodes.iter().any(|node| node.start_at_ms >= JOINS_LATE_MS);
        has_late_joiner || self.faults.iter().any(makes_outsider)
    }

    /// Whether servers compact after only a few changes, as in half of the Automerge runs.
    pub(crate) fn compacts_early(&self) -> bool {
        // With a retention, the lowest bit already selects the faults.
        let unused_bits = if self.bounds.history_ms.is_some() { self.seed >> 1 } else { self.seed };
        self.document == DocumentKind::Automerge && unused_bits % 2 == 1
    }

    pub(crate) fn quiet_at(&self) -> Instant {
        Instant::from_micros(self.quiet_at_ms * 1_000)
    }
}

/// Whether the fault can make a server join late, or return after the cluster stopped waiting for it.
fn makes_outsider(fault: &Fault) -> bool {
    let delays_join = fault.at_ms < generate::FAULTS_BEGIN_MS;
    let returns_without_its_data = fault.for_ms.is_some() && fault.may_lose_data();
    let is_eviction = matches!(fault.kind, FaultKind::Evict { .. });
    delays_join || returns_without_its_data || is_eviction
}

/// One server of a scenario.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    /// The server's name in reports and logs.
    pub name: String,
    /// Selects its zone documents and its latencies to other servers.
    pub zone: String,
    /// When it first starts, counted from the start of the run.
    #[serde(default)]
    pub start_at_ms: u64,
    /// Whether its seed list includes itself, as with a shared configuration.
    #[serde(default)]
    pub own_seed: bool,
    /// Starts as a separate empty cluster, then joins.
    #[serde(default, skip_serializing_if = "is_default")]
    pub own_cluster: bool,
    /// Added to its wall clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clock_offset_s: i64,
    /// How much faster than true time its clock runs. A negative value slows it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clock_drift_ppm: i64,
    /// Also sends message types that this version does not know.
    #[serde(default, skip_serializing_if = "is_default")]
    pub later_version: bool,
    /// Also sends forged changes and garbage.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hostile: bool,
}

impl NodeSpec {
    /// A server that starts at time zero with a correct clock.
    #[must_use]
    pub fn new(name: &str, zone: &str) -> Self {
        Self {
            name: name.to_owned(),
            zone: zone.to_owned(),
            start_at_ms: 0,
            own_seed: false,
            own_cluster: false,
            clock_offset_s: 0,
            clock_drift_ppm: 0,
            later_version: false,
            hostile: false,
        }
    }

    /// Whether a write at this time leaves the server free to join. A separately created server can do so only while it
    /// is empty.
    fn takes_writes_at(&self, at_us: u64) -> bool {
        !self.own_cluster || at_us > (self.start_at_ms + JOINS_WITHIN_MS) * 1_000
    }

    /// Removes settings that void the timing bounds.
    fn remove_noise(&mut self) {
        self.clock_drift_ppm = 0;
        self.hostile = false;
    }
}

/// The longest join in a healthy cluster.
const JOINS_WITHIN_MS: u64 = 5_000;
/// A server that starts this late is not a founding member.
const JOINS_LATE_MS: u64 = 400;

/// The version of the scenario format that this version writes.
pub const FORMAT: u32 = 1;
/// In a swarm, the machines of this zone are leaves.
#[cfg(any(feature = "l2", feature = "l3"))]
pub(crate) const LEAF_ZONE: &str = "leaf";

fn current_format() -> u32 {
    FORMAT
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Baseline disk behaviour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskSpec {
    /// The shortest time that a commit takes.
    pub commit_min_us: u64,
    /// The longest time that a commit takes without a fault.
    pub commit_max_us: u64,
    /// Batches per commit; zero is unlimited.
    #[serde(skip_serializing_if = "is_default")]
    pub batches_max: usize,
}

impl Default for DiskSpec {
    fn default() -> Self {
        Self { commit_min_us: 60, commit_max_us: 300, batches_max: 0 }
    }
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Unique; encoded in the written value and the change's timestamp.
    pub id: u32,
    /// When the request reaches the server.
    pub at_us: u64,
    /// The index of the server that is asked.
    pub node: usize,
    /// The kind of request.
    pub action: Action,
    /// Peers that must confirm the write before the answer.
    #[serde(default)]
    pub replicas: usize,
    /// The document to read or write.
    pub target: Target,
}

/// A serializable document id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// `None` for a global document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// A name that ends with [`GROWING`] makes the document add-only.
    pub collection: String,
    /// The document's key within the collection.
    pub key: String,
}

impl Target {
    /// The engine's id.
    ///
    /// # Panics
    /// If the name is invalid.
    #[must_use]
    pub fn id(&self) -> DocumentId {
        DocumentId::new(self.scope(), &self.collection, &self.key).expect("a scenario's documents have valid names")
    }

    /// The scope that replicates the document.
    #[must_use]
    pub fn scope(&self) -> Scope {
        match &self.zone {
            Some(zone) => Scope::Zone(zone.as_str().into()),
            None => Scope::Global,
        }
    }

    /// Whether the text has the document's id, and not merely a longer one that starts with it.
    pub(crate) fn is_named_in(&self, text: &str) -> bool {
        let id = self.id().to_string();
        let is_in_key = |letter: char| letter.is_alphanumeric() || "-_".contains(letter);
        text.match_indices(&id).any(|(start, _)| !text[start + id.len()..].starts_with(is_in_key))
    }

    /// Whether servers of `zone` hold the document.
    #[must_use]
    pub fn is_held_in(&self, zone: &str) -> bool {
        self.zone.as_deref().is_none_or(|held| held == zone)
    }

    /// Whether fields are only added, so that every acknowledged field must survive.
    #[must_use]
    pub fn only_grows(&self) -> bool {
        self.collection.ends_with(GROWING)
    }
}

/// The suffix of grow-only collections.
pub const GROWING: &str = "notes";
/// The collection that the generated [`Action::Patch`] operations edit, apart from those on [`BOARDS`].
pub(crate) const LISTS: &str = "lists";

/// The collection in which an operation's id selects its edit.
pub(crate) const BOARDS: &str = "boards";

/// Key prefix of documents that are edited near the size limits.
pub(crate) const LARGE: &str = "large";

/// Stands in for the collection of an action that names no document.
pub(crate) const OPERATOR: &str = "operator";

/// The prefix of zone-scoped collections, followed by the zone and a dot. Checkers scan frames for it to detect leaks.
// No other name or value may contain it.
pub const ZONE_MARK: &str = "only-in-";

/// The prefix of the collections that belong to `zone`; see [`ZONE_MARK`].
pub(crate) fn zone_mark(zone: &str) -> String {
    format!("{ZONE_MARK}{zone}.")
}

/// What a client does. Written values encode the operation's id, so that checkers can trace them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Put an object if the document is absent.
    Create,
    /// Put an object that contains another, if the document is absent.
    CreateNested,
    /// Replace the whole document.
    Put,
    /// Merge a unique field.
    Merge,
    /// Merge a unique field into a nested object.
    Nest,
    /// Add to the counter `/count`.
    Increment,
    /// Delete the document.
    Delete,
    /// Read, then apply a random conditional edit.
    Patch,
    /// Read the document.
    Read,
    /// An application command. Not available in files.
    #[serde(skip)]
    Own,
}

impl Action {
    /// Whether this is the command of an application under test.
    pub(crate) fn is_own(self) -> bool {
        self == Self::Own
    }
}

//! Snapshots of server state for reports.

use std::collections::BTreeMap;

use knot_engine::documents::Document;
use knot_engine::membership::{Member, Status};
use knot_engine::{Engine, Queue, ScopeStatus};
use serde::Serialize;

/// The most documents that a snapshot lists for one server.
const DOCUMENTS_MAX: usize = 10_000;

/// Whether a server's process is executing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessState {
    /// It handles events.
    Running,
    /// It is suspended and keeps its memory.
    Paused,
    /// There is no process.
    Down,
}

/// One server at one instant. The lists are empty while it is down.
#[derive(Clone, Debug, Serialize)]
pub struct NodeState {
    /// Its index in the scenario.
    pub node: usize,
    /// Its name in the scenario.
    pub name: String,
    /// Its zone in the scenario.
    pub zone: String,
    /// Whether it is running.
    pub process: ProcessState,
    /// Its member table, sorted by name.
    pub members: Vec<MemberState>,
    /// The counts and root of each scope that it holds.
    pub scopes: Vec<ScopeStatus>,
    /// Etags by `scope/collection/key`, including tombstones.
    pub documents: BTreeMap<String, String>,
    /// Non-empty queues.
    pub queues: Vec<Queue>,
}

/// A member as a server sees it.
#[derive(Clone, Debug, Serialize)]
pub struct MemberState {
    /// The name in the member's record.
    pub name: String,
    /// One of the words of [`status_name`].
    pub status: &'static str,
    /// `starts.refutations`.
    pub incarnation: String,
    /// Time in this status.
    pub for_ms: u64,
}

/// The status in lower case, as the API spells it.
#[must_use]
pub fn status_name(status: Status) -> &'static str {
    match status {
        Status::Alive => "alive",
        Status::Suspect => "suspect",
        Status::Failed => "failed",
        Status::Left => "left",
    }
}

impl NodeState {
    /// The state of a server that has no process.
    pub(crate) fn down(node: usize, name: &str, zone: &str) -> Self {
        Self {
            node,
            name: name.to_owned(),
            zone: zone.to_owned(),
            process: ProcessState::Down,
            members: Vec::new(),
            scopes: Vec::new(),
            documents: BTreeMap::new(),
            queues: Vec::new(),
        }
    }

    /// Fills the lists from a running engine.
    pub(crate) fn fill_from<D: Document>(&mut self, engine: &Engine<D>, now: knot_engine::Instant) {
        let member = |member: Member| MemberState {
            name: member.record.name.clone(),
            status: status_name(member.status),
            incarnation: member.record.incarnation.to_string(),
            for_ms: u64::try_from(now.since(member.since).as_millis()).unwrap_or(u64::MAX),
        };
        self.members = engine.members().map(member).collect();
        self.members.sort_by(|one, other| one.name.cmp(&other.name));

        self.scopes = engine.scopes();
        let documents = engine.changes_since(0, DOCUMENTS_MAX);
        self.documents = documents.iter().map(|summary| (summary.id.to_string(), summary.etag.to_string())).collect();
        self.queues = engine.queues().into_iter().filter(|queue| queue.depth > 0).collect();
    }
}

/// Server names by etag.
pub type Disagreement = BTreeMap<String, Vec<String>>;

/// Documents with differing etags. A server that lacks a document is ignored, because it may be in another zone.
#[must_use]
pub fn disagreements(nodes: &[NodeState]) -> BTreeMap<String, Disagreement> {
    let mut all: BTreeMap<String, Disagreement> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.process != ProcessState::Down) {
        for (document, etag) in &node.documents {
            let states = all.entry(document.clone()).or_default();
            states.entry(etag.clone()).or_default().push(node.name.clone());
        }
    }
    all.retain(|_, states| states.len() > 1);
    all
}

//! A swarm's input: an ordinary scenario for machines and faults, and a table `[swarm]` with the requests.
//!
//! Every request stands alone, so a shrunk scenario can lack any of them.

use std::collections::BTreeMap;

use knot_engine::documents::DocumentId;
use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::scenario::{Action, FaultKind, Operation, Scenario, ScenarioError, Target, is_default};
use crate::servers::LEAF_ZONE;

/// The user, the tokens and the ledgers exist by then, and the leaves are in sync.
pub(crate) const SET_UP_MS: u64 = 7_000;

/// Documents that only grow.
pub(crate) const LEDGERS: &str = "ledgers";
/// Documents that are created, edited, deleted and created again.
pub(crate) const JOBS: &str = "jobs";
/// Documents that are renewed for a while, and then expire.
pub(crate) const LEASES: &str = "leases";
pub(crate) const COLLECTIONS: [&str; 3] = [LEDGERS, JOBS, LEASES];

/// The time to live of a ledger or a job must outlast the run.
pub(crate) const LONG_TTL_S: u64 = 3_600;
/// A lease must expire while the cluster settles.
const LEASE_TTL_MAX_S: u64 = 30;
/// A digit of a counter has room for three attempts.
const ATTEMPTS_MAX: usize = 3;
const REQUESTS_MAX: usize = 100_000;
const TABLE: &str = "swarm";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Swarm {
    /// Has no operations and no clients.
    pub(crate) stage: Scenario,
    pub(crate) workload: Workload,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Workload {
    /// Declares an index on the array of the ledgers.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) indexed: bool,
    /// In time order.
    pub(crate) requests: Vec<Step>,
}

/// One request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Step {
    pub(crate) at_ms: u64,
    pub(crate) node: usize,
    pub(crate) action: Verb,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) zone: Option<String>,
    pub(crate) collection: String,
    /// A feed ignores it.
    pub(crate) key: String,
    /// Identifies an edit within its document. Writes with one mark are attempts of one edit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) mark: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) w: usize,
    /// Sends an idempotency key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) keyed: bool,
    /// Sends the causal token of this mark's latest acknowledged attempt, if that is valid on the machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) after: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ttl_s: Option<u64>,
    /// Sends `If-Match: *`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) conditional: bool,
    /// Sends the user's API token instead of the admin token. A leaf always writes as that user.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) user: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// A merge patch of a new field.
    Set,
    /// The same as a bulk write.
    Bulk,
    Increment,
    /// A JSON Patch that adds to the array.
    Append,
    /// A PUT with `If-None-Match: *`.
    Create,
    /// Reads the document, and deletes that state.
    Delete,
    /// A PUT with a time to live.
    Renew,
    #[default]
    Read,
    /// Looks for the document by the last element of its array.
    Query,
    /// Resumes the collection's feed for a moment.
    Follow,
}

impl Verb {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::Bulk => "bulk",
            Self::Increment => "increment",
            Self::Append => "append",
            Self::Create => "create",
            Self::Delete => "delete",
            Self::Renew => "renew",
            Self::Read => "read",
            Self::Query => "query",
            Self::Follow => "follow",
        }
    }

    pub(crate) const fn is_write(self) -> bool {
        !matches!(self, Self::Read | Self::Query | Self::Follow)
    }

    /// Whether a value shows the mark of such a write.
    pub(crate) const fn leaves_mark(self) -> bool {
        matches!(self, Self::Set | Self::Bulk | Self::Increment | Self::Append | Self::Create)
    }

    /// Servers ignore the key of any other write.
    pub(crate) const fn takes_key(self) -> bool {
        matches!(self, Self::Set | Self::Increment | Self::Append | Self::Create)
    }

    const fn collections(self) -> &'static [&'static str] {
        match self {
            Self::Set => &[LEDGERS, JOBS],
            Self::Bulk | Self::Increment | Self::Append | Self::Query => &[LEDGERS],
            Self::Create | Self::Delete => &[JOBS],
            Self::Renew => &[LEASES],
            Self::Read | Self::Follow => &COLLECTIONS,
        }
    }
}

impl Step {
    pub(crate) fn target(&self) -> Target {
        Target { zone: self.zone.clone(), collection: self.collection.clone(), key: self.key.clone() }
    }

    pub(crate) fn has_same_document(&self, other: &Self) -> bool {
        (&self.key, &self.collection, &self.zone) == (&other.key, &other.collection, &other.zone)
    }

    /// What the shrinker and the page know of a request.
    pub(crate) fn operation(&self, id: usize) -> Operation {
        let id = u32::try_from(id).expect("the number of requests is limited");
        let at_us = self.at_ms.saturating_mul(1_000);
        Operation { id, at_us, node: self.node, action: Action::Own, replicas: self.w, target: self.target() }
    }
}

impl Swarm {
    /// `None` if the text has no table `[swarm]`.
    pub(crate) fn from_toml(text: &str) -> Result<Option<Self>, ScenarioError> {
        #[derive(Deserialize)]
        struct File {
            swarm: Option<Workload>,
            #[serde(flatten)]
            stage: toml::Table,
        }
        let File { swarm: Some(mut workload), stage } = toml::from_str(text).map_err(Box::new)? else {
            return Ok(None);
        };
        workload.requests.sort_by_key(|step| step.at_ms);
        let swarm = Self { stage: Scenario::from_toml(&stage.to_string())?, workload };
        swarm.check().map_err(ScenarioError::Invalid)?;
        Ok(Some(swarm))
    }

    /// Gives each request one line.
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let mut text =
            format!("{}\n[{TABLE}]\nindexed = {}\nrequests = [\n", self.stage.to_toml()?, self.workload.indexed);
        for step in &self.workload.requests {
            let fields = toml::to_string(step)?;
            text.push_str(&format!("  {{ {} }},\n", fields.lines().collect::<Vec<_>>().join(", ")));
        }
        Ok(text + "]\n")
    }

    /// The stage with one operation for each request.
    pub(crate) fn outline(&self) -> Scenario {
        let operations = self.workload.requests.iter().enumerate().map(|(id, step)| step.operation(id)).collect();
        Scenario { operations, ..self.stage.clone() }
    }

    /// Follows the cuts that were made in an [outline](Self::outline).
    pub(crate) fn cut_to(&self, mut outline: Scenario) -> Self {
        let step = |Operation { id, node, replicas, .. }| Step {
            node,
            w: replicas,
            ..self.workload.requests[id as usize].clone()
        };
        let requests = std::mem::take(&mut outline.operations).into_iter().map(step).collect();
        Self { stage: outline, workload: Workload { requests, indexed: self.workload.indexed } }
    }

    pub(crate) fn is_leaf(&self, node: usize) -> bool {
        self.stage.nodes[node].zone == LEAF_ZONE
    }

    pub(crate) fn machines(&self) -> std::ops::Range<usize> {
        0..self.stage.nodes.len()
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = usize> {
        self.machines().filter(|node| !self.is_leaf(*node))
    }

    pub(crate) fn leaves(&self) -> impl Iterator<Item = usize> {
        self.machines().filter(|node| self.is_leaf(*node))
    }

    /// The servers that replicate the document.
    pub(crate) fn holders(&self, target: &Target) -> Vec<usize> {
        self.servers().filter(|node| target.is_held_in(&self.stage.nodes[*node].zone)).collect()
    }

    /// Refuses what the checkers cannot judge.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.check_stage()?;
        if self.workload.requests.len() > REQUESTS_MAX {
            return Err(format!("[{TABLE}]: there are more than {REQUESTS_MAX} requests"));
        }
        let mut edits: BTreeMap<(Target, u32), Vec<&Step>> = BTreeMap::new();
        for step in &self.workload.requests {
            let within = |why: String| format!("[{TABLE}]: the request at {} ms: {why}", step.at_ms);
            self.check_step(step).map_err(within)?;
            if step.action.is_write() {
                let attempts = edits.entry((step.target(), step.mark)).or_default();
                attempts.iter().try_for_each(|earlier| self.check_retry(earlier, step)).map_err(within)?;
                attempts.push(step);
                if attempts.len() > ATTEMPTS_MAX {
                    return Err(within(format!("an edit has at most {ATTEMPTS_MAX} attempts")));
                }
            }
        }
        Ok(())
    }

    fn check_stage(&self) -> Result<(), String> {
        let Scenario { nodes, faults, .. } = &self.stage;
        let has_fault = |is_so: fn(&FaultKind) -> bool| faults.iter().any(|fault| is_so(&fault.kind));
        let mut unsupported = Level::Servers.cannot_play(&self.stage);
        let knobs = [
            ("clients", !self.stage.clients.is_empty()),
            ("operations", !self.stage.operations.is_empty()),
            ("administrators", self.stage.administrators),
            ("tenants", self.stage.tenants),
            ("core", !self.stage.core.is_empty()),
            ("start_at_ms", nodes.iter().any(|node| node.start_at_ms > 0)),
            ("own_cluster", nodes.iter().any(|node| node.own_cluster)),
            ("clone", has_fault(|kind| matches!(kind, FaultKind::Clone { .. }))),
            ("evict", has_fault(|kind| matches!(kind, FaultKind::Evict { .. }))),
            ("faults without an end", faults.iter().any(|fault| fault.for_ms.is_none())),
        ];
        unsupported.extend(knobs.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name));
        if !unsupported.is_empty() {
            return Err(format!("a swarm does not support: {}", unsupported.join(", ")));
        }
        if faults.iter().any(|fault| fault.at_ms < SET_UP_MS) {
            return Err(format!("the faults of a swarm begin at {SET_UP_MS} ms or later"));
        }
        let is_wiped = |node: usize| {
            faults.iter().any(|fault| fault.kind == FaultKind::DiskLost { node } || fault.kind.damages() == Some(node))
        };
        if self.servers().all(is_wiped) {
            return Err("a swarm needs a server whose disk is neither lost nor damaged".to_owned());
        }
        Ok(())
    }

    fn check_step(&self, step: &Step) -> Result<(), String> {
        let (verb, target) = (step.action, step.target());
        DocumentId::new(target.scope(), &target.collection, &target.key).map_err(|error| error.to_string())?;
        let Some(node) = self.stage.nodes.get(step.node) else { return Err(format!("there is no node {}", step.node)) };
        let is_ttl_right = match step.ttl_s {
            Some(ttl_s) if verb == Verb::Renew => (1..=LEASE_TTL_MAX_S).contains(&ttl_s),
            Some(ttl_s) => verb.leaves_mark() && ttl_s == LONG_TTL_S,
            None => verb != Verb::Renew,
        };
        if !(SET_UP_MS..=self.stage.quiet_at_ms).contains(&step.at_ms) {
            Err(format!("at_ms must be from {SET_UP_MS} to quiet_at_ms"))
        } else if !verb.collections().contains(&step.collection.as_str()) {
            Err(format!("{} applies only to {}", verb.name(), verb.collections().join(", ")))
        } else if step.zone.is_some() && (step.collection != LEDGERS || self.is_leaf(step.node)) {
            Err("only the ledgers of servers can belong to a zone".to_owned())
        } else if !target.is_held_in(&node.zone) {
            Err(format!("{} is not in the document's zone", node.name))
        } else if step.keyed && !verb.takes_key() {
            Err(format!("{} takes no idempotency key", verb.name()))
        } else if !is_ttl_right {
            Err(format!("ttl_s is 1 to {LEASE_TTL_MAX_S} for renew, and optionally {LONG_TTL_S} for other edits"))
        } else {
            Ok(())
        }
    }

    fn check_retry(&self, earlier: &Step, step: &Step) -> Result<(), String> {
        let edit = |step: &Step| (step.action, step.ttl_s, step.user || self.is_leaf(step.node));
        if earlier.keyed && step.keyed && edit(earlier) == edit(step) {
            return Ok(());
        }
        Err(format!("the writes with mark {} must be keyed, and have the same action, ttl_s and user", step.mark))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::draw;

    const SMALL: &str = "
        quiet_at_ms = 9000
        nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'leaf' }]
        [swarm]
        requests = [
          { at_ms = 7000, node = 1, action = 'increment', collection = 'ledgers', key = 'k', mark = 1, keyed = true },
          { at_ms = 8000, node = 0, action = 'increment', collection = 'ledgers', key = 'k', mark = 1, keyed = true, user = true },
        ]";

    #[test]
    fn drawn_scenarios_are_valid_and_round_trip() {
        for swarm in (0..30).map(draw::swarm) {
            assert_eq!(Swarm::from_toml(&swarm.to_toml().unwrap()).unwrap().as_ref(), Some(&swarm));
            assert_eq!(swarm.cut_to(swarm.outline()), swarm);
        }
    }

    #[test]
    fn errors_name_the_invalid_entry() {
        assert!(Swarm::from_toml(SMALL).unwrap().is_some());
        let lost = "faults = [{ at_ms = 7000, for_ms = 9, kind = 'disk_lost', node = 0 }]\n[swarm]";
        for (from, to, expected) in [
            (", user = true", "", "at 8000 ms: the writes with mark 1 must be keyed"),
            ("node = 1", "node = 2", "there is no node 2"),
            ("at_ms = 7000", "at_ms = 10", "at_ms must be from 7000"),
            ("'ledgers'", "'jobs'", "increment applies only to ledgers"),
            ("key = 'k'", "key = 'k', zone = 'gb'", "only the ledgers of servers"),
            ("key = 'k'", "key = 'k', ttl_s = 2", "ttl_s is"),
            ("key = 'k'", "key = 'k', ttl = 2", "unknown field `ttl`"),
            ("[swarm]", "tenants = true\n[swarm]", "does not support: tenants"),
            ("[swarm]", lost, "neither lost nor damaged"),
        ] {
            let error = Swarm::from_toml(&SMALL.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected:?} is not in {error}");
        }
    }
}

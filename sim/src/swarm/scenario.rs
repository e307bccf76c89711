//! A swarm's input: an ordinary scenario for machines and faults, and a table `[swarm]` with the steps.
//!
//! A *swarm* is one run of whole servers and leaves, its *machines*, under random workloads. It begins with a *setup*,
//! which creates the users and the first documents. A *step* is then one request of a client, or one action of the
//! operator. An edit has a number, its *mark*, which it leaves in its document for the checkers.
//!
//! Every step stands alone, so a shrunk scenario can lack any of them.

pub(crate) mod access;
mod check;
mod newcomers;
mod revocable;
mod step;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

pub(crate) use self::revocable::Revocable;
pub(crate) use self::step::{Credential, Grant, Right, Step, Verb, View};
use crate::harness::living;
use crate::scenario::bugs::PlantedBug;
use crate::scenario::{
    Defaults, Fault, FaultKind, Fields, LEAF_ZONE, Operation, Scenario, ScenarioError, Target, Tuning, is_default,
};

/// When the setup ends. The users, the tokens and the ledgers exist by then, and the leaves are in sync.
pub(crate) const SET_UP_MS: u64 = 7_000;
/// When the leaves start. The setup has created their tokens by then.
const LEAVES_START_MS: u64 = 3_500;

/// Documents that only grow. They exist from the start, unless their key begins with [`NEW_LEDGER`].
pub(crate) const LEDGERS: &str = "ledgers";
pub(crate) const NEW_LEDGER: &str = "new";
/// Documents that are created, edited, deleted and created again.
pub(crate) const JOBS: &str = "jobs";
/// Documents that several machines create at once, and whose arrays and titles they then edit.
pub(crate) const BOARDS: &str = "boards";
/// Documents that are renewed for a while, and then expire.
pub(crate) const LEASES: &str = "leases";
/// The key of the lease that a leaf edits beyond its deadline.
pub(crate) const BUSY_LEASE: &str = "busy";
/// The collections whose edits have marks.
pub(crate) const COLLECTIONS: [&str; 4] = [LEDGERS, JOBS, BOARDS, LEASES];
/// Documents that are written once, and that rights and grants protect.
pub(crate) const NOTES: [&str; 3] = ["todos", "app.a", "app.b"];
/// Documents with a schema and a quota. Leaves sync them if [`Settings::collections`] names them.
pub(crate) const SHELVES: &str = "shelves";
/// Documents with a schema, which imports replace again and again with a few values.
pub(crate) const PRICES: &str = "prices";
/// Takes the place of the collection in a step whose key names a user with a password.
pub(crate) const FACTORS: &str = "factors";
/// Takes the place of the collection in a step whose key names a subject of the identity provider.
pub(crate) const SIGN_ONS: &str = "sign_ons";
/// Takes the place of the collection in a step whose key is the name of a user that administrators manage.
pub(crate) const ACCOUNTS: &str = "accounts";
/// Takes the place of the collection in a step whose key is the name of a space.
pub(crate) const SPACES: &str = "spaces";
/// Takes the place of the collection in a step whose key names a [`Revocable`].
pub(crate) const RIGHTS: &str = "rights";
/// Takes the place of the collection in a step whose key names a token or a session that expires.
pub(crate) const CREDENTIALS: &str = "credentials";
/// The role of the users of those credentials, and the provider's name for it.
pub(crate) const VISITOR: &str = "visitor";
/// How long a session of the identity provider lasts, in a run that issues one as a credential.
pub(crate) const SESSION_S: u64 = 5;
/// The name of the user whose role requires a second factor.
pub(crate) const STRICT: &str = "strict";

/// The setting `retire_after`, with [`Settings::retires`].
pub(crate) const RETIRE_AFTER_S: u64 = 1;
/// A time to live that outlasts the run.
pub(crate) const LONG_TTL_S: u64 = 3_600;
/// Stands for `ttl=never`, which removes the deadline of a ledger.
pub(crate) const NO_DEADLINE: u64 = 0;
/// The limit on every other time to live, so that it ends while the cluster settles.
pub(crate) const LEASE_TTL_MAX_S: u64 = 30;
/// The highest mark of a request. Higher numbers name the *secrets* of the setup: texts that only some users may see.
pub(crate) const MARK_MAX: u32 = 999_999;
const TABLE: &str = "swarm";

/// The whole input of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Swarm {
    /// The machines, the network and the faults. Only a plain scenario has operations here.
    pub(crate) scenario: Scenario,
    pub(crate) tuning: Tuning,
    pub(crate) settings: Settings,
    /// The requests and the operator's actions, in time order.
    pub(crate) steps: Vec<Step>,
    /// Whether this wraps a *plain* scenario, one without the table `[swarm]`. That has `operations` instead of steps,
    /// no setup and no leaves, and need not pass [`Self::check`].
    pub(crate) is_plain: bool,
}

/// The keys of the table `[swarm]`, except for `requests`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// Declares an index on the array of the ledgers.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) indexed: bool,
    /// The number of users beside user 0. The leaves belong to the users in turn.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) other_users: usize,
    /// The users have grants instead of permissions.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) grants: bool,
    /// Lowers the limit on a document's fields and elements.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) nodes_max: Option<u16>,
    /// Lowers the number of increments after which a replay pauses.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) slice_increments: Option<u8>,
    /// About half of the servers and leaves ignore the images of documents, and verify all changes in jobs.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) mixed_forms: bool,
    /// About a third of the servers speak the wire version of earlier releases.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) mixed_versions: bool,
    /// The servers have the lowest `catch_up_kbps`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) capped: bool,
    /// The servers have a `retire_after` of one second.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) retires: bool,
    /// A job prepares every edit and read, as for large documents.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) all_prepared: bool,
    /// The names of the servers that run an earlier release, at level 3.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) earlier: Vec<String>,
    /// Sets the ledgers' counters to 0 first, because concurrent first increments conflict in release 0.1.0.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) counters_created: bool,
    /// The collections of a program's own workloads.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) collections: Vec<String>,
    /// After the final state, the operator applies each listed edit.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) applies: bool,
    #[serde(rename = "mistake", skip_serializing_if = "is_default")]
    pub(crate) planted_bug: Option<PlantedBug>,
}

impl Swarm {
    /// The user who shares documents with `user`.
    pub(crate) fn giver_of(&self, user: usize) -> usize {
        (user + 1) % self.users().count()
    }

    /// Parses and validates a scenario file. Returns `None` if the text has no table `[swarm]`.
    pub(crate) fn from_toml(text: &str) -> Result<Option<Self>, ScenarioError> {
        #[derive(Deserialize)]
        struct File {
            swarm: Option<Table>,
            #[serde(flatten)]
            scenario: toml::Table,
        }
        #[derive(Deserialize)]
        struct Table {
            #[serde(default)]
            requests: Vec<Step>,
            #[serde(flatten)]
            settings: toml::Table,
        }

        let file: File = toml::from_str(text).map_err(Box::new)?;
        let Some(Table { requests: mut steps, settings }) = file.swarm else { return Ok(None) };
        steps.sort_by_key(|step| step.at_ms);
        let (scenario, tuning) = Tuning::from_table(file.scenario).map_err(|error| error.with_line_in(text))?;
        let settings: Settings = settings.try_into().map_err(Box::new)?;

        let swarm = Self { scenario, tuning, settings, steps, is_plain: false };
        swarm.check().map_err(ScenarioError::Invalid)?;
        Ok(Some(swarm))
    }

    /// Writes the scenario file, without the keys that have their default.
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        self.to_toml_with(Defaults::Omitted)
    }

    pub(crate) fn to_toml_with(&self, defaults: Defaults) -> Result<String, toml::ser::Error> {
        let scenario = self.tuning.to_toml(&self.scenario, defaults)?;
        let settings = Fields::new(&self.settings)?.to_lines();
        let steps: Vec<Fields> = self.steps.iter().map(Fields::new).collect::<Result<_, _>>()?;
        Ok(format!("{scenario}\n[{TABLE}]\n{settings}{}", Fields::list("requests", &steps)))
    }

    /// The scenario with one operation for each step. The shrinker works on this form.
    pub(crate) fn to_shrinkable(&self) -> Scenario {
        let operations = self.steps.iter().enumerate().map(|(id, step)| step.operation(id)).collect();
        Scenario { operations, ..self.scenario.clone() }
    }

    /// Turns a shrunk result of [`Self::to_shrinkable`] back into a swarm, with only the steps whose operations remain.
    pub(crate) fn with_shrunk(&self, mut shrunk: Scenario) -> Self {
        let mut steps = Vec::new();
        for Operation { id, at_us, node, replicas, .. } in std::mem::take(&mut shrunk.operations) {
            steps.push(Step { at_ms: at_us / 1_000, node, w: replicas, ..self.steps[id as usize].clone() });
        }
        Self { scenario: shrunk, tuning: self.tuning.clone(), settings: self.settings.clone(), steps, is_plain: false }
    }

    /// The swarm with other faults, if any are given.
    pub(crate) fn with_faults(&self, faults: Option<&[Fault]>) -> Cow<'_, Self> {
        let Some(faults) = faults.filter(|faults| *faults != self.scenario.faults) else { return Cow::Borrowed(self) };
        let mut swarm = self.clone();
        for fault in faults {
            // A fault that has waited for a mark has another start, but the same end.
            let is_same = |planned: &&Fault| planned.kind == fault.kind && planned.ends_at_ms() == fault.ends_at_ms();
            if let Some(planned) = self.scenario.faults.iter().find(is_same) {
                swarm.tuning.set_options(fault, self.tuning.options(planned).clone());
            }
        }
        swarm.scenario.faults = faults.to_vec();
        Cow::Owned(swarm)
    }

    /// The scenario as a level runs it: the leaves start only once their tokens exist.
    pub(crate) fn scenario_to_run(&self) -> Scenario {
        let mut scenario = self.scenario.clone();
        for leaf in self.leaves() {
            scenario.nodes[leaf].start_at_ms = LEAVES_START_MS;
        }
        scenario
    }

    pub(crate) fn is_leaf(&self, node: usize) -> bool {
        !self.is_plain && self.scenario.nodes[node].zone == LEAF_ZONE
    }

    pub(crate) fn machines(&self) -> std::ops::Range<usize> {
        0..self.scenario.nodes.len()
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = usize> {
        self.machines().filter(|node| !self.is_leaf(*node))
    }

    pub(crate) fn leaves(&self) -> impl Iterator<Item = usize> {
        self.machines().filter(|node| self.is_leaf(*node))
    }

    pub(crate) fn has_leaves(&self) -> bool {
        self.leaves().next().is_some()
    }

    /// The server that takes the requests of the setup.
    pub(crate) fn first_server(&self) -> usize {
        self.servers().next().unwrap_or_default()
    }

    /// Whether some servers run an earlier release, which may lack features.
    pub(crate) fn has_earlier_release(&self) -> bool {
        !self.settings.earlier.is_empty()
    }

    /// The servers that replicate the document.
    pub(crate) fn holders(&self, target: &Target) -> Vec<usize> {
        self.servers().filter(|node| target.is_held_in(&self.scenario.nodes[*node].zone)).collect()
    }

    pub(crate) fn users(&self) -> std::ops::RangeInclusive<usize> {
        0..=self.settings.other_users
    }

    /// The user of a leaf. `None` for a server.
    pub(crate) fn owner(&self, node: usize) -> Option<usize> {
        self.leaves().position(|leaf| leaf == node).map(|index| index % (self.settings.other_users + 1))
    }

    /// The user who sends a step, which on a leaf is its owner. Returns `None` for the admin token on a server.
    pub(crate) fn user_of(&self, step: &Step) -> Option<usize> {
        if let Some(owner) = self.owner(step.node) {
            return Some(owner);
        }
        (step.by != Credential::Admin).then_some(step.user)
    }

    /// Whether the fault concerns only leaves. Of a partition, only the left side counts.
    pub(crate) fn spares_servers(&self, fault: &Fault) -> bool {
        let nodes = if let FaultKind::Partition { left, .. } = &fault.kind { left.clone() } else { fault.kind.nodes() };
        !nodes.is_empty() && nodes.into_iter().all(|node| self.is_leaf(node))
    }

    pub(crate) fn has_step(&self, predicate: impl Fn(Verb) -> bool) -> bool {
        self.steps.iter().any(|step| predicate(step.action))
    }

    pub(crate) fn has_provider(&self) -> bool {
        self.steps.iter().any(Step::needs_provider)
    }

    pub(crate) fn has_spaces(&self) -> bool {
        self.steps.iter().any(|step| step.collection == SPACES)
    }

    /// Whether a fault starts a second process on a copy of a server's data.
    pub(crate) fn has_clone(&self) -> bool {
        self.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clone { .. }))
    }

    /// The servers that must be in sync at the end. Only a plain scenario can have others.
    pub(crate) fn living_servers(&self) -> Vec<usize> {
        living(&self.scenario).into_iter().filter(|node| !self.is_leaf(*node)).collect()
    }

    /// Whether a fault or the operator gives the machine an empty disk and a new identity.
    pub(crate) fn replaces(&self, node: usize) -> bool {
        let lost = FaultKind::DiskLost { node };
        let is_replacement =
            |step: &Step| step.node == node && matches!(step.action, Verb::Replace | Verb::RestoreServer | Verb::Leave);
        self.scenario.faults.iter().any(|fault| fault.kind == lost)
            || self.steps.iter().any(is_replacement)
            || self.has_step(|verb| verb == Verb::RestoreCluster)
    }

    pub(crate) fn has_planted_bug(&self, bug: PlantedBug) -> bool {
        self.settings.planted_bug == Some(bug)
    }

    /// Whether the cluster can drop history during the run.
    pub(crate) const fn trims(&self) -> bool {
        self.scenario.bounds.history_ms.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::draw::Preset;

    const SMALL: &str = "
        quiet_at_ms = 9000
        nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'leaf' }]
        [swarm]
        requests = [
          { at_ms = 7000, node = 1, action = 'increment', collection = 'ledgers', key = 'k', mark = 1, keyed = true },
          { at_ms = 8000, node = 0, action = 'increment', collection = 'ledgers', key = 'k', mark = 1, keyed = true, by = 'token' },
        ]";

    #[test]
    fn drawn_scenarios_are_valid_and_round_trip() {
        for swarm in (0..knot_measure::sampled(30)).flat_map(|seed| Preset::ALL.map(|preset| preset.draw(seed))) {
            assert_eq!(Swarm::from_toml(&swarm.to_toml().unwrap()).unwrap().as_ref(), Some(&swarm));
            assert_eq!(swarm.with_shrunk(swarm.to_shrinkable()), swarm);
        }
    }

    #[test]
    fn errors_name_the_invalid_entry() {
        assert!(Swarm::from_toml(SMALL).unwrap().is_some());
        let lost = "faults = [{ at_ms = 7000, for_ms = 9, kind = 'disk_lost', node = 0 }]\n[swarm]";
        for (from, to, expected) in [
            (", by = 'token'", "", "at 8000 ms: the writes with mark 1 must be keyed"),
            ("node = 1", "node = 2", "there is no node 2"),
            ("at_ms = 7000", "at_ms = 10", "at_ms must be from 7000"),
            ("'ledgers'", "'jobs'", "increment applies only to ledgers, boards"),
            ("key = 'k'", "key = 'k', zone = 'gb'", "only the ledgers of servers"),
            ("key = 'k'", "key = 'k', ttl_s = 2", "ttl_s is"),
            ("key = 'k'", "key = ''", "increment needs a key"),
            ("key = 'k'", "key = 'k', ttl = 2", "unknown field `ttl`"),
            ("[swarm]", "tenants = true\n[swarm]", "does not support: tenants"),
            ("[swarm]", lost, "neither lost nor damaged"),
        ] {
            let error = Swarm::from_toml(&SMALL.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected:?} is not in {error}");
        }
    }
}

//! Chooses a space's *home*: the node of its host volumes, on which it runs from then on.
//!
//! Nomad would create a volume on the first node that has the plugin, whatever the job needs. So a *scout* goes first:
//! a copy of the job that needs the same resources and cannot run. knot creates the volumes on the scout's node.
//!
//! Nomad fills one node before it uses the next, and sees only what runs now. A stopped space must fit on its home
//! later, so the scout excludes the nodes that have the most homes for their memory. With homes on `a` (3) and `b` (1),
//! knot asks Nomad whether the scout fits without `a` and `b`, then without `a`, and at last allows all nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::job::constrain;
use super::nodes::Nodes;
use super::read::Job;
use super::volumes::Request;
use super::{Nomad, POLL_INTERVAL, PREFIX};
use crate::runtime::{Call, RuntimeError};
use crate::templates::VolumeType;

/// The most dry runs for one choice. After them, Nomad chooses among all nodes.
const DRY_RUNS_MAX: usize = 64;

impl Nomad {
    /// Chooses a home for a space that has none, and creates the host volumes of `absent` there.
    pub(super) async fn settle(&self, space_id: &str, job: &Value, absent: &[&Request]) -> Result<(), RuntimeError> {
        let mut scout = scout(space_id, job, absent);

        // Spaces that start together must count each other's homes.
        let mut turn = Some(self.choosing_home.lock().await);
        match self.spread(&scout).await? {
            Some(spread) => scout = spread,
            // The scout will wait for room, which must not delay smaller spaces.
            None => turn = None,
        }

        let placed = self.place(&scout).await?;
        let node_id = placed.newest().map_or("", |allocation| &allocation.node_id);
        let created = self.create_volumes(absent, Some(node_id), job).await;
        drop(turn);

        self.purge(&placed).await?;
        created
    }

    /// Why the space's home accepts no job, if that is so.
    pub(super) async fn closed_home(&self, space_id: &str) -> Result<Option<String>, RuntimeError> {
        let Some(node_id) = self.home(space_id).await? else { return Ok(None) };

        let nodes = self.nodes().await?;
        let name = nodes.name(&node_id);
        let problem = nodes.problem(&node_id);
        Ok(problem.map(|problem| format!("Nomad cannot place it: its volumes are on the node {name}, which {problem}")))
    }

    /// Stops an earlier job of the space, and waits until its home has confirmed that.
    ///
    /// A silent node ends the old container only after its return. It would start the new one at the same moment, and
    /// both would write to the volumes.
    pub(super) async fn vacate_home(&self, space_id: &str, job: &Job) -> Result<(), RuntimeError> {
        self.halt(job).await?;

        let deadline = Instant::now() + self.agent.placement_timeout;
        while let Some(allocation) = self.unconfirmed_stop(job).await?
            && self.home(space_id).await?.as_ref() == Some(&allocation.node_id)
        {
            if Instant::now() >= deadline {
                return Err(RuntimeError::Scheduler(format!(
                    "its volumes are on the node {}, which does not respond and may still run its former container; \
                     start it again when that node is back in service",
                    allocation.node_name
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The id of the space's home, if it has one.
    async fn home(&self, space_id: &str) -> Result<Option<String>, RuntimeError> {
        Ok(self.volumes_of(space_id).await?.iter().find_map(|volume| volume.node_id()).map(str::to_owned))
    }

    /// The scout, with as many crowded nodes excluded as leave it room. `None` if it fits nowhere.
    async fn spread(&self, scout: &Value) -> Result<Option<Value>, RuntimeError> {
        let crowded = if has_preferences(scout) { Vec::new() } else { self.crowded_nodes().await? };

        let counts = (1..=crowded.len()).rev().take(DRY_RUNS_MAX).chain([0]);
        for count in counts {
            let mut candidate = scout.clone();
            for node_id in &crowded[..count] {
                constrain(&mut candidate, json!({"LTarget": "${node.unique.id}", "Operand": "!=", "RTarget": node_id}));
            }
            if self.fits(&candidate).await? {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// The nodes that have homes, the most crowded first. The spaces of all knot clusters count.
    async fn crowded_nodes(&self) -> Result<Vec<String>, RuntimeError> {
        let volumes = match self.volumes(VolumeType::Host).await {
            // An earlier release responds with an empty body.
            Err(RuntimeError::Refused { status: 200..=400, .. }) => {
                return Err(RuntimeError::Scheduler("its volumes need Nomad 1.10 or later".to_owned()));
            }
            listed => listed?,
        };

        let mut homes: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (node_id, space_id) in volumes.iter().filter_map(|volume| volume.node_id().zip(volume.space_id())) {
            homes.entry(node_id).or_default().insert(space_id);
        }

        let nodes = self.nodes().await?;
        let mut crowded: Vec<String> = homes.keys().map(|node_id| (*node_id).to_owned()).collect();
        crowded.sort_by_cached_key(|node_id| Reverse(homes_per_tib(&nodes, node_id, homes[node_id.as_str()].len())));
        Ok(crowded)
    }

    /// Asks Nomad whether it could place the job now, without submitting it.
    async fn fits(&self, definition: &Value) -> Result<bool, RuntimeError> {
        let call = Call::post(Job::from_definition(definition).path("/plan")).with_body(json!({"Job": definition}));
        let plan: Value = self.ask("accept the job", call).await?;
        Ok(plan["FailedTGAllocs"].as_object().is_none_or(serde_json::Map::is_empty))
    }
}

/// If the token may not read nodes, all have the same size.
fn homes_per_tib(nodes: &Nodes, node_id: &str, homes: usize) -> u64 {
    ((homes as u64) << 20) / nodes.memory_mib(node_id).unwrap_or(1).max(1)
}

/// A job that needs what `job` needs, except for the volumes of `absent`, and also needs their plugins.
fn scout(space_id: &str, job: &Value, absent: &[&Request]) -> Value {
    let group = &job["TaskGroups"][0];
    let tasks = group["Tasks"].as_array().into_iter().flatten();
    let volumes = group["Volumes"].as_object().cloned().into_iter().flatten();
    let mut scout_group = placement_fields(group, &["Name", "Networks", "EphemeralDisk", "Spreads"]);
    // Without `Config`, no driver starts a task.
    scout_group["Tasks"] =
        tasks.map(|task| placement_fields(task, &["Name", "Driver", "Resources", "Lifecycle"])).collect();
    scout_group["Volumes"] = volumes.filter(|(key, _)| absent.iter().all(|request| request.key != *key)).collect();

    let mut scout = placement_fields(job, &["Namespace", "Datacenters", "NodePool", "Spreads", "Meta"]);
    scout["ID"] = json!(format!("{PREFIX}{space_id}-scout"));
    scout["Type"] = json!("batch");
    scout["TaskGroups"] = json!([scout_group]);

    for request in absent {
        let plugin = format!("${{attr.plugins.host_volume.{}.version}}", request.declaration.plugin());
        constrain(&mut scout, json!({"LTarget": plugin, "Operand": "is_set"}));
    }
    scout
}

/// Copies `keys`, the constraints and the affinities of a job, a group or a task.
fn placement_fields(from: &Value, keys: &[&str]) -> Value {
    keys.iter().chain(&["Constraints", "Affinities"]).map(|key| (*key, from[key].clone())).collect()
}

/// Whether the author of a job file prefers some nodes. Excluding nodes would overrule that.
fn has_preferences(job: &Value) -> bool {
    let group = &job["TaskGroups"][0];
    let mut parts = [job, group].into_iter().chain(group["Tasks"].as_array().into_iter().flatten());
    parts.any(|part| part["Affinities"].as_array().is_some_and(|affinities| !affinities.is_empty()))
}

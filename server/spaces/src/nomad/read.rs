//! Jobs, allocations and evaluations as Nomad's API describes them, and what they mean for a space.
//!
//! An *allocation* is the placement of a job on one node. An *evaluation* is one attempt of the scheduler to place a
//! job.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::job::UDP_LABEL;
use crate::agent::{Container, Seen};
use crate::notes::{Published, Remains, Verdict};
use crate::runtime::{encoded, shortened};
use crate::templates::PORTS_MAX;

/// Keys of a job's `Meta`.
pub(super) const CLUSTER: &str = "knot_cluster";
pub(super) const NODE: &str = "knot_node";
pub(super) const SPACE: &str = "knot_space";
pub(super) const GENERATION: &str = "knot_generation";
/// Its value names the job's *main task*, which stands for the space's container.
pub(super) const TASK: &str = "knot_task";
/// Stands for the exit status of a task that did not end by itself.
const NO_STATUS: i64 = -1;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Job {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) namespace: String,
    pub(super) status: String,
    pub(super) stop: bool,
    /// Unix nanoseconds.
    pub(super) submit_time: i64,
    #[serde(deserialize_with = "or_default")]
    pub(super) meta: BTreeMap<String, String>,
    #[serde(skip)]
    pub(super) allocations: Vec<Allocation>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Allocation {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) namespace: String,
    #[serde(rename = "JobID")]
    pub(super) job_id: String,
    #[serde(rename = "NodeID")]
    pub(super) node_id: String,
    /// Nomad omits the job in a list of allocations.
    pub(super) job: Option<Job>,
    create_index: u64,
    client_status: String,
    desired_description: String,
    #[serde(deserialize_with = "or_default")]
    task_states: BTreeMap<String, TaskState>,
    allocated_resources: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TaskState {
    state: String,
    started_at: Option<String>,
    #[serde(deserialize_with = "or_default")]
    events: Vec<TaskEvent>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TaskEvent {
    #[serde(rename = "Type")]
    kind: String,
    display_message: String,
    exit_code: i64,
    fails_task: bool,
    details: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Evaluation {
    status: String,
    modify_index: u64,
    #[serde(rename = "FailedTGAllocs", deserialize_with = "or_default")]
    failed: BTreeMap<String, Value>,
}

/// Nomad writes an empty list or map as null.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

impl Job {
    pub(super) fn meta(&self, key: &str) -> &str {
        self.meta.get(key).map_or("", String::as_str)
    }

    /// The start that the job carries out; 0 for a job that is no start of a space.
    pub(super) fn generation(&self) -> u64 {
        self.meta(GENERATION).parse().unwrap_or_default()
    }

    pub(super) fn path(&self, route: &str) -> String {
        format!("/v1/job/{}{route}?namespace={}", encoded(&self.id), encoded(&self.namespace))
    }

    /// The newest allocation. One that runs takes precedence over its pending replacement.
    pub(super) fn newest(&self) -> Option<&Allocation> {
        self.allocations.iter().max_by_key(|allocation| (allocation.runs(self.meta(TASK)), allocation.create_index))
    }

    /// Whether the newest allocation is live, but does not run `task` yet.
    pub(super) fn is_starting(&self, task: &str) -> bool {
        self.newest().is_some_and(|allocation| allocation.is_live() && !allocation.runs(task))
    }

    /// Describes the job as a container, so that knot can plan for Nomad as it does for a local runtime.
    pub(super) fn seen(&self) -> Seen {
        let task = self.meta(TASK);
        let has_ended = (self.stop || self.status == "dead") && !self.allocations.iter().any(Allocation::is_live);
        let (state, container_id) = match self.newest() {
            Some(allocation) if allocation.runs(task) => (Container::Running, allocation.id.as_str()),
            Some(allocation) if has_ended => {
                let status = allocation.exit(task).map_or(NO_STATUS, |exit| exit.exit_code);
                (Container::Exited(status), allocation.id.as_str())
            }
            None if has_ended => (Container::Exited(NO_STATUS), self.id.as_str()),
            // A job that waits, as for a node or an image, counts as a running container without an id.
            Some(_) | None => (Container::Running, ""),
        };

        Seen {
            space_id: self.meta(SPACE).to_owned(),
            generation: self.generation(),
            container_id: container_id.to_owned(),
            state,
            started_at: self.submit_time / 1_000_000,
        }
    }

    /// The message of the main task's latest event, or of its failure if the allocation has ended.
    pub(super) fn progress(&self) -> String {
        let Some(allocation) = self.newest() else { return String::new() };
        let events = allocation.events(self.meta(TASK));
        let event = if allocation.is_live() { events.last() } else { failure(events).or(events.last()) };
        event.map(|event| shortened(&format!("Nomad says: {}", event.display_message))).unwrap_or_default()
    }
}

impl Allocation {
    /// Whether its node may still run a task of it. The status `unknown` belongs to a disconnected node.
    pub(super) fn is_live(&self) -> bool {
        !matches!(self.client_status.as_str(), "complete" | "failed" | "lost")
    }

    pub(super) fn runs(&self, task: &str) -> bool {
        self.client_status == "running" && self.task_states.get(task).is_some_and(|task| task.state == "running")
    }

    pub(super) fn ports(&self) -> Vec<Published> {
        let ports = self.allocated_resources["Shared"]["Ports"].as_array();
        ports.into_iter().flatten().filter_map(published_port).take(PORTS_MAX).collect()
    }

    /// Why the task has ended. The caller adds the log.
    pub(super) fn remains(&self, task: &str) -> Remains {
        if let Some(exit) = self.exit(task) {
            return Remains { is_out_of_memory: exit.details["oom_killed"] == "true", ..Remains::default() };
        }

        let why = match failure(self.events(task)) {
            Some(event) => &event.display_message,
            None if self.desired_description.is_empty() => &self.client_status,
            None => &self.desired_description,
        };
        let has_run = self.task_states.get(task).is_some_and(|task| task.started_at.is_some());
        let reason = format!("Nomad {}: {why}", if has_run { "has ended it" } else { "could not start it" });
        Remains { verdict: Some(Verdict { reason: shortened(&reason), has_run }), ..Remains::default() }
    }

    /// The end of a task that Nomad did not kill.
    fn exit(&self, task: &str) -> Option<&TaskEvent> {
        let events = self.events(task);
        let last_start = events.iter().rposition(|event| event.kind == "Started").unwrap_or(0);
        let end = events[last_start..].iter().find(|event| matches!(event.kind.as_str(), "Terminated" | "Killing"))?;
        (end.kind == "Terminated").then_some(end)
    }

    fn events(&self, task: &str) -> &[TaskEvent] {
        self.task_states.get(task).map_or(&[], |state| &state.events)
    }
}

/// Reads one entry of an allocation's ports.
fn published_port(port: &Value) -> Option<Published> {
    let number = |key: &str| u16::try_from(port[key].as_u64()?).ok().filter(|number| *number > 0);
    let protocol = if port["Label"].as_str()?.starts_with(UDP_LABEL) { "udp" } else { "tcp" };
    Some(Published {
        container_port: number("To").or_else(|| number("Value"))?,
        protocol: protocol.to_owned(),
        ip: port["HostIP"].as_str()?.to_owned(),
        port: number("Value")?,
    })
}

/// The last event that explains a failure. `Not Restarting` only follows the cause.
fn failure(events: &[TaskEvent]) -> Option<&TaskEvent> {
    events.iter().rfind(|event| event.kind.contains("Fail") || (event.fails_task && event.kind != "Not Restarting"))
}

/// Why the latest attempt found no node, while an evaluation waits for one.
pub(super) fn unplaced(evaluations: &[Evaluation]) -> Option<String> {
    if !evaluations.iter().any(|evaluation| evaluation.status == "blocked") {
        return None;
    }

    let failed = evaluations.iter().filter(|evaluation| !evaluation.failed.is_empty());
    let latest = failed.max_by_key(|evaluation| evaluation.modify_index)?;
    let metrics = latest.failed.values().next()?;

    let counts = |key: &str| metrics[key].as_object().into_iter().flatten();
    let exhausted =
        counts("DimensionExhausted").map(|(what, nodes)| format!("{what} is exhausted on {nodes} of its nodes"));
    let filtered = counts("ConstraintFiltered").map(|(what, nodes)| format!("`{what}` excludes {nodes} of its nodes"));
    let quotas = metrics["QuotaExhausted"].as_array().into_iter().flatten().map(|what| format!("quota {what}"));
    let reasons: Vec<String> = exhausted.chain(filtered).chain(quotas).collect();
    Some(if reasons.is_empty() { "no node is eligible".to_owned() } else { reasons.join(", ") })
}

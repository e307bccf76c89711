//! Carries out the tasks of one space, and writes this server's report and notes about it.

use std::sync::Arc;

use knot_spaces::agent::{Container, Seen, Step};
use knot_spaces::containers::{Containers, Hosting};
use knot_spaces::notes::{Failure, Notes, PlannedStop};
use knot_spaces::record::{ERROR_BYTES_MAX, Report, SPACE_STATES, SpaceRecord, State};
use knot_spaces::records;
use knot_spaces::runtime::RuntimeError;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::start;
use crate::accounts::AccountError;
use crate::audit::AuditEntry;
use crate::defects::planted;
use crate::spaces::service::Spaces;

/// The tasks of a space run in order, until one fails.
pub(super) enum Task {
    Step(Step),
    /// Replaces the announced stop.
    Announce(Option<PlannedStop>),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

/// One space, as it was when its tasks were planned.
pub(super) struct Worker {
    pub(super) spaces: Arc<Spaces>,
    pub(super) hosting: Hosting,
    /// Limits concurrent pulls.
    pub(super) fetchers: Arc<Semaphore>,
    pub(super) record: SpaceRecord,
    pub(super) containers: Vec<Seen>,
}

impl Worker {
    /// Returns whether all tasks succeeded.
    pub(super) async fn run(&self, tasks: Vec<Task>) -> bool {
        for task in tasks {
            match self.execute(task).await {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) => {
                    tracing::warn!(space = self.record.id, %error, "cannot reconcile a space; will retry");
                    return false;
                }
            }
        }
        true
    }

    /// Whether users still ask for the same.
    pub(super) fn is_current(&self) -> bool {
        planted!(self.spaces.defects, SilentIsTakenOver, return true);
        let (directory, then) = (self.spaces.store.directory(), &self.record);
        let now = directory.spaces().records().get(&then.id);
        now.is_some_and(|now| {
            (&now.node_id, now.generation, now.wanted) == (&then.node_id, then.generation, then.wanted)
        })
    }

    /// Whether one of the space's containers has executed its command.
    pub(super) fn has_run_here(&self, last_failure: Option<&Failure>) -> bool {
        self.containers.iter().any(|seen| match seen.state {
            Container::Created => false,
            Container::Running => true,
            Container::Exited(_) => last_failure.is_none_or(|it| it.generation != seen.generation || it.has_run),
        })
    }

    /// Publishes the report with the notes that belong to it. Skips the write if the desired state has changed.
    pub(super) async fn report(&self, report: Report) -> Result<(), StepError> {
        if !self.is_current() {
            return Ok(());
        }
        let document = self.document().await?;
        let report = Report { at: self.spaces.clock.now(), ..report };
        let (previous, mut notes) = (Report::read(&document), Notes::read(&document));
        if let Some(failure) = self.failure(&previous, &report).await? {
            notes.last_failure = Some(failure);
        }
        let has_run = notes.has_run(&previous) || self.has_run_here(notes.last_failure.as_ref());
        notes.never_ran_until = if has_run { 0 } else { report.generation };
        notes.obstacle.clear();
        if report.state == State::Running
            && let Some(runtime) = self.runtime()
        {
            notes.ports = runtime.published(&report.container_id).await?;
            notes.ports_of.clone_from(&report.container_id);
            notes.host = if notes.ports.is_empty() { String::new() } else { host_of(&self.spaces.url) };
        }
        if report.state == State::Removed {
            notes = Notes::default();
        }
        Ok(self.write([report.patch(&document), records::patch(&document, &notes)]).await?)
    }

    /// Returns whether the task succeeded.
    async fn execute(&self, task: Task) -> Result<bool, StepError> {
        match (task, self.runtime()) {
            (Task::Announce(stop), _) => self.announce(stop).await?,
            (Task::Step(Step::Report { report, .. }), _) => self.report(report).await?,
            (Task::Step(Step::Start { generation, .. }), Some(runtime)) => {
                return start::start(self, runtime, generation).await;
            }
            (Task::Step(Step::Stop { space_id }), Some(runtime)) => self.explain(runtime.stop(&space_id).await).await?,
            (Task::Step(Step::Remove { space_id, with_volumes }), Some(runtime)) => {
                self.explain(runtime.remove(&space_id, with_volumes).await).await?;
            }
            // Never planned without a runtime.
            (Task::Step(Step::Start { .. } | Step::Stop { .. } | Step::Remove { .. }), None) => {}
        }
        Ok(true)
    }

    fn runtime(&self) -> Option<&dyn Containers> {
        if let Hosting::On(runtime) = &self.hosting { Some(&**runtime) } else { None }
    }

    /// The failure that is new since `previous`. This includes a crash just before a user's restart or stop, which no
    /// report mentions.
    async fn failure(&self, previous: &Report, report: &Report) -> Result<Option<Failure>, RuntimeError> {
        let has_failed = report.state == State::Failed;
        if has_failed && report.container_id.is_empty() {
            return Ok(Some(Failure::of_start(report, report.at)));
        }
        let should_run = matches!(previous.state, State::Starting | State::Running);
        for seen in &self.containers {
            let is_new = has_failed && seen.container_id == report.container_id
                || should_run && seen.generation == previous.generation;
            if let (Container::Exited(status), Some(runtime)) = (seen.state, self.runtime())
                && status != 0
                && is_new
            {
                let remains = runtime.remains(&seen.container_id).await?;
                return Ok(Some(Failure::of_exit(seen.generation, status, remains, report.at)));
            }
        }
        Ok(None)
    }

    async fn announce(&self, stop: Option<PlannedStop>) -> Result<(), AccountError> {
        if !self.is_current() {
            return Ok(());
        }
        self.note(|notes| notes.auto_stop = stop).await?;
        let Some(stop) = stop.filter(|stop| stop.is_due) else { return Ok(()) };
        let (record, event) = (&self.record, "space.auto-stop");
        // The audit log is global, so it omits details of resident spaces.
        let details = if record.resident {
            format!("{event} of a space in {}", record.zone)
        } else {
            format!("stopped the space {} because of {}", record.name, stop.cause.words())
        };
        let entry = AuditEntry::system(&record.id, event, stop.at, details, &[("space_id", &record.id)]);
        Ok(self.spaces.audit.record_system(&entry).await?)
    }

    /// Tells users why the runtime has refused, if this server is the one that they are waiting for.
    async fn explain(&self, outcome: Result<(), RuntimeError>) -> Result<(), StepError> {
        if let Err(error) = &outcome
            && self.record.node_id == self.spaces.node_id
        {
            let mut obstacle = error.to_string();
            obstacle.truncate(obstacle.floor_char_boundary(ERROR_BYTES_MAX));
            self.note(|notes| notes.obstacle = obstacle).await?;
        }
        Ok(outcome?)
    }

    async fn note(&self, change: impl FnOnce(&mut Notes)) -> Result<(), AccountError> {
        let document = self.document().await?;
        let mut notes = Notes::read(&document);
        change(&mut notes);
        self.write([records::patch(&document, &notes), None]).await
    }

    async fn document(&self) -> Result<Value, AccountError> {
        let stored = self.spaces.store.read_in(self.record.scope(), SPACE_STATES, &self.key()).await?;
        Ok(stored.unwrap_or_else(|| json!({})))
    }

    /// Joins the patches, so that no reader sees a report without its notes.
    async fn write(&self, patches: [Option<Value>; 2]) -> Result<(), AccountError> {
        let fields = patches.iter().flatten().filter_map(Value::as_object).flatten();
        let patch: serde_json::Map<_, _> = fields.map(|(name, value)| (name.clone(), value.clone())).collect();
        if patch.is_empty() {
            return Ok(());
        }
        Ok(self.spaces.store.merge_in(self.record.scope(), SPACE_STATES, &self.key(), patch.into()).await?)
    }

    fn key(&self) -> String {
        format!("{}.{}", self.record.id, self.spaces.node_id)
    }
}

/// Empty if the server has no URL.
fn host_of(url: &str) -> String {
    url.parse::<hyper::Uri>().ok().and_then(|url| url.host().map(str::to_owned)).unwrap_or_default()
}

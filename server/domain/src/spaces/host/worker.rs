//! Carries out the tasks of one space, and writes this server's report and notes about it.
//!
//! The *record* of a space says what users want, and a *report* what one server has observed. The *notes* beside a
//! report hold the ports, the last failure and the planned auto-stop. They also name the *obstacle*: what keeps a
//! start, stop or removal from finishing. A *generation* numbers one start of a space.

use std::sync::Arc;

use knot_node::endpoint::Endpoint;
use knot_node::handle::{ServerEngine, Stopped};
use knot_spaces::agent::{self, Container, Seen, Step};
use knot_spaces::containers::{Containers, Hosting};
use knot_spaces::notes::{Failure, Notes, PlannedStop};
use knot_spaces::record::{ERROR_BYTES_MAX, Report, SPACE_STATES, SpaceRecord, State};
use knot_spaces::records;
use knot_spaces::runtime::subnets::Addressing;
use knot_spaces::runtime::{Progress, RuntimeError, Start};
use knot_spaces::server_variables::ServerVariables;
use knot_spaces::spec::ContainerSpec;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::spec::Specs;
use crate::accounts::AccountError;
use crate::accounts::store::IndexedStore;
use crate::clock::Clock;
use crate::defects::{Defects, planted};
use crate::spaces::index::space_index;
use crate::spaces::local::LocalServer;
use crate::spaces::store::SpaceStore;

const PULLS_MAX: usize = 4;
const PROGRESS_CHARS_MAX: usize = 200;

/// The tasks of a space run in order, until one fails.
pub(super) enum Task {
    /// Carries out a step that the agent has decided.
    Step(Step),
    /// Replaces the announced stop.
    Announce(Option<PlannedStop>),
    /// Tells users what the scheduler waits for.
    ExplainWait,
}

/// How a task has ended, or all tasks of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The next task, or the next round, follows at once.
    Done,
    /// The task has failed or has to wait. A later round plans again.
    RetryLater,
}

#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

/// What all workers share.
pub(super) struct Workers {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    defects: Defects,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
    specs: Specs,
    /// Its peers are those of the configuration.
    addressing: Addressing,
    /// Limits concurrent pulls.
    pull_permits: Semaphore,
}

/// One space, as it was when its tasks were planned.
pub(super) struct Worker {
    shared: Arc<Workers>,
    hosting: Hosting,
    record: SpaceRecord,
    containers: Vec<Seen>,
}

impl Workers {
    pub(super) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        defects: &Defects,
        local: &Arc<LocalServer>,
        records: &Arc<SpaceStore>,
        variables: ServerVariables,
        addressing: Addressing,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            defects: defects.clone(),
            local: local.clone(),
            records: records.clone(),
            specs: Specs::new(store, clock, local, variables),
            addressing,
            pull_permits: Semaphore::new(PULLS_MAX),
        }
    }

    /// Creates the worker of a space, which has these `containers`.
    pub(super) fn assign(self: &Arc<Self>, hosting: Hosting, record: SpaceRecord, containers: Vec<Seen>) -> Worker {
        Worker { shared: self.clone(), hosting, record, containers }
    }
}

impl Worker {
    /// Runs the tasks in order, and stops at the first that is not done.
    pub(super) async fn run(&self, tasks: Vec<Task>) -> Outcome {
        for task in tasks {
            match self.execute(task).await {
                Ok(Outcome::Done) => {}
                Ok(Outcome::RetryLater) => return Outcome::RetryLater,
                Err(error) => {
                    tracing::warn!(space = self.record.id, %error, "cannot reconcile a space; will retry");
                    return Outcome::RetryLater;
                }
            }
        }
        Outcome::Done
    }

    /// Whether users still ask for what they did when the tasks were planned.
    fn is_current(&self) -> bool {
        planted!(self.shared.defects, SilentIsTakenOver, return true);
        let directory = self.shared.store.directory();
        let planned = &self.record;
        let Some(now) = space_index(&directory).records().get(&planned.id) else { return false };
        now.node_id == planned.node_id && now.generation == planned.generation && now.wanted == planned.wanted
    }

    /// Whether one of the space's containers has executed its command.
    fn has_run_here(&self, last_failure: Option<&Failure>) -> bool {
        self.containers.iter().any(|seen| match seen.state {
            Container::Created => false,
            Container::Running => !seen.container_id.is_empty(),
            Container::Exited(_) => {
                last_failure.is_none_or(|failure| failure.generation != seen.generation || failure.has_run)
            }
        })
    }

    /// Publishes the report with the notes that belong to it. Skips the write if the desired state has changed.
    async fn report(&self, report: Report) -> Result<(), StepError> {
        if !self.is_current() {
            return Ok(());
        }

        let document = self.document().await?;
        let report = Report { at: self.shared.clock.now(), ..report };
        let previous = Report::read(&document);
        let mut notes = Notes::read(&document);

        if let Some(failure) = self.failure(&previous, &report).await? {
            notes.last_failure = Some(failure);
        }
        let has_run = notes.has_run(&previous) || self.has_run_here(notes.last_failure.as_ref());
        notes.never_ran_until = if has_run { 0 } else { report.generation };
        notes.obstacle.clear();
        if let Some(nomad) = self.runtime().and_then(Containers::nomad) {
            Box::pin(nomad.explain(&self.record.id, &report, &mut notes, report.at)).await?;
        }

        if report.state == State::Running
            && let Some(runtime) = self.runtime()
        {
            notes.ports = runtime.published(&report.container_id).await?;
            notes.ports_of.clone_from(&report.container_id);
            notes.host = if notes.ports.is_empty() { String::new() } else { host_of(self.shared.local.url()) };
        }
        if report.state == State::Removed {
            notes = Notes::default();
        }
        Ok(self.write([report.patch(&document), records::patch(&document, &notes)]).await?)
    }

    async fn execute(&self, task: Task) -> Result<Outcome, StepError> {
        match (task, self.runtime()) {
            (Task::Announce(stop), _) => self.announce(stop).await?,
            (Task::ExplainWait, runtime) => {
                if let Some(nomad) = runtime.and_then(Containers::nomad) {
                    let document = self.document().await?;
                    let report = Report::read(&document);
                    let mut notes = Notes::read(&document);
                    Box::pin(nomad.explain(&self.record.id, &report, &mut notes, self.shared.clock.now())).await?;
                    self.write([records::patch(&document, &notes), None]).await?;
                }
                return Ok(Outcome::RetryLater);
            }
            (Task::Step(Step::Report { report, .. }), _) => self.report(report).await?,
            (Task::Step(Step::Start { generation, .. }), Some(runtime)) => {
                return self.start(runtime, generation).await;
            }
            (Task::Step(Step::Stop { space_id }), Some(runtime)) => {
                self.note_refusal(runtime.stop(&space_id).await).await?
            }
            (Task::Step(Step::Remove { space_id, with_volumes }), Some(runtime)) => {
                self.note_refusal(runtime.remove(&space_id, with_volumes).await).await?;
            }
            // Never planned without a runtime.
            (Task::Step(Step::Start { .. } | Step::Stop { .. } | Step::Remove { .. }), None) => {}
        }
        Ok(Outcome::Done)
    }

    /// Resolves the template, pulls the image and starts the container. It checks the desired state again after each
    /// slow step. The next round reports success.
    async fn start(&self, runtime: &dyn Containers, generation: u64) -> Result<Outcome, StepError> {
        let Self { shared, record, .. } = self;
        let started = SpaceRecord { generation, ..record.clone() };
        let is_first_boot = self.is_first_boot();
        let (spec, mut options) = match shared.specs.resolve(record, is_first_boot).await {
            Ok(spec) => spec,
            Err(error) => return self.fail(runtime, &started, &error).await,
        };

        self.report(agent::starting(&started)).await?;
        if let Err(error) = self.pull(runtime, &spec).await {
            return self.fail(runtime, &started, &error.to_string()).await;
        }

        if runtime.runtime().is_some() {
            options.addressing = self.addressing().await.map_err(AccountError::from)?;
        }

        shared.store.caught_up().await.map_err(AccountError::from)?;
        if !self.is_current() {
            return Ok(Outcome::Done);
        }
        match runtime.start_with(Start { space_id: &record.id, generation, spec: &spec }, &options).await {
            Ok(_) => Ok(Outcome::Done),
            Err(error) => self.fail(runtime, &started, &error.to_string()).await,
        }
    }

    /// The configured range and peers, with the addresses of all members.
    async fn addressing(&self) -> Result<Addressing, Stopped> {
        let advertised = |engine: &ServerEngine, _| {
            let mut hosts = Vec::new();
            for member in engine.members() {
                let endpoints = member.record.addresses.iter().filter_map(|address| address.0.parse::<Endpoint>().ok());
                hosts.extend(endpoints.map(|endpoint| endpoint.host().host().to_owned()));
            }
            hosts
        };

        let mut addressing = self.shared.addressing.clone();
        addressing.peers.extend(self.shared.store.handle().query(advertised).await?);
        Ok(addressing)
    }

    /// Waits for a permit and pulls the image, unless the start is no longer wanted by then.
    async fn pull(&self, runtime: &dyn Containers, spec: &ContainerSpec) -> Result<(), RuntimeError> {
        let Self { shared, record, .. } = self;
        let _permit = shared.pull_permits.acquire().await;

        let mut progress = |progress: Progress| shared.local.set_progress(&record.id, Some(describe(&progress)));
        let pulled = if self.is_current() { runtime.prepare(spec, &mut progress).await } else { Ok(()) };
        shared.local.set_progress(&record.id, None);
        pulled
    }

    /// Whether the space has never run. The containers count too, because a start may follow a run before that run is
    /// reported.
    fn is_first_boot(&self) -> bool {
        let directory = self.shared.store.directory();
        let failure = space_index(&directory).notes(&self.record).and_then(|notes| notes.last_failure.as_ref());
        !space_index(&directory).has_run(&self.record.id) && !self.has_run_here(failure)
    }

    /// Reports a failed start. It first stops the container of an earlier start, because "failed" means that nothing
    /// runs.
    async fn fail(&self, runtime: &dyn Containers, started: &SpaceRecord, error: &str) -> Result<Outcome, StepError> {
        tracing::info!(space = started.id, error, "cannot start a space");
        if self.containers.iter().any(|seen| seen.state == Container::Running)
            && let Err(error) = runtime.stop(&started.id).await
        {
            tracing::warn!(space = started.id, %error, "cannot stop a failed space; will retry");
        }
        self.report(agent::failed(started, error)).await?;
        Ok(Outcome::RetryLater)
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

        let Some(runtime) = self.runtime() else { return Ok(None) };
        let was_running = matches!(previous.state, State::Starting | State::Running);
        for seen in &self.containers {
            let Container::Exited(status) = seen.state else { continue };
            let is_reported_now = has_failed && seen.container_id == report.container_id;
            let has_exited_unreported = was_running && seen.generation == previous.generation;
            if status != 0 && (is_reported_now || has_exited_unreported) {
                let remains = runtime.remains(&seen.container_id).await?;
                return Ok(Some(Failure::of_exit(seen.generation, status, remains, report.at)));
            }
        }
        Ok(None)
    }

    /// Notes the planned stop, and audits it if it is due.
    async fn announce(&self, stop: Option<PlannedStop>) -> Result<(), AccountError> {
        if !self.is_current() {
            return Ok(());
        }
        self.update_notes(|notes| notes.auto_stop = stop).await?;

        let Some(stop) = stop.filter(|stop| stop.is_due) else { return Ok(()) };
        let details = format!("stopped the space {} because of {}", self.record.name, stop.cause.words());
        self.shared.records.audit_system("space.auto-stop", stop.at, details, &self.record).await
    }

    /// Tells users why the runtime has refused, if this server is the one that they are waiting for.
    async fn note_refusal(&self, outcome: Result<(), RuntimeError>) -> Result<(), StepError> {
        if let Err(error) = &outcome
            && self.record.node_id == self.shared.local.node_id()
        {
            let mut obstacle = error.to_string();
            obstacle.truncate(obstacle.floor_char_boundary(ERROR_BYTES_MAX));
            self.update_notes(|notes| notes.obstacle = obstacle).await?;
        }
        Ok(outcome?)
    }

    async fn update_notes(&self, change: impl FnOnce(&mut Notes)) -> Result<(), AccountError> {
        let document = self.document().await?;
        let mut notes = Notes::read(&document);
        change(&mut notes);
        self.write([records::patch(&document, &notes), None]).await
    }

    /// The stored document with this server's report and notes; empty if there is none.
    async fn document(&self) -> Result<Value, AccountError> {
        let stored = self.shared.store.read_in(self.record.scope(), SPACE_STATES, &self.key()).await?;
        Ok(stored.unwrap_or_else(|| json!({})))
    }

    /// Joins the patches, so that no reader sees a report without its notes.
    async fn write(&self, patches: [Option<Value>; 2]) -> Result<(), AccountError> {
        let fields = patches.iter().flatten().filter_map(Value::as_object).flatten();
        let patch: serde_json::Map<_, _> = fields.map(|(name, value)| (name.clone(), value.clone())).collect();
        if patch.is_empty() {
            return Ok(());
        }
        Ok(self.shared.store.merge_in(self.record.scope(), SPACE_STATES, &self.key(), patch.into()).await?)
    }

    fn key(&self) -> String {
        format!("{}.{}", self.record.id, self.shared.local.node_id())
    }
}

fn describe(progress: &Progress) -> String {
    let Progress { part, status, bytes } = progress;
    let part = if part.is_empty() { String::new() } else { format!("{part}: ") };
    let text = match bytes {
        Some((done, all)) if *all > 0 => format!("{part}{status}, {done} of {all} bytes"),
        Some(_) | None => format!("{part}{status}"),
    };
    // Untrusted text from a registry.
    text.chars().filter(|c| !c.is_control()).take(PROGRESS_CHARS_MAX).collect()
}

/// The host in the server's URL; empty if it has no URL.
fn host_of(url: &str) -> String {
    url.parse::<hyper::Uri>().ok().and_then(|url| url.host().map(str::to_owned)).unwrap_or_default()
}

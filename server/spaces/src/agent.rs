//! Pure, idempotent reconciliation of desired spaces with local containers.
//!
//! A server never starts a space placed elsewhere, and removes its local containers. Each generation runs at most once:
//! after an exit, a failure or a missed start, a user must start the space again. A failed space has no running
//! container, so quotas need not count it.
//!
//! A *generation* numbers one start of a space. The *record* says what users want, and a *report* what one server has
//! observed.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Report, SpaceRecord, State, Wanted};

/// An observed container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The space that the container's label names.
    pub space_id: String,
    /// The start that created the container, from its label.
    pub generation: u64,
    /// The runtime's id for it. It is empty while a scheduler has the space to run, but no container for it.
    pub container_id: String,
    /// What the runtime reports.
    pub state: Container,
    /// Unix milliseconds; 0 if never started.
    pub started_at: i64,
}

/// The state of a container in the runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Container {
    /// It exists but has not been started.
    Created,
    /// It is running or paused.
    Running,
    /// It has ended with this exit status.
    Exited(i64),
}

/// The runtime's inventory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Here {
    /// The containers with this server's labels, in any state.
    pub containers: Vec<Seen>,
    /// Ids of spaces with volumes.
    pub kept: BTreeSet<String>,
}

/// The steps of a space run in order and finish before it is reconciled again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Starts one generation of a space, which replaces any other.
    Start {
        /// The space whose container to create and start.
        space_id: String,
        /// The start to carry out, with which the container is labelled.
        generation: u64,
    },
    /// Stops a space, and keeps its container for inspection.
    Stop {
        /// The space whose containers to stop.
        space_id: String,
    },
    /// Removes the local containers of a space that was deleted or has moved.
    Remove {
        /// The space to clean up.
        space_id: String,
        /// Set only for a deleted space. A space that has moved keeps its volumes here.
        with_volumes: bool,
    },
    /// Publishes what this server observes.
    Report {
        /// The space that the report describes.
        space_id: String,
        /// Replaces this server's previous report.
        report: Report,
    },
}

/// The reports of all servers, by space id and then by server id.
pub type Reports = BTreeMap<String, BTreeMap<String, Report>>;

/// The replicated state from which one server decides its steps.
#[derive(Clone, Copy, Debug)]
pub struct Knowledge<'a> {
    /// The id of the deciding server.
    pub node_id: &'a str,
    /// The desired state of every space, by id.
    pub records: &'a BTreeMap<String, SpaceRecord>,
    /// The observed state, from all servers.
    pub reports: &'a Reports,
    /// `(space, generation)` known at startup. These may have been superseded during downtime.
    pub missed: &'a BTreeSet<(String, u64)>,
}

/// Plans the next steps. The executor of a start reports [`starting`] first, and [`failed`] on error.
#[must_use]
pub fn decide(known: Knowledge<'_>, here: &Here) -> Vec<Step> {
    let mut containers: BTreeMap<&String, Vec<&Seen>> = BTreeMap::new();
    for seen in &here.containers {
        containers.entry(&seen.space_id).or_default().push(seen);
    }

    let placed = known.records.iter().filter(|(_, record)| record.node_id == known.node_id).map(|(id, _)| id);
    let spaces: BTreeSet<&String> = placed.chain(containers.keys().copied()).chain(&here.kept).collect();

    let mut steps = Vec::new();
    for space_id in spaces {
        let containers = containers.remove(space_id).unwrap_or_default();
        let space = Space::new(known, space_id, containers, here.kept.contains(space_id));
        match known.records.get(space_id) {
            Some(record) if record.wanted == Wanted::Deleted => space.delete(record, &mut steps),
            Some(record) if record.node_id == known.node_id => space.reconcile(record, &mut steps),
            Some(_) => space.remove(&mut steps),
            // Records are never purged, so this one has yet to replicate.
            None => {}
        }
    }
    steps
}

/// Fails pending starts with the message `missing`. Running spaces are left alone, because the runtime may only be
/// restarting.
#[must_use]
pub fn without_runtime(known: Knowledge<'_>, missing: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for (space_id, record) in known.records.iter().filter(|(_, record)| record.node_id == known.node_id) {
        let space = Space::new(known, space_id, Vec::new(), false);
        let reported = space.report.filter(|report| report.is_of(record)).map(|report| report.state);
        if record.wanted == Wanted::Running && matches!(reported, None | Some(State::Starting)) {
            space.report_if_changed(failed(record, missing), None, &mut steps);
        }
    }
    steps
}

/// The report that the assigned server has begun the record's start.
#[must_use]
pub fn starting(record: &SpaceRecord) -> Report {
    report(record, State::Starting)
}

/// The report that the record's start has failed. A long `error` is cut to 2 KiB.
#[must_use]
pub fn failed(record: &SpaceRecord, error: &str) -> Report {
    let end = error.floor_char_boundary(super::record::ERROR_BYTES_MAX);
    Report { error: error[..end].to_owned(), ..report(record, State::Failed) }
}

pub(crate) fn ended_with(status: i64) -> String {
    format!("its container ended with status {status}: see its log, then start it again")
}

fn report(record: &SpaceRecord, state: State) -> Report {
    Report { node_id: record.node_id.clone(), generation: record.generation, state, ..Report::default() }
}

/// What this server knows about one space while it plans the steps for it.
struct Space<'a> {
    known: Knowledge<'a>,
    space_id: &'a str,
    containers: Vec<&'a Seen>,
    has_volumes: bool,
    /// This server's last report, which may describe an earlier generation.
    report: Option<&'a Report>,
}

impl<'a> Space<'a> {
    fn new(known: Knowledge<'a>, space_id: &'a str, containers: Vec<&'a Seen>, has_volumes: bool) -> Self {
        let report = known.reports.get(space_id).and_then(|reports| reports.get(known.node_id));
        Self { known, space_id, containers, has_volumes, report }
    }

    /// Plans the steps for a space that is assigned to this server.
    fn reconcile(&self, record: &SpaceRecord, steps: &mut Vec<Step>) {
        let reported = self.report.filter(|report| report.is_of(record));
        let reported_state = reported.map(|report| report.state);

        // After concurrent starts, the record may hold the lower generation.
        let generation = reported.map_or(record.generation, |report| report.generation);
        let record = &SpaceRecord { generation, ..record.clone() };
        let current = self.containers.iter().find(|seen| seen.generation == generation).copied();

        match (record.wanted, current) {
            (Wanted::Running, Some(current)) => self.run_with_container(record, current, reported_state, steps),
            (Wanted::Running, None) => self.run_without_container(record, reported_state, steps),
            (Wanted::Stopped, _) => self.stop(record, current, steps),
            (Wanted::Deleted, _) => {}
        }
    }

    /// Plans for a space that should run, and whose generation has the container `current`.
    fn run_with_container(&self, record: &SpaceRecord, current: &Seen, reported: Option<State>, steps: &mut Vec<Step>) {
        let has_failed = reported == Some(State::Failed);
        let has_other_containers = self.containers.len() > 1;

        match current.state {
            // Failed starts are not retried.
            Container::Created if has_failed => self.stop_any(steps),
            Container::Running | Container::Exited(_) if has_other_containers && has_failed => self.stop_any(steps),

            Container::Created => self.begin(record, steps),
            // Starting removes older containers.
            Container::Running if has_other_containers => steps.push(self.start(record)),
            // A scheduler has accepted the space, but has no container for it yet.
            Container::Running if current.container_id.is_empty() => {
                self.report_if_changed(starting(record), None, steps);
            }
            Container::Running => self.report_if_changed(report(record, State::Running), Some(current), steps),

            Container::Exited(0) => self.report_if_changed(report(record, State::Stopped), Some(current), steps),
            Container::Exited(status) => {
                self.stop_any(steps);
                self.report_if_changed(failed(record, &ended_with(status)), Some(current), steps);
            }
        }
    }

    /// Plans for a space that should run, but whose generation has no container.
    fn run_without_container(&self, record: &SpaceRecord, reported: Option<State>, steps: &mut Vec<Step>) {
        match reported {
            None | Some(State::Starting) => self.begin(record, steps),
            Some(State::Running | State::Stopping) => {
                self.fail(record, "its container was removed outside knot: start it again", steps);
            }
            // The generation has ended, and runs at most once.
            Some(State::Stopped | State::Failed | State::Removed) => self.stop_any(steps),
        }
    }

    /// Plans for a space that should not run.
    fn stop(&self, record: &SpaceRecord, current: Option<&Seen>, steps: &mut Vec<Step>) {
        if let Some(running) = self.containers.iter().find(|seen| seen.state == Container::Running) {
            self.report_if_changed(report(record, State::Stopping), Some(running), steps);
            steps.push(Step::Stop { space_id: self.space_id.to_owned() });
        } else {
            self.report_if_changed(report(record, State::Stopped), current, steps);
        }
    }

    /// Starts the space unless the request may be stale.
    fn begin(&self, record: &SpaceRecord, steps: &mut Vec<Step>) {
        if self.known.missed.contains(&(self.space_id.to_owned(), record.generation)) {
            self.fail(record, "its server was down before it ran: start it again", steps);
        } else if self.is_overtaken(record) {
            self.fail(record, "another server started it more recently: start it again", steps);
        } else {
            steps.push(self.start(record));
        }
    }

    /// Whether another server has reported a later generation than the record's.
    fn is_overtaken(&self, record: &SpaceRecord) -> bool {
        let mut reports = self.known.reports.get(self.space_id).into_iter().flatten();
        reports.any(|(node_id, report)| node_id != self.known.node_id && report.generation > record.generation)
    }

    fn fail(&self, record: &SpaceRecord, error: &str, steps: &mut Vec<Step>) {
        self.stop_any(steps);
        self.report_if_changed(failed(record, error), None, steps);
    }

    /// Stops what an earlier start has left running.
    fn stop_any(&self, steps: &mut Vec<Step>) {
        if self.containers.iter().any(|seen| seen.state == Container::Running) {
            steps.push(Step::Stop { space_id: self.space_id.to_owned() });
        }
    }

    fn start(&self, record: &SpaceRecord) -> Step {
        Step::Start { space_id: self.space_id.to_owned(), generation: record.generation }
    }

    /// Removes the containers and volumes of a deleted space. Deletion is final, so no start can need them again.
    fn delete(&self, record: &SpaceRecord, steps: &mut Vec<Step>) {
        if !self.containers.is_empty() || self.has_volumes {
            steps.push(Step::Remove { space_id: self.space_id.to_owned(), with_volumes: true });
        } else if record.node_id == self.known.node_id {
            self.report_if_changed(report(record, State::Removed), None, steps);
        }
    }

    /// Removes the containers of a space that is assigned to another server. Its volumes stay.
    fn remove(&self, steps: &mut Vec<Step>) {
        if !self.containers.is_empty() {
            steps.push(Step::Remove { space_id: self.space_id.to_owned(), with_volumes: false });
        }
    }

    fn report_if_changed(&self, mut report: Report, seen: Option<&Seen>, steps: &mut Vec<Step>) {
        if let Some(seen) = seen {
            report.container_id.clone_from(&seen.container_id);
            report.started_at = seen.started_at;
        }

        // A new report gets its time only when it is written.
        let has_changed = self.report.is_none_or(|previous| Report { at: 0, ..previous.clone() } != report);
        if has_changed {
            steps.push(Step::Report { space_id: self.space_id.to_owned(), report });
        }
    }
}

#[cfg(test)]
mod tests;

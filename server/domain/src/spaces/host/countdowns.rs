//! Applies [`knot_spaces::auto_stop`] to the running spaces of this server.
//!
//! The server never writes a space's record to stop it. After a partition, that write could merge with a user's later
//! start and stop the wrong run. It marks the stop as due in its own notes instead, which name the generation.
//!
//! A *generation* numbers one start of a space. The server *announces* a stop by writing its time into its *notes*, the
//! replicated details of its report on the space. Uptime is measured in *steady* (monotonic) time, and schedules apply
//! in wall time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use knot_spaces::agent::{Container, Here, Seen};
use knot_spaces::auto_stop::{Countdown, RunLimits, StopCause};
use knot_spaces::notes::PlannedStop;
use knot_spaces::record::{SpaceRecord, Wanted};
use tokio::time::Instant;

use crate::accounts::Directory;
use crate::clock::{Clock, millis};
use crate::spaces::index::{space_index, template_of};
use crate::spaces::local::LocalServer;
use crate::spaces::status::planned_stop;
use crate::templates::{Template, template_index};

/// A restarted server first compares clocks with its peers, and fetches changes of templates.
const RESUME_DELAY: Duration = Duration::from_secs(30);
/// A smaller change of the announced time is not worth a replicated write.
const DRIFT_MS_MAX: u64 = 2_000;

/// The countdowns of the spaces that run on this server.
pub(super) struct Countdowns {
    clock: Arc<Clock>,
    local: Arc<LocalServer>,
    /// The server's time zone, in which schedules apply.
    timezone: String,
    /// The origin of the steady time.
    started: Instant,
    /// The countdowns by space id and generation.
    running: BTreeMap<(String, u64), Countdown>,
}

/// One moment by both clocks of [`knot_spaces::auto_stop`].
#[derive(Clone, Copy)]
struct Now {
    steady_ms: i64,
    wall_ms: i64,
}

impl Countdowns {
    pub(super) fn new(clock: &Arc<Clock>, local: &Arc<LocalServer>, timezone: &str) -> Self {
        Self {
            clock: clock.clone(),
            local: local.clone(),
            timezone: timezone.to_owned(),
            started: Instant::now(),
            running: BTreeMap::new(),
        }
    }

    /// Advances the countdown of each container that runs `here`. Returns the spaces whose announced stop must change.
    ///
    /// `earlier_starts` has the space id and generation of each start that preceded this process. Its countdown resumes
    /// after [`RESUME_DELAY`], whereas any other begins now.
    pub(super) fn advance(
        &mut self,
        directory: &Directory,
        here: &Here,
        earlier_starts: &BTreeSet<(String, u64)>,
    ) -> Vec<(String, Option<PlannedStop>)> {
        let now = Now { steady_ms: millis(self.started.elapsed()), wall_ms: self.clock.now() };
        // The countdowns that the loop does not put back belong to runs that have ended.
        let mut previous = std::mem::take(&mut self.running);
        let mut changes = Vec::new();

        for seen in here.containers.iter().filter(|seen| seen.state == Container::Running) {
            let Some(record) = current_record(self.local.node_id(), directory, seen) else { continue };
            let announced = planned_stop(directory, record);
            if seen.container_id.is_empty() {
                // A scheduler has yet to create the container. No user can reach it, so this time is not idle time.
                self.local.record_traffic(&record.id);
            }

            let run = (record.id.clone(), seen.generation);
            let mut countdown = match previous.remove(&run) {
                Some(countdown) => countdown,
                None if !earlier_starts.contains(&(record.id.clone(), record.generation)) => {
                    Countdown::begin(seen.generation, now.steady_ms)
                }
                None if self.started.elapsed() < RESUME_DELAY => continue,
                None => self.resume(seen, announced, now),
            };

            let planned = match template_of(directory, record) {
                Some(template) => {
                    countdown.advance(&self.limits(directory, record, template), now.steady_ms, now.wall_ms)
                }
                // A leaf has lost access to the template, so the stop that it has announced stands.
                None => announced.map(|mut stop| {
                    stop.is_due = stop.at <= now.wall_ms;
                    stop
                }),
            };

            self.running.insert(run, countdown);
            if needs_announcement(announced, planned, now.wall_ms) {
                changes.push((record.id.clone(), planned));
            }
        }
        changes
    }

    /// The countdown of a run that began before this process.
    fn resume(&self, seen: &Seen, announced: Option<PlannedStop>, now: Now) -> Countdown {
        let uptime_ms = match announced {
            Some(stop) => now.wall_ms.saturating_sub(stop.since),
            // The runtime stamps containers with the machine's uncorrected clock.
            None => self.local.machine_time_ms().saturating_sub(seen.started_at),
        };
        let remaining_ms = announced.map(|stop| stop.at.saturating_sub(now.wall_ms));
        Countdown::resume(seen.generation, now.steady_ms, uptime_ms, remaining_ms)
    }

    fn limits(&self, directory: &Directory, record: &SpaceRecord, template: &Template) -> RunLimits {
        let rules = template_index(directory).rules(&template.id);
        let idle = self.local.last_traffic(&record.id).unwrap_or(self.started).elapsed();
        let limits = RunLimits::of(template, &self.timezone);
        limits.for_run(&rules, millis(idle), space_index(directory).postponement(record))
    }
}

/// The record, if it asks for this container to run here.
fn current_record<'a>(node_id: &str, directory: &'a Directory, seen: &Seen) -> Option<&'a SpaceRecord> {
    let known = space_index(directory);
    let record = known.records().get(&seen.space_id)?;
    let report = known.report(record).filter(|report| report.is_of(record))?;
    let is_current =
        record.node_id == node_id && record.wanted == Wanted::Running && report.generation == seen.generation;
    is_current.then_some(record)
}

/// Whether the planned stop differs enough from the announced one to replace it.
fn needs_announcement(announced: Option<PlannedStop>, planned: Option<PlannedStop>, wall_ms: i64) -> bool {
    match (announced, planned) {
        // A stop that is due is final.
        (Some(old), _) if old.is_due => false,
        (Some(old), Some(new)) if is_small_idle_delay(old, new, wall_ms) => false,
        (Some(old), Some(new)) => new.is_due || old.cause != new.cause || old.at.abs_diff(new.at) > DRIFT_MS_MAX,
        (old, new) => old.is_some() != new.is_some(),
    }
}

/// Each keystroke moves an idle stop, so its announcement may be early by a tenth of the time that is left.
fn is_small_idle_delay(old: PlannedStop, new: PlannedStop, wall_ms: i64) -> bool {
    if old.cause != StopCause::Idle || new.cause != StopCause::Idle {
        return false;
    }

    let remaining_ms = new.at - wall_ms;
    let delay_ms = new.at - old.at;
    (0..remaining_ms / 10).contains(&delay_ms)
}

//! Tells users what Nomad has done to a space that should run.
//!
//! Nomad can replace a space's container without a new start: after a drain or a reboot, or by a job file's rules for
//! restarts. It may do so between two of knot's rounds. So the notes remember the last *run*, which is one container
//! from its start to its end, and the end of that run becomes the space's last failure.
//!
//! The notes also remember the ids of the space's volumes. A start creates any volume that is missing, so only a change
//! of those ids shows that files were lost.

use super::Nomad;
use super::read::{Job, TASK};
use crate::notes::{Failure, Notes, Run};
use crate::record::{Report, State};
use crate::runtime::{RuntimeError, shortened};

impl Nomad {
    /// Updates the notes that belong to `report`: why the last run has ended, and what the space waits for.
    #[doc(hidden)]
    pub async fn explain(
        &self,
        space_id: &str,
        report: &Report,
        notes: &mut Notes,
        now: i64,
    ) -> Result<(), RuntimeError> {
        let silent_since = std::mem::take(&mut notes.silent_since);
        // In all other states, the report itself says why nothing runs.
        if !matches!(report.state, State::Starting | State::Running) {
            notes.run = None;
            if report.state == State::Stopped {
                notes.obstacle = self.late_stop(space_id).await?.unwrap_or_default();
            }
            return Ok(());
        }

        let job = self.newest_job(space_id).await?.filter(|job| job.generation() == report.generation);
        let job = job.unwrap_or_default();

        notes.run.take_if(|run| run.generation != report.generation);
        if let Some(why) = notes.run.as_ref().and_then(|run| job.end_of(run)) {
            let reason = format!("{why}, so its processes and its files outside volumes were lost");
            note_loss(notes, report, &reason, now);
            notes.run = None;
        }

        if report.state == State::Running {
            let allocation_id = report.container_id.clone();
            notes.run = Some(Run { generation: report.generation, allocation_id, started_at: report.started_at });

            if has_replaced_volume(&mut notes.volume_ids, self.volume_ids(space_id).await?) {
                note_loss(notes, report, "a volume was gone from Nomad, so it got an empty one without its files", now);
            }
        } else if let Some(silence) = job.silence() {
            notes.silent_since = if silent_since == 0 { now } else { silent_since };
            notes.obstacle = silence;
        } else {
            notes.obstacle = self.obstacle(space_id, &job, notes).await?;
        }
        Ok(())
    }

    /// Why a stopped space may still have a container.
    async fn late_stop(&self, space_id: &str) -> Result<Option<String>, RuntimeError> {
        let Some(job) = self.newest_job(space_id).await? else { return Ok(None) };
        let Some(allocation) = self.unconfirmed_stop(&job).await? else { return Ok(None) };
        let node = allocation.node_name;
        Ok(Some(format!(
            "its node {node} did not respond to the stop, so the container can run until that node is back"
        )))
    }

    /// What a job without a container waits for.
    async fn obstacle(&self, space_id: &str, job: &Job, notes: &Notes) -> Result<String, RuntimeError> {
        if job.meta(TASK).is_empty() {
            // The job has yet to be submitted.
            return Ok(String::new());
        }
        let Some(why) = self.unplaced(job).await? else { return Ok(job.progress()) };
        if !notes.volume_ids.is_empty() && self.volume_ids(space_id).await?.is_empty() {
            return Ok("its volumes are gone from Nomad: restart it to get empty ones".to_owned());
        }
        Ok(self.closed_home(space_id).await?.unwrap_or(why))
    }
}

/// Records what the space has lost as its last failure, which is also its reason until the next start.
fn note_loss(notes: &mut Notes, report: &Report, reason: &str, now: i64) {
    let generation = report.generation;
    let reason = shortened(reason);
    notes.last_failure = Some(Failure { generation, at: now, reason, has_run: true, lines: String::new() });
    notes.replaced_in = generation;
}

/// Whether a new volume has taken the place of a known one. Remembers the `present` ids from then on.
fn has_replaced_volume(known: &mut Vec<String>, present: Vec<String>) -> bool {
    // Without a new volume, a missing one is unused, or the token cannot list it.
    if present.iter().all(|id| known.contains(id)) {
        return false;
    }

    let is_one_gone = known.iter().any(|id| !present.contains(id));
    *known = present;
    is_one_gone
}

//! Tells users what Nomad has done to a space that should run.
//!
//! Nomad can replace a space's container without a new start: after a drain or a reboot, or by a job file's rules for
//! restarts. It may do so between two of knot's rounds. So the notes remember the last *run*, which is one container
//! from its start to its end, and the end of that run becomes the space's last failure.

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
            return Ok(());
        }

        let job = self.newest_job(space_id).await?.filter(|job| job.generation() == report.generation);
        let job = job.unwrap_or_default();

        notes.run.take_if(|run| run.generation != report.generation);
        if let Some(why) = notes.run.as_ref().and_then(|run| job.end_of(run)) {
            let reason = shortened(&format!("{why}, so its processes and its files outside volumes were lost"));
            let failure =
                Failure { generation: report.generation, at: now, reason, has_run: true, lines: String::new() };
            notes.last_failure = Some(failure);
            notes.replaced_in = report.generation;
            notes.run = None;
        }

        if report.state == State::Running {
            let allocation_id = report.container_id.clone();
            notes.run = Some(Run { generation: report.generation, allocation_id, started_at: report.started_at });
        } else if let Some(allocation) = job.newest().filter(|allocation| allocation.is_silent()) {
            notes.silent_since = if silent_since == 0 { now } else { silent_since };
            notes.obstacle =
                format!("its node {} does not respond to Nomad; the space may still run there", allocation.node_name);
        } else {
            notes.obstacle = self.obstacle(space_id, &job).await?;
        }
        Ok(())
    }

    /// What a job without a container waits for.
    async fn obstacle(&self, space_id: &str, job: &Job) -> Result<String, RuntimeError> {
        if job.meta(TASK).is_empty() {
            // The job has yet to be submitted.
            return Ok(String::new());
        }
        let Some(why) = self.unplaced(job).await? else { return Ok(job.progress()) };
        Ok(self.closed_home(space_id).await?.unwrap_or(why))
    }
}

//! Starts a space and reports the outcome.

use std::time::Duration;

use tokio::time::Instant;

use super::worker::{StepError, Worker};
use crate::accounts::{AccountError, Directory, User};
use crate::spaces::service::Spaces;
use crate::templates::{self, Complaint, Template, TemplateVariable, effective};
use knot_spaces::agent::{self, Container};
use knot_spaces::auto_stop::RunLimits;
use knot_spaces::containers::Containers;
use knot_spaces::record::SpaceRecord;
use knot_spaces::runtime::{Progress, Start};
use knot_spaces::spec::{ContainerSpec, Options, container_with_options};

/// How long a start waits for its template and owner to replicate.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_CHARS_MAX: usize = 200;

impl Spaces {
    async fn spec(&self, record: &SpaceRecord, is_first_boot: bool) -> Result<(ContainerSpec, Options), String> {
        let until = Instant::now() + REPLICATION_TIMEOUT;
        loop {
            let spec = self.spec_now(&self.store.directory(), record, is_first_boot);
            if let Some(spec) = spec {
                return spec;
            }
            if Instant::now() >= until {
                let error = "its template or owner is missing: check both, then start it again";
                return Err(error.to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn spec_now(
        &self,
        directory: &Directory,
        record: &SpaceRecord,
        is_first_boot: bool,
    ) -> Option<Result<(ContainerSpec, Options), String>> {
        let template = directory.template_of(record)?;
        let user = directory.user(&record.user_id)?;
        if let Some(refusal) = RunLimits::of(template, &self.server_variables().timezone).refusal(self.clock.now()) {
            return Some(Err(refusal));
        }
        let text =
            |complaints: Vec<Complaint>| complaints.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        let facts = self.facts(directory, template, user, record, is_first_boot);
        let spec = container_with_options(template, &facts).map_err(text);
        Some(spec.map_err(|why| {
            let may_be_protected = self.store.is_leaf() && why.contains("`.var.");
            if may_be_protected { format!("{why}; leaves do not receive protected variables") } else { why }
        }))
    }

    fn facts(
        &self,
        directory: &Directory,
        template: &Template,
        user: &User,
        record: &SpaceRecord,
        is_first_boot: bool,
    ) -> templates::Facts {
        let variables: Vec<TemplateVariable> = directory.variables().cloned().collect();
        let server = self.server_variables();
        // An empty `TZ` would mean UTC.
        let user_timezone = if user.timezone.is_empty() { &server.timezone } else { &user.timezone };
        templates::Facts {
            space_id: record.id.clone(),
            space_name: record.name.clone(),
            is_first_boot,
            user_id: user.id.clone(),
            username: directory.username(user).into_owned(),
            email: user.email.clone(),
            user_timezone: user_timezone.clone(),
            template_id: template.id.clone(),
            template_name: template.name.clone(),
            server_url: self.url.clone(),
            zone: self.zone.to_string(),
            server_timezone: server.timezone.clone(),
            wildcard_domain: server.wildcard_domain.clone(),
            base_image_registry: server.base_image_registry.clone(),
            custom: record.custom(template),
            variables: effective(&variables, &self.zone),
        }
    }
}

/// Rechecks the desired state after each slow step. The next reconciliation reports success.
pub(super) async fn start(worker: &Worker, runtime: &dyn Containers, generation: u64) -> Result<bool, StepError> {
    let Worker { spaces, record, .. } = worker;
    let as_run = SpaceRecord { generation, ..record.clone() };
    let is_first_boot = is_first_boot(worker);
    let (spec, options) = match spaces.spec(record, is_first_boot).await {
        Ok(spec) => spec,
        Err(wrong) => return fail(worker, runtime, &as_run, &wrong).await,
    };
    worker.report(agent::starting(&as_run)).await?;
    let fetched = {
        let _permit = worker.fetchers.acquire().await;
        let mut progress = |progress: Progress| spaces.set_progress(&record.id, Some(describe(&progress)));
        let fetched = if worker.is_current() { runtime.prepare(&spec, &mut progress).await } else { Ok(()) };
        spaces.set_progress(&record.id, None);
        fetched
    };
    if let Err(error) = fetched {
        return fail(worker, runtime, &as_run, &error.to_string()).await;
    }
    spaces.store.caught_up().await.map_err(AccountError::from)?;
    if !worker.is_current() {
        return Ok(true);
    }
    match runtime.start_with(Start { space_id: &record.id, generation, spec: &spec }, &options).await {
        Ok(_) => Ok(true),
        Err(error) => fail(worker, runtime, &as_run, &error.to_string()).await,
    }
}

/// Also looks at the containers, because a start may follow a run before that run is reported.
fn is_first_boot(worker: &Worker) -> bool {
    let directory = worker.spaces.store.directory();
    let failure = directory.spaces().notes(&worker.record).and_then(|notes| notes.last_failure.as_ref());
    !directory.spaces().has_run(&worker.record.id) && !worker.has_run_here(failure)
}

/// Stops the container of an earlier start first, because "failed" means that nothing runs.
async fn fail(worker: &Worker, runtime: &dyn Containers, as_run: &SpaceRecord, error: &str) -> Result<bool, StepError> {
    tracing::info!(space = as_run.id, error, "cannot start a space");
    if worker.containers.iter().any(|seen| seen.state == Container::Running)
        && let Err(error) = runtime.stop(&as_run.id).await
    {
        tracing::warn!(space = as_run.id, %error, "cannot stop a failed space; will retry");
    }
    worker.report(agent::failed(as_run, error)).await?;
    Ok(false)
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

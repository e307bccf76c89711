//! Starts a space and reports the outcome.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::StepError;
use crate::accounts::{AccountError, Directory, User};
use crate::defects::planted;
use crate::spaces::service::Spaces;
use crate::templates::{self, Complaint, Template, TemplateVariable, effective};
use knot_spaces::agent;
use knot_spaces::containers::Containers;
use knot_spaces::record::{Report, SpaceRecord};
use knot_spaces::runtime::{Progress, Start};
use knot_spaces::spec::{ContainerSpec, container};

/// How long a start waits for its template and owner to replicate.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_CHARS_MAX: usize = 200;

impl Spaces {
    /// Skips the write if the desired state has changed.
    pub(super) async fn report(&self, record: &SpaceRecord, report: Report) -> Result<(), AccountError> {
        if !self.is_current(record) {
            return Ok(());
        }
        let report = Report { at: self.clock.now(), ..report };
        let key = format!("{}.{}", record.id, self.node_id);
        self.store.save(record.scope(), &key, &report).await
    }

    fn is_current(&self, record: &SpaceRecord) -> bool {
        planted!(self.defects, SilentIsTakenOver, return true);
        let directory = self.store.directory();
        let now = directory.spaces().records().get(&record.id);
        now.is_some_and(|now| {
            (&now.node_id, now.generation, now.wanted) == (&record.node_id, record.generation, record.wanted)
        })
    }

    async fn spec(&self, record: &SpaceRecord) -> Result<ContainerSpec, String> {
        let until = Instant::now() + REPLICATION_TIMEOUT;
        loop {
            let spec = self.spec_now(&self.store.directory(), record);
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

    fn spec_now(&self, directory: &Directory, record: &SpaceRecord) -> Option<Result<ContainerSpec, String>> {
        let template = directory.template(&record.template_id)?;
        let user = directory.user(&record.user_id)?;
        let text =
            |complaints: Vec<Complaint>| complaints.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        let spec = container(template, &self.facts(directory, template, user, record)).map_err(text);
        Some(spec.map_err(|why| {
            let may_be_protected = self.store.is_leaf() && why.contains("`.var.");
            if may_be_protected { format!("{why}; leaves do not receive protected variables") } else { why }
        }))
    }

    fn facts(&self, directory: &Directory, template: &Template, user: &User, record: &SpaceRecord) -> templates::Facts {
        let variables: Vec<TemplateVariable> = directory.variables().cloned().collect();
        let server = self.server_variables();
        // An empty `TZ` would mean UTC.
        let user_timezone = if user.timezone.is_empty() { &server.timezone } else { &user.timezone };
        templates::Facts {
            space_id: record.id.clone(),
            space_name: record.name.clone(),
            is_first_boot: record.generation <= 1,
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
pub(super) async fn start(
    spaces: &Spaces,
    runtime: &dyn Containers,
    fetchers: &Semaphore,
    record: &SpaceRecord,
    generation: u64,
) -> Result<bool, StepError> {
    let as_run = SpaceRecord { generation, ..record.clone() };
    let spec = match spaces.spec(record).await {
        Ok(spec) => spec,
        Err(wrong) => return fail(spaces, record, agent::failed(&as_run, &wrong)).await,
    };
    spaces.report(record, agent::starting(&as_run)).await?;
    let fetched = {
        let _permit = fetchers.acquire().await;
        let mut progress = |progress: Progress| spaces.set_progress(&record.id, Some(describe(&progress)));
        let fetched = if spaces.is_current(record) { runtime.prepare(&spec, &mut progress).await } else { Ok(()) };
        spaces.set_progress(&record.id, None);
        fetched
    };
    if let Err(error) = fetched {
        return fail(spaces, record, agent::failed(&as_run, &error.to_string())).await;
    }
    spaces.store.caught_up().await.map_err(AccountError::from)?;
    if !spaces.is_current(record) {
        return Ok(true);
    }
    match runtime.start(Start { space_id: &record.id, generation, spec: &spec }).await {
        Ok(_) => Ok(true),
        Err(error) => fail(spaces, record, agent::failed(&as_run, &error.to_string())).await,
    }
}

async fn fail(spaces: &Spaces, record: &SpaceRecord, failed: Report) -> Result<bool, StepError> {
    tracing::info!(space = record.id, error = failed.error, "cannot start a space");
    spaces.report(record, failed).await?;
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

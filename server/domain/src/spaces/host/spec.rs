//! Resolves a space's template into the specification of its container.
//!
//! `Facts` holds the values of the references in a template, such as `.user.username`.

use std::sync::Arc;
use std::time::Duration;

use knot_spaces::auto_stop::RunLimits;
use knot_spaces::record::SpaceRecord;
use knot_spaces::server_variables::ServerVariables;
use knot_spaces::spec::{ContainerSpec, Options, container_with_options};
use tokio::time::Instant;

use crate::accounts::store::IndexedStore;
use crate::accounts::{Directory, User};
use crate::clock::Clock;
use crate::spaces::access::check_owner;
use crate::spaces::index::template_of;
use crate::spaces::local::LocalServer;
use crate::templates::{self, Complaint, Template, TemplateVariable, effective, template_index};

/// How long a start waits for its template and owner to replicate.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a start waits for the owner's membership in the template's groups, which may also have been revoked.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fills templates with the facts of a space, its owner and this server.
pub(super) struct Specs {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    local: Arc<LocalServer>,
    variables: ServerVariables,
}

impl Specs {
    pub(super) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        local: &Arc<LocalServer>,
        variables: ServerVariables,
    ) -> Self {
        Self { store: store.clone(), clock: clock.clone(), local: local.clone(), variables }
    }

    /// Waits for the template and the owner to replicate. The error is for the user.
    pub(super) async fn resolve(
        &self,
        record: &SpaceRecord,
        is_first_boot: bool,
    ) -> Result<(ContainerSpec, Options), String> {
        let began = Instant::now();
        loop {
            let spec = self.resolve_now(&self.store.directory(), record, is_first_boot, began.elapsed());
            if let Some(spec) = spec {
                return spec;
            }
            if began.elapsed() >= REPLICATION_TIMEOUT {
                let error = "its template or owner is missing: check both, then start it again";
                return Err(error.to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes one attempt. `None` if it is worth waiting for a record that may still arrive.
    fn resolve_now(
        &self,
        directory: &Directory,
        record: &SpaceRecord,
        is_first_boot: bool,
        waited: Duration,
    ) -> Option<Result<(ContainerSpec, Options), String>> {
        let template = template_of(directory, record)?;
        let user = directory.user(&record.user_id)?;
        if let Err(refusal) = check_owner(directory, user, template) {
            return if waited < MEMBERSHIP_TIMEOUT { None } else { Some(Err(refusal.to_string())) };
        }
        if let Some(refusal) = RunLimits::of(template, &self.variables.timezone).refusal(self.clock.now()) {
            return Some(Err(refusal));
        }

        let facts = self.facts(directory, template, user, record, is_first_boot);
        Some(container_with_options(template, &facts).map_err(|complaints| self.explain(&complaints)))
    }

    fn explain(&self, complaints: &[Complaint]) -> String {
        let why = complaints.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        let may_be_protected = self.store.is_leaf() && why.contains("`.var.");
        if may_be_protected { format!("{why}; leaves do not receive protected variables") } else { why }
    }

    fn facts(
        &self,
        directory: &Directory,
        template: &Template,
        user: &User,
        record: &SpaceRecord,
        is_first_boot: bool,
    ) -> templates::Facts {
        let variables: Vec<TemplateVariable> = template_index(directory).variables().cloned().collect();
        let server = &self.variables;
        // An empty `TZ` would mean UTC.
        let user_timezone = if user.timezone.is_empty() { &server.timezone } else { &user.timezone };
        // After a partition, two users can have one email address. Only the user that a lookup finds gets it.
        let address_holder = directory.find_user(&user.email).filter(|holder| holder.id == user.id);

        templates::Facts {
            space_id: record.id.clone(),
            space_name: record.name.clone(),
            is_first_boot,
            user_id: user.id.clone(),
            username: directory.username(user).into_owned(),
            email: address_holder.map(|holder| holder.email.clone()).unwrap_or_default(),
            user_timezone: user_timezone.clone(),
            template_id: template.id.clone(),
            template_name: template.name.clone(),
            server_url: self.local.url().to_owned(),
            zone: self.local.zone().to_owned(),
            server_timezone: server.timezone.clone(),
            wildcard_domain: server.wildcard_domain.clone(),
            base_image_registry: server.base_image_registry.clone(),
            custom: record.custom(template),
            variables: effective(&variables, self.local.zone()),
        }
    }
}

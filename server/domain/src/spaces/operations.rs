//! User operations on spaces. They only write records; the assigned server acts on them.
//!
//! Each operation takes the write lock, which also refreshes the caller's permissions. It checks the request against
//! the directory, writes and audits. It then waits until the directory shows the write.
//!
//! The *directory* is the in-memory index of all records. A *manager* has Manage Spaces, and a *guest* is a user with
//! whom the space is shared. A *generation* numbers one start of a space. `Refusal::AboveYou` names the permissions
//! that the caller lacks. [`Shown`] is the state of a space as users see it.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::Scope;
use knot_spaces::auto_stop::StopCause;
use knot_spaces::choices::{POSTPONEMENT_MS_MAX, Postponement};
use knot_spaces::placement::{Occupancy, Unplaceable, place_among};
use knot_spaces::record::{CustomValue, SHARES_MAX, SPACE_STATES, SPACES, Server, Shown, SpaceRecord, Wanted};
use serde_json::json;

use super::access::{Access, check_owner};
use super::index::{space_index, template_of};
use super::limits::{check_compute_quota, check_name_and_total, check_space_quotas};
use super::local::LocalServer;
use super::port_choices::{PortChoice, plan_closing};
use super::servers::Servers;
use super::status::{coming_stop, status};
use super::store::SpaceStore;
use crate::accounts::store::IndexedStore;
use crate::accounts::usage::CountedRequest;
use crate::accounts::{AccountError, Caller, Directory, Permission, Refusal, User};
use crate::clock::{Clock, millis};
use crate::templates::{Template, may_use, template_index};

/// The input of [`Spaces::create`](super::Spaces::create).
#[derive(Clone, Debug, Default)]
pub struct NewSpace {
    /// A DNS label that is unique among the owner's spaces, ignoring case.
    pub name: String,
    /// Free text of up to 4 KiB.
    pub description: String,
    /// Free text of up to 4 KiB, beside the description.
    pub note: String,
    /// The template must be active and allow the zone.
    pub template_id: String,
    /// Defaults to the owner's zone, then the server's.
    pub zone: Option<String>,
    /// Store the space's documents only in its zone.
    pub resident: bool,
    /// Defaults to the caller.
    pub user_id: Option<String>,
    /// Values for fields that the template declares. Omitted fields are empty.
    pub custom_fields: Vec<CustomValue>,
}

/// The input of [`Spaces::change`](super::Spaces::change). `None` leaves a field unchanged.
#[derive(Clone, Debug, Default)]
pub struct SpaceChange {
    /// A DNS label that is unique among the owner's spaces, ignoring case.
    pub name: Option<String>,
    /// Free text of up to 4 KiB.
    pub description: Option<String>,
    /// Free text of up to 4 KiB, beside the description.
    pub note: Option<String>,
    /// Takes effect at the next start.
    pub custom_fields: Option<Vec<CustomValue>>,
}

/// Where and whether [`Spaces::start`](super::Spaces::start) starts a space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start<'a> {
    /// On the previous server, or else the least loaded. No-op if running.
    Somewhere,
    /// On the previous server, even if the space is running. This is a restart.
    Again,
    /// On the server with this id or name.
    On(&'a str),
}

/// The servers on which a start may run the space.
enum Target {
    /// The space already runs or starts as requested.
    Unchanged,
    AnyServer,
    /// Only the server with this id or name.
    Server(String),
}

/// Checks the rights and quotas of each operation, then writes and audits it.
pub(super) struct Operations {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
}

impl Operations {
    pub(super) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        local: &Arc<LocalServer>,
        records: &Arc<SpaceStore>,
    ) -> Self {
        Self { store: store.clone(), clock: clock.clone(), local: local.clone(), records: records.clone() }
    }

    pub(super) async fn create(&self, by: &Caller, new: NewSpace) -> Result<String, AccountError> {
        let servers = self.records.servers().await?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        let record = self.plan_creation(by, new, &servers)?;
        self.ensure_here(&record.scope(), &servers)?;

        self.store.count_write(by.user(), CountedRequest::Space, &record).await?;
        self.records.write(&record).await?;
        self.records.audit(by, "space.create", format!("created the space {}", record.name), &record).await;
        self.store.caught_up().await?;
        Ok(record.id)
    }

    /// Checks a new space, and returns its record.
    fn plan_creation(&self, by: &Caller, new: NewSpace, servers: &Servers) -> Result<SpaceRecord, Refusal> {
        let directory = self.store.directory();
        let owner = owner(by, &directory, new.user_id.as_deref())?;
        let template = template_index(&directory).get(&new.template_id).ok_or(Refusal::Unknown("template"))?;
        let zone = match new.zone {
            Some(zone) => zone,
            None if !owner.zone.is_empty() && !self.store.is_leaf() => owner.zone.clone(),
            None => self.local.zone().to_owned(),
        };

        check_zone(template, &zone, servers)?;
        if !by.may(Permission::ManageSpaces) && !may_use(&directory, by, template, &zone) {
            return Err(Refusal::Unknown("template"));
        }
        if !template.active {
            return Err(Refusal::invalid("template_id", "the template is inactive"));
        }

        let record = SpaceRecord {
            id: self.store.fresh_id(),
            name: new.name,
            description: new.description,
            note: new.note,
            user_id: owner.id.clone(),
            template_id: template.id.clone(),
            zone,
            resident: new.resident,
            custom_fields: new.custom_fields,
            created_at: self.clock.now(),
            ..SpaceRecord::default()
        };
        check_record(&record, template, &directory)?;
        check_space_quotas(&directory, owner, &record, template)?;
        Ok(record)
    }

    pub(super) async fn change(&self, by: &Caller, id: &str, change: SpaceChange) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let mut record = self.editable(by, id).await?;
        record.name = change.name.unwrap_or(record.name);
        record.description = change.description.unwrap_or(record.description);
        record.note = change.note.unwrap_or(record.note);

        // Validate only changed fields: the template may have changed.
        let custom_fields = change.custom_fields.unwrap_or_default();
        {
            let directory = self.store.directory();
            let blank = Template::default();
            let template = template_of(&directory, &record).unwrap_or(&blank);
            let changed = SpaceRecord { custom_fields: custom_fields.clone(), ..record.clone() };
            check_record(&changed, template, &directory)?;
        }
        for field in custom_fields {
            match record.custom_fields.iter_mut().find(|held| held.name == field.name) {
                Some(held) => held.value = field.value,
                None => record.custom_fields.push(field),
            }
        }

        self.store.count_write(by.user(), CountedRequest::Space, &record).await?;
        self.records.write(&record).await?;
        self.records.audit(by, "space.update", format!("changed the space {}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(super) async fn start(&self, by: &Caller, id: &str, start: Start<'_>) -> Result<(), AccountError> {
        // This server may be a candidate, and may not have found its runtime yet.
        if self.is_in_local_zone(id) {
            self.local.await_search().await;
        }

        let servers = self.records.servers().await?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        let (record, access) = self.records.accessible(by, id).await?;
        let planned = self.plan_start(record, access, start, &servers);
        let Some(record) = planned.map_err(|refusal| self.disclose_to(by, refusal, &servers))? else { return Ok(()) };

        self.store.count_request(by.user(), CountedRequest::Space).await?;
        self.records.write(&record).await?;
        let details = format!("started the space {} on {}", record.name, servers.name(&record.node_id));
        self.records.audit(by, "space.start", details, &record).await;
        Ok(self.store.caught_up().await?)
    }

    fn is_in_local_zone(&self, id: &str) -> bool {
        space_index(&self.store.directory()).records().get(id).is_some_and(|record| record.zone == self.local.zone())
    }

    /// Chooses a server and checks the start. Returns the record with a new generation, or `None` if none is needed.
    fn plan_start(
        &self,
        mut record: SpaceRecord,
        access: Access,
        start: Start<'_>,
        servers: &Servers,
    ) -> Result<Option<SpaceRecord>, Refusal> {
        let directory = self.store.directory();
        let missing = if self.store.is_leaf() { Refusal::TemplateWithdrawn } else { Refusal::Unknown("template") };
        let template = template_of(&directory, &record).ok_or(missing)?;

        let shown = status(&self.local, &directory, servers, &record);
        let requested = match target_server(&directory, &record, &shown, template, start, servers)? {
            Target::Unchanged => return Ok(None),
            Target::AnyServer => None,
            Target::Server(server) => Some(server),
        };
        let candidates = servers.candidates(&self.local, &directory, &record.id);
        let occupancy = Occupancy::new(&record, space_index(&directory).records().values());
        let chosen = place_among(template, &record.zone, &candidates, requested.as_deref(), &occupancy)
            .map_err(|error| Refusal::Unplaceable(servers.explained(error, &self.local, &directory)))?;

        // Moving leaves the volumes behind, so a guest needs the template's consent.
        let is_moved = !record.node_id.is_empty() && record.node_id != chosen.node_id;
        if is_moved && access == Access::Guest && !template.allow_node_migration {
            return Err(Refusal::AboveYou(vec![Permission::ManageSpaces]));
        }

        let owner = directory.user(&record.user_id).ok_or(Refusal::Unknown("user"))?;
        check_owner(&directory, owner, template)?;
        check_compute_quota(&directory, owner, &record, template)?;

        let last_generation = space_index(&directory).last_generation(&record.id);
        record.start(&chosen.node_id, last_generation);
        Ok(Some(record))
    }

    /// Names the servers in a refusal if the caller may know them, and hides them otherwise.
    fn disclose_to(&self, by: &Caller, mut refusal: Refusal, servers: &Servers) -> Refusal {
        // The only server that a leaf can name is the user's own machine.
        let may_know = by.may(Permission::ClusterInfo) || by.may(Permission::ManageSpaces) || self.store.is_leaf();

        if let Refusal::Unplaceable(error) = refusal {
            return Refusal::Unplaceable(if may_know { servers.named(error) } else { error.without_names() });
        }
        if !may_know
            && let Refusal::RunsElsewhere(server) | Refusal::Silent(server) | Refusal::VolumesAway(server) =
                &mut refusal
        {
            "another server".clone_into(server);
        }
        refusal
    }

    pub(super) async fn stop(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let (mut record, _) = self.records.accessible(by, id).await?;
        if record.wanted == Wanted::Stopped {
            return Ok(());
        }

        record.wanted = Wanted::Stopped;
        self.records.write(&record).await?;
        self.records.audit(by, "space.stop", format!("stopped the space {}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(super) async fn delete(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let record = self.editable(by, id).await?;

        let now = self.clock.now();
        self.store.merge_in(record.scope(), SPACES, id, record.deletion(now)).await?;
        self.records.write_stub(&SpaceRecord { wanted: Wanted::Deleted, ..record.clone() }).await?;
        self.erase_last_lines(&record).await?;
        self.records.audit(by, "space.delete", format!("deleted the space {}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(super) async fn transfer(&self, by: &Caller, id: &str, to: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let mut record = self.editable_with(by, id, Permission::TransferSpaces).await?;
        let new_owner = self.plan_transfer(by, &mut record, to)?;
        self.store.count_request(by.user(), CountedRequest::Space).await?;

        // The former owner's choices must not apply again if the space returns to that user.
        self.records.write_guest_choice(&record, false).await?;
        self.records.close_web_ports(&record).await?;

        self.records.write(&record).await?;
        let details = format!("transferred the space {} to {new_owner}", record.name);
        self.records.audit(by, "space.transfer", details, &record).await;
        Ok(self.store.caught_up().await?)
    }

    /// Gives the record its new owner, checks that the user may have the space, and returns the user's name.
    fn plan_transfer(&self, by: &Caller, record: &mut SpaceRecord, to: &str) -> Result<String, Refusal> {
        let directory = self.store.directory();
        let user = receiver(&directory, to)?;
        record.user_id.clone_from(&user.id);
        record.shares.remove(&user.id);

        let blank = Template::default();
        let template = template_of(&directory, record).unwrap_or(&blank);
        if !directory.is_in_groups(user, &template.groups) && !by.may(Permission::ManageSpaces) {
            return Err(Refusal::invalid("user_id", "the user is in none of the template's groups"));
        }

        check_name_and_total(record, &directory)?;
        check_space_quotas(&directory, user, record, template)?;
        if record.wanted == Wanted::Running {
            check_compute_quota(&directory, user, record, template)?;
        }
        Ok(directory.username(user).into_owned())
    }

    pub(super) async fn share(&self, by: &Caller, id: &str, with: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let mut record = self.editable_with(by, id, Permission::ShareSpaces).await?;
        let name = {
            let directory = self.store.directory();
            let user = receiver(&directory, with)?;
            if user.id == record.user_id {
                return Err(Refusal::invalid("user_id", "the user already owns the space").into());
            }
            record.shares.insert(user.id.clone(), true);
            if record.shares.len() > SHARES_MAX {
                return Err(Refusal::TooMany { kind: "shares", max: SHARES_MAX }.into());
            }
            directory.username(user).into_owned()
        };

        self.store.count_request(by.user(), CountedRequest::Space).await?;
        self.records.write(&record).await?;
        self.records.audit(by, "space.share", format!("shared the space {} with {name}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(super) async fn unshare(&self, by: &Caller, id: &str, with: Option<&str>) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let mut record = self.editable_with(by, id, Permission::ShareSpaces).await?;
        if let Some(with) = with {
            // Deleted users can only be named by id.
            let user = find_user(&self.store.directory(), with).map_or_else(|| with.to_owned(), |user| user.id.clone());
            record.shares.remove(&user).ok_or(Refusal::Unknown("user"))?;
        } else if record.shares.is_empty() {
            // No counted request precedes this one.
            self.store.count_request(by.user(), CountedRequest::Space).await?;
        } else {
            record.shares.clear();
        }

        self.records.write(&record).await?;
        let details = format!("stopped sharing the space {} with {}", record.name, with.unwrap_or("all users"));
        self.records.audit(by, "space.unshare", details, &record).await;
        Ok(self.store.caught_up().await?)
    }

    /// Sets who may open a web port. If the template does not name the port, this opens it.
    pub(super) async fn choose_port(&self, by: &Caller, id: &str, choice: PortChoice) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let record = self.editable_with(by, id, choice.needs()).await?;
        let (patch, details) = choice.plan(&self.store.directory(), &record)?;

        self.store.count_request(by.user(), CountedRequest::Space).await?;
        self.records.patch(&record, |_| Some(patch)).await?;
        self.records.audit(by, "space.web-port", details, &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(super) async fn close_port(&self, by: &Caller, id: &str, port: u16) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let record = self.editable(by, id).await?;
        let patch = plan_closing(&self.store.directory(), &record, port)?;

        self.records.patch(&record, |_| Some(patch)).await?;
        let details = format!("closed web port {port} of the space {}", record.name);
        self.records.audit(by, "space.web-port", details, &record).await;
        Ok(self.store.caught_up().await?)
    }

    /// Delays the space's automatic stop, and returns its new time in Unix milliseconds.
    pub(super) async fn postpone(&self, by: &Caller, id: &str, delay: Duration) -> Result<i64, AccountError> {
        if !(1..=POSTPONEMENT_MS_MAX).contains(&millis(delay)) {
            return Err(Refusal::invalid("minutes", "between a minute and 24 hours").into());
        }
        let (_lock, by) = &self.store.lock_for(by).await?;
        let (record, access) = self.records.accessible(by, id).await?;
        let postponement = self.plan_postponement(&record, access, delay)?;

        self.store.count_request(by.user(), CountedRequest::Space).await?;
        self.store.merge_in(record.scope(), SPACES, id, postponement.patch(&record)).await?;
        let details = format!("postponed the stop of the space {}", record.name);
        self.records.audit(by, "space.postpone", details, &record).await;
        self.store.caught_up().await?;
        Ok(postponement.until)
    }

    fn plan_postponement(
        &self,
        record: &SpaceRecord,
        access: Access,
        delay: Duration,
    ) -> Result<Postponement, Refusal> {
        let now = self.clock.now();
        let directory = self.store.directory();
        let stop = coming_stop(&directory, record).filter(|stop| !stop.is_due);
        let stop = stop.ok_or(Refusal::NotPostponable("none is planned"))?;
        // The space's server may not have announced the effect of the last request yet.
        let earlier = space_index(&directory).postponement(record).filter(|earlier| earlier.until > now);

        let is_manager = access == Access::Manager;
        let overrides_schedule =
            stop.cause == StopCause::Schedule || earlier.is_some_and(|earlier| earlier.covers_schedule);
        if overrides_schedule && !is_manager {
            return Err(Refusal::NotPostponable("that needs Manage Spaces, which can override a schedule"));
        }

        let from = stop.at.max(earlier.map_or(now, |earlier| earlier.until));
        let until = from.saturating_add(millis(delay)).min(now + POSTPONEMENT_MS_MAX);
        if until <= from {
            return Err(Refusal::NotPostponable("it is 24 hours away or more"));
        }
        Ok(Postponement { until, covers_schedule: is_manager })
    }

    /// Erases the failures of a deleted space that quote its log. A server that ran the space earlier never reports on
    /// it again, so it would keep them.
    async fn erase_last_lines(&self, record: &SpaceRecord) -> Result<(), AccountError> {
        let keys: Vec<String> = {
            let directory = self.store.directory();
            let with_lines =
                space_index(&directory).failures(&record.id).filter(|(_, failure)| !failure.lines.is_empty());
            with_lines.map(|(node_id, _)| format!("{}.{node_id}", record.id)).collect()
        };
        for key in keys {
            self.store.merge_in(record.scope(), SPACE_STATES, &key, json!({"last_failure": null})).await?;
        }
        Ok(())
    }

    /// The record of a space that the caller owns or manages.
    async fn editable(&self, by: &Caller, id: &str) -> Result<SpaceRecord, AccountError> {
        match self.records.accessible(by, id).await? {
            (_, Access::Guest) => Err(Refusal::AboveYou(vec![Permission::ManageSpaces]).into()),
            (record, Access::Owner | Access::Manager) => Ok(record),
        }
    }

    /// As [`Operations::editable`], but an owner also needs the permission `needs`.
    async fn editable_with(&self, by: &Caller, id: &str, needs: Permission) -> Result<SpaceRecord, AccountError> {
        let record = self.editable(by, id).await?;
        let may = by.may(needs) || by.may(Permission::ManageSpaces);
        if may { Ok(record) } else { Err(Refusal::AboveYou(vec![needs]).into()) }
    }

    /// Refers the caller to another zone if this server does not store the scope.
    fn ensure_here(&self, scope: &Scope, servers: &Servers) -> Result<(), AccountError> {
        match scope {
            Scope::Zone(zone) if !scope.is_held_in(self.local.zone()) => {
                Err(AccountError::Elsewhere { zone: zone.to_string(), urls: servers.urls_in(zone) })
            }
            Scope::Zone(_) | Scope::Global => Ok(()),
        }
    }
}

/// Decides where a start may run. A space stays with its volumes, unless the start names another server or the template
/// allows migration.
fn target_server(
    directory: &Directory,
    record: &SpaceRecord,
    shown: &Shown,
    template: &Template,
    start: Start<'_>,
    servers: &Servers,
) -> Result<Target, Refusal> {
    let is_assigned = !record.node_id.is_empty();
    let server_name = servers.name(&record.node_id);
    let is_server_alive = servers.state(&record.node_id) == Server::Alive;

    // The server waits for a silent node of Nomad. No other server could do better, and a new start would end the work.
    let is_node_silent = is_server_alive && space_index(directory).node_silent_since(record).is_some();
    let shown = if is_node_silent && matches!(shown, Shown::Unreachable { .. }) { &Shown::Starting } else { shown };

    let is_unreachable = matches!(shown, Shown::Unreachable { .. });
    let has_ended = matches!(shown, Shown::Stopped | Shown::Failed { .. } | Shown::Removed);
    // Concurrent starts can merge into a record that no server acts on.
    let is_under_way = is_assigned
        && !space_index(directory).is_overtaken(record)
        && matches!(shown, Shown::Pending | Shown::Starting | Shown::Running);

    if let Start::On(requested) = start {
        let is_same_server = requested == record.node_id || requested == server_name;
        if is_same_server && is_under_way {
            return Ok(Target::Unchanged);
        }
        // A space must stop before it leaves a live server.
        if is_assigned && !is_same_server && !has_ended && !is_unreachable {
            return Err(Refusal::RunsElsewhere(server_name.to_owned()));
        }
        return Ok(Target::Server(requested.to_owned()));
    }

    if start == Start::Somewhere && is_under_way {
        return Ok(Target::Unchanged);
    }
    // The space may still be running.
    if is_unreachable {
        let silent =
            if is_server_alive { format!("the container runtime of {server_name}") } else { server_name.to_owned() };
        return Err(Refusal::Silent(silent));
    }

    let may_migrate = start == Start::Somewhere && template.allow_node_migration && has_ended;
    if may_migrate || !is_assigned {
        Ok(Target::AnyServer)
    } else if is_server_alive {
        Ok(Target::Server(record.node_id.clone()))
    } else {
        Err(Refusal::VolumesAway(server_name.to_owned()))
    }
}

/// The owner of a new space: the caller, unless a manager names another user.
fn owner<'a>(by: &Caller, directory: &'a Directory, wanted: Option<&str>) -> Result<&'a User, Refusal> {
    let Some(id) = wanted.or(by.user()) else {
        return Err(Refusal::invalid("user_id", "an owner is required when using the admin token"));
    };
    if by.user() != Some(id) && !by.may(Permission::ManageSpaces) {
        return Err(Refusal::AboveYou(vec![Permission::ManageSpaces]));
    }
    directory.user(id).ok_or(Refusal::Unknown("user"))
}

/// Finds a user by id, name or e-mail address.
fn find_user<'a>(directory: &'a Directory, id_or_login: &str) -> Option<&'a User> {
    directory.user(id_or_login).or_else(|| directory.find_user(id_or_login))
}

/// Finds the user to whom a space is given or shared, who must be active and allowed to use spaces.
fn receiver<'a>(directory: &'a Directory, id_or_login: &str) -> Result<&'a User, Refusal> {
    let user = find_user(directory, id_or_login).ok_or(Refusal::Unknown("user"))?;
    let permissions = directory.permissions(user);
    let may = permissions.has(Permission::UseSpaces) || permissions.has(Permission::ManageSpaces);
    if user.active && may {
        Ok(user)
    } else {
        Err(Refusal::invalid("user_id", "the user is not allowed to use spaces"))
    }
}

fn check_zone(template: &Template, zone: &str, servers: &Servers) -> Result<(), Refusal> {
    if !template.is_allowed_in(zone) {
        let zones = template.zones.join(", ");
        let template = template.name.clone();
        return Err(Refusal::Unplaceable(Unplaceable::Zone { template, zone: zone.to_owned(), zones }));
    }
    if servers.zones().contains(zone) {
        Ok(())
    } else {
        Err(Refusal::Unplaceable(Unplaceable::NoServer { zone: zone.to_owned() }))
    }
}

fn check_record(record: &SpaceRecord, template: &Template, directory: &Directory) -> Result<(), Refusal> {
    let complaints = record.check(template);
    if !complaints.is_empty() {
        return Err(Refusal::Complaints(complaints));
    }
    check_name_and_total(record, directory)
}

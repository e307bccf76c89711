//! Docker or Podman, through their common socket API.
//!
//! A server touches only the containers with its own id, and *strays*: those that another server of the cluster has
//! left in the same runtime. Every call has a timeout.
//!
//! All requests, also those of [`crate::inside`], go through the small HTTP client in `client`.
//! `docs/decisions/own-container-client.md` says why knot uses no library for them.
//!
//! A *generation* numbers one start of a space. Each container has its space and generation in labels, so a repeated
//! start finds its container, and a later start removes it.

mod client;
mod error;
mod find;
mod images;
mod networks;
mod os;
mod ports;
mod read;
mod remains;
mod request;
mod strays;
#[doc(hidden)]
pub mod subnets;
mod volumes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Mutex, RwLock};
use tokio::time::Instant;

pub(crate) use self::client::{Call, Client, Failure, encoded};
pub(crate) use self::error::shortened;
pub use self::error::{Missing, RuntimeError};
pub use self::find::sockets;
pub(crate) use self::images::is_init_system;
pub(crate) use self::networks::NETWORK_PREFIX;
pub(crate) use self::read::{Created, Mount};
use self::read::{Details, Phase, Summary};
pub(crate) use self::remains::last_lines_of;
pub(crate) use self::request::object;
use super::agent::{Container, Here, Seen};
use super::spec::{ContainerSpec, Options};
use crate::templates::{Platform, PortRule};

/// Log filters select spaces by their released path.
const LOG_TARGET: &str = "knot_domain::spaces::runtime";

/// A server refuses to create a container while it has this many.
pub const CONTAINERS_MAX: usize = 2_000;
/// The limit of the first call. It is generous, because the first connection may start the runtime.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit of a call other than the greeting or a pull. Stopping and removing add [`STOP_GRACE`].
pub const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a container has to end after `SIGTERM` before it is killed.
pub const STOP_GRACE: Duration = Duration::from_secs(10);
const LIST_ATTEMPTS_MAX: u32 = 3;
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A pull fails after this long without progress.
pub const PULL_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The limit of a whole pull.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(1800);

const LABEL_CLUSTER: &str = "knot.cluster";
const LABEL_NODE: &str = "knot.node";
const LABEL_SPACE: &str = "knot.space";
const LABEL_NETWORK: &str = "knot.network";
/// The name under which the container is known in its owner's network.
const LABEL_NAME: &str = "knot.name";
const LABEL_GENERATION: &str = "knot.generation";

pub(crate) const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

/// Container labels that let several servers share a runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Names the cluster to which the server belongs.
    pub cluster: String,
    /// The server's id.
    pub node_id: String,
}

/// One start of one space.
#[derive(Clone, Copy, Debug)]
pub struct Start<'a> {
    /// Becomes a label of the container and its volumes.
    pub space_id: &'a str,
    /// Becomes a label, so that a repeated call finds the same container.
    pub generation: u64,
    /// The container to create.
    pub spec: &'a ContainerSpec,
}

/// One update during the pull of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The layer; empty for the whole image.
    pub part: String,
    /// The runtime's words, such as `Downloading`.
    pub status: String,
    /// The bytes that have been downloaded, and their total.
    pub bytes: Option<(i64, i64)>,
}

/// The newest container of a space on this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SpaceContainer {
    pub(crate) id: String,
    /// Includes a paused container.
    pub(crate) is_running: bool,
    /// With a TTY, the log has no frames.
    pub(crate) has_tty: bool,
    /// The main process, as the runtime numbers it; 0 if it does not run.
    pub(crate) pid: i64,
    pub(crate) working_dir: String,
    /// `user[:group]`, by name or id; empty for root.
    pub(crate) user: String,
    /// Each is `NAME=VALUE`.
    pub(crate) environment: Vec<String>,
    /// Whether the runtime knows of any command, running or finished.
    pub(crate) has_commands: bool,
    pub(crate) mounts: Vec<Mount>,
}

/// A client of one Docker or Podman socket.
#[derive(Clone, Debug)]
pub struct Runtime {
    client: Client,
    platform: Platform,
    version: String,
    owner: Owner,
    /// Serializes creation: the runtime reserves a name before it lists the container.
    creation_lock: Arc<Mutex<()>>,
    /// Keeps networks from being pruned. A start holds it, because its network looks unused until its container exists.
    network_lock: Arc<RwLock<()>>,
}

impl Runtime {
    /// Connects to the first socket with a working runtime.
    pub async fn find(sockets: &[PathBuf], owner: Owner) -> Result<Self, Missing> {
        find::find(sockets, owner).await
    }

    /// Docker or Podman, as the runtime identified itself.
    #[must_use]
    pub fn platform(&self) -> Platform {
        self.platform
    }

    /// The runtime's name and version, such as `Podman 4.3.1`.
    #[must_use]
    pub fn name(&self) -> String {
        let name = if self.platform == Platform::Podman { "Podman" } else { "Docker" };
        format!("{name} {}", self.version)
    }

    /// The path at which the runtime was found.
    #[must_use]
    pub fn socket(&self) -> &Path {
        self.client.socket()
    }

    /// The client through which [`crate::inside`] reads logs, runs commands and copies archives.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Whether the last lines of a log can come out wrong. `inside/logs.rs` has the details.
    pub(crate) fn garbles_tails(&self) -> bool {
        let numbers: Vec<u32> = self.version.split('.').map_while(|number| number.parse().ok()).collect();
        self.platform == Platform::Podman && numbers[..] < [4, 7][..]
    }

    /// The space's newest container; `None` if it has none here.
    pub(crate) async fn container_of(&self, space_id: &str) -> Result<Option<SpaceContainer>, RuntimeError> {
        let containers = self.containers_of(space_id).await?;
        let present = containers.into_iter().filter(|container| container.phase() != Phase::Removing);
        let Some(newest) = present.max_by_key(generation_of) else { return Ok(None) };

        let is_running = newest.phase() == Phase::Running;
        let details = optional(self.details(&newest.id, "inspect a container").await)?;
        Ok(details.map(|details| SpaceContainer {
            id: newest.id,
            is_running,
            has_tty: details.config.tty,
            pid: details.state.pid,
            working_dir: details.config.working_dir,
            user: details.config.user,
            environment: details.config.env.unwrap_or_default(),
            has_commands: details.exec_ids.is_some_and(|ids| !ids.is_empty()),
            mounts: details.mounts.unwrap_or_default(),
        }))
    }

    /// Whether the container exists, and its main process has not ended.
    pub(crate) async fn is_alive(&self, id: &str) -> Result<bool, RuntimeError> {
        Ok(optional(self.details(id, "inspect a container").await)?.is_some_and(|details| details.state.pid != 0))
    }

    /// The containers and volumes with this server's labels. Containers that are being removed are omitted.
    pub async fn list(&self) -> Result<Here, RuntimeError> {
        let mut here = Here::default();
        for summary in self.containers(None).await? {
            if let Some(seen) = self.seen(summary).await? {
                here.containers.push(seen);
            }
        }

        let volumes = self.volumes(None).await?;
        let spaces = volumes.iter().map(|volume| volume.label(LABEL_SPACE)).filter(|space| !space.is_empty());
        here.kept = spaces.map(str::to_owned).collect();
        Ok(here)
    }

    /// Pulls the image if it is missing.
    pub async fn prepare(
        &self,
        spec: &ContainerSpec,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), RuntimeError> {
        if self.has_image(&spec.image).await? { Ok(()) } else { self.pull(spec, progress).await }
    }

    /// Idempotently starts a generation, removes older ones and returns the container id. Fails if a newer generation
    /// exists. The command runs without an init process.
    pub async fn start(
        &self,
        start: Start<'_>,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<String, RuntimeError> {
        self.launch(start, &Options { has_init: Some(false), ..Options::default() }, progress).await
    }

    /// As [`Runtime::start`], with the rest of the job's settings.
    pub(crate) async fn launch(
        &self,
        start: Start<'_>,
        options: &Options,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<String, RuntimeError> {
        if options.job_file.is_some() {
            return Err(RuntimeError::Scheduler(
                "its template is a Nomad job, and its server does not use Nomad".to_owned(),
            ));
        }
        if let Some(id) = self.remove_older(start).await? {
            return self.start_container(&id).await;
        }

        let mut spec = self.with_former_volumes(start, &options.volume_names).await?;
        let has_own_network = spec.network.is_empty() && !options.owner_id.is_empty();
        if has_own_network {
            spec.network = self.network_of(&options.owner_id);
        }
        let start = Start { spec: &spec, ..start };

        self.displace_strays(start).await?;
        for volume in &start.spec.volumes {
            self.ensure_volume(start.space_id, volume, &options.volume_names.origin()).await?;
        }
        self.prepare(start.spec, progress).await?;

        let containers = self.containers(None).await?.len();
        if containers >= CONTAINERS_MAX {
            return Err(RuntimeError::TooMany { found: containers });
        }
        if has_own_network {
            self.await_free_name(start, &options.space_name).await?;
        }
        let network_guard =
            if has_own_network { Some(self.ensure_network(&spec.network, &options.addressing).await?) } else { None };
        let id = self.create(start, options).await?;
        drop(network_guard);

        match self.start_container(&id).await {
            Ok(id) => Ok(id),
            Err(error) => {
                // It would be in the way of the next start. The error to report is why it did not start.
                let _ = self.delete_container(&id).await;
                Err(error)
            }
        }
    }

    /// Stops the space's containers and keeps them. Each has [`STOP_GRACE`] to end.
    pub async fn stop(&self, space_id: &str) -> Result<(), RuntimeError> {
        for container in self.containers_of(space_id).await? {
            self.stop_container(&container).await?;
        }
        Ok(())
    }

    /// Stops and removes the space's containers, and with `with_volumes` its named volumes.
    pub async fn remove(&self, space_id: &str, with_volumes: bool) -> Result<(), RuntimeError> {
        for container in self.containers_of(space_id).await? {
            self.remove_container(&container).await?;
            if !container.label(LABEL_NETWORK).is_empty() {
                self.remove_unused_networks().await;
            }
        }

        if with_volumes {
            self.remove_strays(space_id).await?;
            for volume in self.volumes(Some(space_id)).await? {
                self.remove_volume(&volume.name).await?;
            }
        }
        Ok(())
    }

    /// Removes the containers of earlier starts and returns the id of this start's container, if there is one.
    async fn remove_older(&self, start: Start<'_>) -> Result<Option<String>, RuntimeError> {
        let containers = self.containers_of(start.space_id).await?;
        let newest = containers.iter().map(generation_of).max().unwrap_or_default();
        if newest > start.generation {
            return Err(RuntimeError::Newer {
                space: start.space_id.to_owned(),
                asked: start.generation,
                here: newest,
            });
        }

        let mut current = None;
        for container in &containers {
            if generation_of(container) == start.generation && container.phase().may_start() {
                current = Some(container.id.clone());
            } else {
                self.remove_container(container).await?;
            }
        }
        Ok(current)
    }

    /// Creates the container of a start, unless it exists, and returns its id.
    async fn create(&self, start: Start<'_>, options: &Options) -> Result<String, RuntimeError> {
        let _guard = self.creation_lock.lock().await;
        if let Some(id) = self.remove_older(start).await? {
            return Ok(id);
        }

        let name = match start.spec.name.as_str() {
            "" => format!("knot-{}-{}", start.space_id, start.generation),
            name => name.to_owned(),
        };
        let ports = start.spec.ports.iter().map(PortRule::from).chain(options.ports.iter().cloned());
        let ports = self.choose_ports(ports.collect()).await?;
        let has_init = match options.has_init {
            Some(has_init) => has_init,
            None => !self.runs_own_init(start.spec).await?,
        };

        let body = |has_init| request::body(start.spec, options, &ports, has_init, self.labels(start, options));
        let mut created = self.create_from(&name, body(has_init)).await;
        // Unless the template demands an init process, the space also runs on a runtime that has none.
        if options.has_init.is_none()
            && let Err(RuntimeError::Refused { message, .. }) = &created
            && message.contains("init binary")
        {
            tracing::warn!(target: LOG_TARGET, space = start.space_id, "the space gets no init process; install catatonit");
            created = self.create_from(&name, body(false)).await;
        }

        match created {
            Ok(created) => Ok(created.id),
            // Podman reports a name conflict as an internal error.
            Err(RuntimeError::Refused { status, message, .. })
                if status == CONFLICT || message.contains("already in use") =>
            {
                // The name may belong to this start's own container, from a call that timed out.
                self.remove_older(start).await?.ok_or(RuntimeError::NameTaken { name })
            }
            Err(error) => Err(error),
        }
    }

    /// The labels of a start's container.
    fn labels(&self, start: Start<'_>, options: &Options) -> Value {
        let mut labels = json!({
            LABEL_CLUSTER: self.owner.cluster,
            LABEL_NODE: self.owner.node_id,
            LABEL_SPACE: start.space_id,
            LABEL_GENERATION: start.generation.to_string(),
        });
        if start.spec.network.starts_with(NETWORK_PREFIX) {
            labels[LABEL_NETWORK] = json!(start.spec.network);
            labels[LABEL_NAME] = json!(options.space_name);
        }
        labels
    }

    async fn create_from(&self, name: &str, body: Value) -> Result<Created, RuntimeError> {
        let call = Call::post(format!("/containers/create?name={}", encoded(name))).with_body(body);
        self.within(&format!("create container {name}"), CALL_TIMEOUT, self.client.read(call)).await
    }

    async fn start_container(&self, id: &str) -> Result<String, RuntimeError> {
        let started = self.client.execute(Call::post(format!("/containers/{id}/start")));
        match self.within("start the container", CALL_TIMEOUT, started).await {
            Ok(()) => Ok(id.to_owned()),
            // Podman refuses the slower of two simultaneous starts, although it accepts a later one.
            Err(RuntimeError::Refused { .. }) if self.is_running(id).await => Ok(id.to_owned()),
            Err(error) => Err(ports::explain(error)),
        }
    }

    async fn is_running(&self, id: &str) -> bool {
        let containers = self.containers(None).await.unwrap_or_default();
        containers.iter().any(|container| container.id == id && container.phase() == Phase::Running)
    }

    async fn stop_container(&self, container: &Summary) -> Result<(), RuntimeError> {
        if container.phase() != Phase::Running {
            return Ok(());
        }

        let id = &container.id;
        if container.is_paused() {
            // Podman refuses to stop a paused container, which could not handle `SIGTERM` anyway. Failure is harmless.
            let resumed = self.client.execute(Call::post(format!("/containers/{id}/unpause")));
            let _ = self.within("resume the container", CALL_TIMEOUT, resumed).await;
        }

        let call = Call::post(format!("/containers/{id}/stop?t={}", STOP_GRACE.as_secs()));
        ignore_not_found(self.within("stop the container", STOP_GRACE + CALL_TIMEOUT, self.client.execute(call)).await)
    }

    /// Gives a container the time to stop, and then deletes it.
    async fn remove_container(&self, container: &Summary) -> Result<(), RuntimeError> {
        if let Err(error) = self.stop_container(container).await {
            // Forced removal may still succeed.
            tracing::debug!(target: LOG_TARGET, container = container.id, %error, "cannot stop a container; forcing removal");
        }
        self.delete_container(&container.id).await
    }

    /// Deletes a container by force, with its anonymous volumes.
    async fn delete_container(&self, id: &str) -> Result<(), RuntimeError> {
        let removed = self.client.execute(Call::delete(format!("/containers/{id}?force=true&v=true")));
        match ignore_not_found(self.within("remove the container", STOP_GRACE + CALL_TIMEOUT, removed).await) {
            Err(RuntimeError::Refused { status: CONFLICT, message, .. }) if message.contains("in progress") => {
                self.wait_for_removal(id).await
            }
            removed => removed,
        }
    }

    /// Waits for a concurrent removal, because the container's name and volumes stay in use until it ends.
    async fn wait_for_removal(&self, id: &str) -> Result<(), RuntimeError> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let what = "remove the container";
        while optional(self.details(id, what).await)?.is_some() {
            if Instant::now() >= deadline {
                return Err(RuntimeError::Timeout { runtime: self.name(), what: what.to_owned(), limit: CALL_TIMEOUT });
            }
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn details(&self, id: &str, what: &str) -> Result<Details, RuntimeError> {
        self.within(what, CALL_TIMEOUT, self.client.read(Call::get(format!("/containers/{id}/json")))).await
    }

    async fn containers_of(&self, space_id: &str) -> Result<Vec<Summary>, RuntimeError> {
        self.containers(Some(space_id)).await
    }

    /// This server's containers: those of one space, or all for `None`.
    ///
    /// The server's id decides alone, so that its spaces keep running when the cluster gets another name.
    async fn containers(&self, space_id: Option<&str>) -> Result<Vec<Summary>, RuntimeError> {
        let node_id = &self.owner.node_id;
        let mut labels = vec![format!("{LABEL_NODE}={node_id}")];
        labels.extend(space_id.map(|id| format!("{LABEL_SPACE}={id}")));
        let mut found = self.labelled(&labels).await?;

        // A runtime that read the filter differently must not make this server touch containers of another.
        let is_absent_or = |found: &str, wanted: &str| found.is_empty() || found == wanted;
        found.retain(|container| {
            generation_of(container) > 0
                && is_absent_or(container.label(LABEL_NODE), node_id)
                && space_id.is_none_or(|id| is_absent_or(container.label(LABEL_SPACE), id))
        });
        Ok(found)
    }

    /// The containers of any server that have all `labels`. Each label is `NAME=VALUE`.
    async fn labelled(&self, labels: &[String]) -> Result<Vec<Summary>, RuntimeError> {
        self.listing("list containers", "/containers/json?all=true&", labels).await
    }

    /// Lists what has all `labels`, and retries if an entry was removed meanwhile. `route` ends with `?` or `&`.
    async fn listing<T: DeserializeOwned>(
        &self,
        what: &str,
        route: &str,
        labels: &[String],
    ) -> Result<T, RuntimeError> {
        let path = format!("{route}filters={}", encoded(&json!({ "label": labels }).to_string()));
        let ask = || self.within(what, CALL_TIMEOUT, self.client.read(Call::get(path.clone())));
        for _ in 1..LIST_ATTEMPTS_MAX {
            if let Some(listed) = optional(ask().await)? {
                return Ok(listed);
            }
        }
        ask().await
    }

    /// Describes a listed container for the agent. `None` if it was removed meanwhile.
    async fn seen(&self, summary: Summary) -> Result<Option<Seen>, RuntimeError> {
        let state = match summary.phase() {
            Phase::Created => Container::Created,
            Phase::Running => Container::Running,
            Phase::Removing => return Ok(None),
            Phase::Exited | Phase::Dead => match optional(self.details(&summary.id, "inspect a container").await)? {
                Some(details) => Container::Exited(details.state.exit_code),
                None => return Ok(None),
            },
        };

        Ok(Some(Seen {
            space_id: summary.label(LABEL_SPACE).to_owned(),
            generation: generation_of(&summary),
            state,
            started_at: summary.created.saturating_mul(1000),
            container_id: summary.id,
        }))
    }

    /// Waits for a call, for at most `limit`. In an error, `what` follows "Docker did not".
    async fn within<T>(
        &self,
        what: &str,
        limit: Duration,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, RuntimeError> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(failure)) => Err(RuntimeError::from_failure(failure, what, &self.name(), self.socket())),
            Err(_) => Err(RuntimeError::Timeout { runtime: self.name(), what: what.to_owned(), limit }),
        }
    }
}

/// Counts a container or volume that does not exist as removed.
fn ignore_not_found(outcome: Result<(), RuntimeError>) -> Result<(), RuntimeError> {
    optional(outcome).map(drop)
}

/// Turns the response "not found" into `None`.
pub(crate) fn optional<T>(outcome: Result<T, RuntimeError>) -> Result<Option<T>, RuntimeError> {
    match outcome {
        Ok(found) => Ok(Some(found)),
        Err(RuntimeError::Refused { status: NOT_FOUND, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The generation in a container's label; 0 for a container that knot did not create.
fn generation_of(container: &Summary) -> u64 {
    container.label(LABEL_GENERATION).parse().unwrap_or_default()
}

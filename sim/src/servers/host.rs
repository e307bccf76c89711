//! A simulated machine and its process supervisor.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use knot_engine::storage::LOST_COMMITS_KEY;
use knot_engine::{Instant, NodeKey, Table, Wall, Write, membership};
use knot_server::config::{Settings, Trust};
use knot_server::handle::Handle;
use knot_server::simulated::{self, Simulated};
use knot_server::spaces::Containers;
use knot_server::storage::{DeferredStart, JournaledStorage, Storage, StorageError};
use knot_server::websocket::Dialer;
use knot_server::{Platform, RunError, Running, run_server};
use tokio::sync::{Notify, oneshot, watch};

use super::client_links::ClientLinks;
use super::containers::SimContainers;
use super::disk::{CrashDisk, DamagedWrite};
use super::keys::{KeyFile, LoadedKeys};
use super::leaf::LeafState;
use super::losses::Places;
use super::network::SimNetwork;
use super::runtimes::Runtimes;
use super::watched::WatchedStorage;
use super::wires::Wires;
use super::{Planted, current, provider};
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::harness::{Findings, Loss, TOKEN, at_ms, config};
use crate::models::later::LaterRelease;
use crate::models::network::Process;
use crate::models::node::fast_membership;
use crate::observation::watch::End;
use crate::primitives::shared::Shared;
use crate::scenario::{LEAF_ZONE, RESTART_AFTER, Scenario};

/// The Unix time at which every run starts.
pub(super) const WALL_ORIGIN_MS: i64 = 1_800_000_000_000;

/// One machine. Its clones share the disk and all state that changes during a run.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) node: usize,
    pub(super) disk: CrashDisk,
    /// What the machine has in addition if it is a leaf.
    pub(super) leaf_state: Option<Shared<LeafState>>,
    /// More lines for the table `[server.cluster]`.
    pub(super) cluster_settings: String,
    /// The table `[server.oidc]`, if the server offers single sign-on at the simulated provider.
    pub(super) provider_settings: String,
    pub(super) keys: KeyFile,
    /// The server has a container runtime, so it can host spaces.
    pub(super) has_containers: bool,
    /// Ends the machine's turn before the end of the tick.
    pub(super) interrupt: Arc<Notify>,
    scenario: Arc<Scenario>,
    /// The host names of all machines.
    names: Arc<[String]>,
    wires: Wires,
    client_links: ClientLinks,
    findings: Shared<Findings>,
    planted: Planted,
    machine: Shared<HostState>,
    containers: SimContainers,
}

/// State that survives restarts, besides the disk.
#[derive(Debug)]
struct HostState {
    /// Draws the seed of each process.
    randomness: Draw,
    /// Draws the duration of each commit.
    commits: Draw,
    later: LaterRelease,
    /// The delay that a slow disk adds to every commit.
    slow: Duration,
    /// How far the wall clock is ahead.
    offset_s: i64,
    /// How often the machine was replaced.
    replaced: u64,
    /// While a copy of another disk is mounted: the name of the random stream for that machine's key.
    copied_key: Option<String>,
    /// Asks the running process to shut down.
    stop: Option<watch::Sender<bool>>,
    /// The supervisor does not restart the process when it ends.
    stays_down: bool,
    storage: Option<Weak<dyn Storage>>,
    /// The process owns it, so that it keeps no store alive.
    handle: Weak<Handle>,
    /// The rows of a backup, which the next start puts on the empty disk.
    restored: Vec<Write>,
    /// The name of the cluster, if it is not the default.
    cluster_name: Option<String>,
    places: Places,
}

impl HostState {
    fn new(offset_s: i64, draw: impl Fn(&str) -> Draw) -> Self {
        Self {
            randomness: draw("randomness"),
            commits: draw("commits"),
            later: LaterRelease::new(draw("later version")),
            slow: Duration::ZERO,
            offset_s,
            replaced: 0,
            copied_key: None,
            stop: None,
            stays_down: false,
            storage: None,
            handle: Weak::new(),
            restored: Vec::new(),
            cluster_name: None,
            places: Places::default(),
        }
    }
}

impl Host {
    pub(super) fn new(
        node: usize,
        scenario: &Arc<Scenario>,
        wires: &Wires,
        client_links: &ClientLinks,
        findings: &Shared<Findings>,
        runtimes: &Shared<Runtimes>,
        planted: Planted,
    ) -> Self {
        let draw = |what: &str| Draw::new(scenario.seed, &format!("{what} {node}"));
        let containers = SimContainers {
            node,
            runtimes: runtimes.clone(),
            findings: findings.clone(),
            draw: Shared::new(draw("containers")),
        };

        Self {
            node,
            disk: CrashDisk::new(draw("crash disk")),
            leaf_state: None,
            cluster_settings: String::new(),
            provider_settings: String::new(),
            keys: KeyFile::default(),
            has_containers: false,
            interrupt: Arc::default(),
            scenario: scenario.clone(),
            names: scenario.nodes.iter().map(|node| node.name.clone()).collect(),
            wires: wires.clone(),
            client_links: client_links.clone(),
            findings: findings.clone(),
            planted,
            machine: Shared::new(HostState::new(scenario.nodes[node].clock_offset_s, draw)),
            containers,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.scenario.nodes[self.node].name
    }

    /// Stops the process gracefully, without a restart.
    pub(super) fn stop(&self) {
        let mut machine = self.machine.lock();
        machine.stays_down = true;
        if let Some(stop) = machine.stop.take() {
            // It may have stopped already.
            let _ = stop.send(true);
        }
    }

    pub(super) fn allow_start(&self) {
        self.machine.lock().stays_down = false;
    }

    /// Replaces the machine: same name, new key, empty disk.
    pub(super) fn replace(&self) {
        self.machine.lock().replaced += 1;
        self.restore(Vec::new());
        self.containers.runtimes.lock().replace(self.node);
        self.disk.lose();
    }

    /// The store of the running process, or `None` while the process is down.
    pub(super) fn storage(&self) -> Option<Arc<dyn Storage>> {
        self.machine.lock().storage.as_ref()?.upgrade()
    }

    /// The node of the running process, or `None` while the process is down or starting.
    pub(super) fn handle(&self) -> Option<Handle> {
        self.machine.lock().handle.upgrade().map(Arc::unwrap_or_clone)
    }

    /// Commits drive the maintenance of a simulated store. On a disk with a capacity it must also run while the server
    /// refuses writes, because only the maintenance frees space and ends the shortage.
    pub(super) fn maintain_store(&self) {
        if self.disk.free_bytes().is_some()
            && let Some(storage) = self.storage()
        {
            // The server learns of a failure from its store.
            let _ = storage.commit(&[]);
        }
    }

    /// Fills the disk of a replaced machine, as `knot backup restore` does.
    pub(super) fn restore(&self, rows: Vec<Write>) {
        self.machine.lock().restored = rows;
    }

    /// Takes effect at the next start.
    pub(super) fn rename_cluster(&self, name: &str) {
        self.machine.lock().cluster_name = Some(name.to_owned());
    }

    /// Mounts a copy of another machine's data and key.
    pub(super) fn mount_copy(&self, other: &Self) {
        let key = other.key();
        self.machine.lock().copied_key = Some(key);
        let places = other.machine.lock().places.clone();
        self.machine.lock().places.extend(places);
        self.disk.mount_copy(&other.disk);
    }

    pub(super) fn unmount_copy(&self) {
        self.machine.lock().copied_key = None;
        self.disk.unmount_copy();
    }

    /// The name of the random stream for the node key.
    fn key(&self) -> String {
        let machine = self.machine.lock();
        machine.copied_key.clone().unwrap_or_else(|| format!("key {} of {}", self.node, machine.replaced))
    }

    pub(super) fn clear_fenced(&self) {
        self.findings.lock().fenced_now.remove(&self.node);
    }

    pub(super) fn lose_power(&self) {
        self.containers.runtimes.lock().power_lost(self.node);
    }

    pub(super) fn set_slow(&self, by: Duration) {
        self.machine.lock().slow = by;
    }

    pub(super) fn shift_clock(&self, by_s: i64) {
        self.machine.lock().offset_s += by_s;
    }

    /// Runs the server, and restarts it whenever it ends, as systemd would.
    pub(super) async fn supervise(self) {
        tokio::time::sleep(at_ms(self.scenario.nodes[self.node].start_at_ms).since(now())).await;

        loop {
            match self.open() {
                Ok(storage) => self.serve(storage).await,
                Err(error @ (StorageError::Corrupt(_) | StorageError::Version { .. })) => self.wipe(&error.to_string()),
                // The error may be transient.
                Err(_) => {}
            }
            if self.machine.lock().stays_down {
                return;
            }
            tokio::time::sleep(RESTART_AFTER).await;
        }
    }

    /// Opens the store as a cluster member does, which accepts damage.
    fn open(&self) -> Result<JournaledStorage, StorageError> {
        let folder = Arc::new(self.disk.take_over());
        let open = |accepts_damage| {
            JournaledStorage::on_segments_simulated(folder.clone(), accepts_damage, self.planted.defect)
        };

        let storage = match open(false) {
            Err(StorageError::Corrupt(why)) => {
                self.on_corruption(&why);
                let storage = open(true)?;
                // A leaf starts only with its operator's consent, which accepts the doubtful documents.
                if self.scenario.nodes[self.node].zone == LEAF_ZONE {
                    storage.commit(&[&[Write { table: Table::Meta, key: LOST_COMMITS_KEY.into(), value: None }]])?;
                }
                storage
            }
            opened => opened?,
        };

        // A real folder gets its name only once it holds the whole backup, so an interrupted restore starts again.
        if !self.disk.is_installed() {
            let restored = self.machine.lock().restored.clone();
            self.machine.lock().places.on_commit(&restored);
            storage.commit(&[&restored])?;
            self.disk.mark_installed();
        }
        Ok(storage)
    }

    /// Runs one process until it ends.
    async fn serve(&self, storage: JournaledStorage) {
        let process = self.wires.lock().process_started(self.node);
        let (ready, running) = oneshot::channel();
        let (stop, stopped) = watch::channel(false);
        self.machine.lock().stop = Some(stop);

        let mut settings = self.settings();
        let keys = self.keys.load(&mut settings);
        let ended = tokio::select! {
            biased;
            ended = run_server(settings, self.platform(process, storage), ready, stopped) => ended,
            never = self.attend(keys, running) => match never {},
        };
        self.wires.lock().process_died(self.node, if ended.is_ok() { End::Clean } else { End::Killed });

        match ended {
            Err(RunError::Corrupt(why)) => self.wipe(&why.to_string()),
            // The next start salvages the rest.
            Err(RunError::Storage(StorageError::Corrupt(why))) => self.on_corruption(&why),
            Err(RunError::Panicked(why)) => self.violation(Invariant::NoPanic, why),
            Err(error) => tracing::warn!("the server exits: {error}"),
            Ok(_) => {}
        }
    }

    /// Accompanies a process from the moment that it serves.
    async fn attend(&self, keys: LoadedKeys, ready: oneshot::Receiver<Running>) -> Infallible {
        if let Ok(running) = ready.await {
            let handle = Arc::new(running.handle.clone());
            self.machine.lock().handle = Arc::downgrade(&handle);
            keys.attend(&running).await;
        }
        std::future::pending().await
    }

    /// Wipes the disk, as the corruption error tells operators to.
    fn wipe(&self, why: &str) {
        self.on_corruption(why);
        self.findings.lock().lose(Loss::new(self.node, Instant::ZERO, now()));
        self.disk.lose();
    }

    /// Handles a server's report of corruption, which damage must explain.
    fn on_corruption(&self, why: &str) {
        let damaged = self.disk.damaged_writes(0);
        if damaged.is_empty() {
            self.violation(Invariant::AcknowledgedKept, format!("data is corrupt without a fault: {why}"));
        }
        self.record_loss(&damaged, now());
    }

    /// Excuses the loss of what damage has hit so far. The store can rebuild all files but those with data.
    pub(super) fn record_damage(&self, now: Instant) {
        let damaged = self.disk.damaged_writes(0);
        if damaged.iter().any(DamagedWrite::is_data) {
            self.record_loss(&damaged, now);
        }
    }

    fn record_loss(&self, damaged: &[DamagedWrite], now: Instant) {
        let documents = Some(self.machine.lock().places.documents_in(damaged));
        self.findings.lock().lose(Loss { documents, ..Loss::new(self.node, Instant::ZERO, now) });
    }

    fn violation(&self, invariant: Invariant, detail: String) {
        self.findings.lock().violation(invariant, now(), self.node, detail);
    }

    /// The settings of the next process: those of its file, with the scenario's retention.
    fn settings(&self) -> Settings {
        let text = self.config_file();
        let file = std::path::Path::new("knot.toml");
        let mut settings =
            Settings::parse(Some((file, &text)), &BTreeMap::new(), self.name()).expect("the configuration is right");

        provider::set_issuer(&mut settings);
        if let Some(mut retention) = self.scenario.bounds.retention() {
            retention.retire_after = settings.config.retention.retire_after;
            settings.config.retention = retention;
        }
        settings
    }

    /// The text of `knot.toml`.
    fn config_file(&self) -> String {
        if let Some(text) = self.leaf_state.as_ref().and_then(|leaf_state| leaf_state.lock().config.clone()) {
            return text;
        }

        let address = self.wires.lock().address(self.node).to_string();
        let mut text = config(&self.scenario, self.node, &address, |seed| self.scenario.nodes[seed].name.clone(), "");

        // The text ends with the table `[server.cluster]`.
        text.push_str(&self.cluster_settings);
        if let Some(name) = &self.machine.lock().cluster_name {
            text.push_str(&format!("name = '{name}'\n"));
        }

        text + &self.provider_settings
    }

    /// What the server gets in place of the operating system.
    fn platform(&self, process: Process, storage: JournaledStorage) -> Platform<SimNetwork> {
        let seed = self.machine.lock().randomness.bytes();
        let mut key = Draw::new(self.scenario.seed, &self.key());
        let machine = self.machine.clone();

        Platform {
            network: SimNetwork {
                process,
                names: self.names.clone(),
                wires: self.wires.clone(),
                client_links: self.client_links.clone(),
            },
            storage: self.watched(storage),
            node_key: NodeKey::from_bytes(key.bytes()),
            token: TOKEN.into(),
            tls: None,
            dialer: Dialer::new(&Trust { skip_verify: true, ..Trust::default() }).expect("it reads nothing"),
            seed,
            wall: Arc::new(move || {
                let elapsed = now().since(Instant::ZERO).as_millis();
                let elapsed = i64::try_from(elapsed).unwrap_or(i64::MAX);
                Wall(WALL_ORIGIN_MS + elapsed + machine.lock().offset_s * 1_000)
            }),
            reload: None,
            simulated: Some(self.simulated()),
        }
    }

    /// Wraps the store, so that the checkers see a leaf's commits, and a server's if the cluster trims.
    fn watched(&self, storage: JournaledStorage) -> Arc<dyn Storage> {
        let findings = self.scenario.bounds.history_ms.map(|_| self.findings.clone());
        let leaf_state = self.leaf_state.clone();
        let machine = self.machine.clone();
        let on_commit = move |writes: &[Write]| {
            machine.lock().places.on_commit(writes);
            if let Some(leaf_state) = &leaf_state {
                for value in writes.iter().flat_map(|write| &write.value) {
                    leaf_state.lock().committed.extend_from_slice(value);
                }
            } else if let Some(findings) = &findings {
                findings.lock().archive.get_or_insert_default().on_commit(writes);
            }
        };

        let storage: Arc<dyn Storage> = Arc::new(DeferredStart::new(Arc::new(WatchedStorage { storage, on_commit })));
        self.machine.lock().storage = Some(Arc::downgrade(&storage));
        if let Some(leaf_state) = &self.leaf_state {
            leaf_state.lock().storage = Some(Arc::downgrade(&storage));
        }
        storage
    }

    /// The delays, the limits and the planted bugs that only a simulated server has.
    fn simulated(&self) -> Simulated {
        let machine = self.machine.clone();
        let disk = self.scenario.disk.clone();
        let bounds = self.scenario.bounds.clone();
        let has_fast_timers = self.scenario.hasty;

        Simulated {
            commit_takes: Arc::new(move || {
                let mut machine = machine.lock();
                let usual = machine.commits.between(disk.commit_min_us, disk.commit_max_us + 1);
                Duration::from_micros(usual) + machine.slow
            }),
            tune: Arc::new(move |config| {
                config.limits = bounds.limits();
                config.membership =
                    bounds.membership(if has_fast_timers { fast_membership() } else { membership::Config::default() });
            }),
            faults: self.planted.faults,
            defect: self.planted.defect,
            containers: self.has_containers.then(|| Arc::new(self.containers.clone()) as Arc<dyn Containers>),
            later: self.scenario.nodes[self.node].later_version.then(|| self.later()),
        }
    }

    /// Injects messages from a future release until the quiet period.
    fn later(&self) -> Arc<dyn Fn() -> simulated::Later + Send + Sync> {
        let quiet_at = self.scenario.quiet_at();
        let machine = self.machine.clone();
        Arc::new(move || {
            let mut machine = machine.lock();
            if now() >= quiet_at {
                return simulated::Later::default();
            }
            simulated::Later { frame: machine.later.frame(), datagram: machine.later.datagram() }
        })
    }
}

/// The simulated time. It is zero outside the tasks of the simulation.
pub(super) fn now() -> Instant {
    current::time().unwrap_or(Instant::ZERO)
}

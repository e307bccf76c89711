//! A whole server that runs as tasks of the test's runtime, with real sockets and files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use knot_engine::{Faults, NodeKey, Wall};
use knot_node::storage::{JournaledStorage, Storage};
use knot_server::config::Settings;
use knot_server::simulated::Simulated;
use knot_server::{Platform, Running, run_server};
use support::{Client, KEY, TOKEN};
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::clock::Clock;

/// The deadline for a join, including the first sync.
pub(super) const JOIN_TIME_MAX: Duration = Duration::from_secs(5);
pub(super) const WALL_AT_START_MS: i64 = 1_800_000_000_000;

thread_local! {
    /// Each test runs its servers on one thread, so their wall clocks agree.
    static FIRST_START: Instant = Instant::now();
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) running: Running,
    /// How far the wall clock is ahead of the true time.
    pub(super) clock_off_ms: Arc<AtomicI64>,
    stop: watch::Sender<bool>,
    task: JoinHandle<TempDir>,
}

impl Server {
    pub(super) async fn start(settings: Settings) -> Self {
        Self::start_in(TempDir::new().unwrap(), settings).await
    }

    pub(super) async fn start_in(folder: TempDir, settings: Settings) -> Self {
        let storage = Arc::new(JournaledStorage::open(folder.path()).unwrap());
        Self::start_on(storage, folder, settings).await
    }

    /// `storage` keeps its files in `folder`.
    pub(super) async fn start_on(storage: Arc<dyn Storage>, folder: TempDir, settings: Settings) -> Self {
        let clock_off_ms = Arc::new(AtomicI64::new(0));
        let off_ms = clock_off_ms.clone();
        let began = FIRST_START.with(|instant| *instant);
        let wall = move || {
            let elapsed_ms = i64::try_from(began.elapsed().as_millis()).unwrap();
            Wall(WALL_AT_START_MS + elapsed_ms + off_ms.load(Ordering::Relaxed))
        };

        // Commits and password hashes then run as tasks. Tokio's paused clock would not wait for other threads.
        let simulated = Simulated {
            commit_takes: Arc::new(|| Duration::ZERO),
            tune: Arc::new(|_| {}),
            faults: Faults::default(),
            defect: None,
            containers: None,
            later: None,
        };

        // A restarted server keeps its key, and draws other random numbers.
        let key = *blake3::hash(settings.config.name.as_bytes()).as_bytes();
        let seed = *blake3::keyed_hash(&key, &wall().0.to_be_bytes()).as_bytes();
        let platform = Platform {
            node_key: NodeKey::from_bytes(key),
            token: TOKEN.into(),
            seed,
            wall: Arc::new(wall),
            simulated: Some(simulated),
            ..steps::in_process::platform(storage)
        };

        let (ready, is_ready) = oneshot::channel();
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(async move {
            run_server(settings, platform, ready, stopped).await.unwrap();
            folder
        });
        Self { running: is_ready.await.unwrap(), clock_off_ms, stop, task }
    }

    /// Uses the admin token.
    pub(super) fn client(&self) -> Client {
        Client::new(self.running.http, Some(TOKEN))
    }

    /// Returns the data folder.
    pub(super) async fn stop(self) -> TempDir {
        self.stop.send_replace(true);
        self.task.await.unwrap()
    }
}

/// `extra` continues the table `[server]`.
pub(super) fn settings(name: &str, extra: &str) -> Settings {
    let text = format!(
        "[server]\nlisten = '127.0.0.1:0'\n{extra}\n\
         [server.tls]\nuse_tls = false\n\
         [server.accounts]\nargon2_memory_kib = 8\n"
    );
    Settings::parse(Some((Path::new("knot.toml"), &text)), &BTreeMap::new(), name).unwrap()
}

pub(super) fn standalone(clock: &Clock) -> Server {
    clock.run(Server::start(settings("n0", "")))
}

/// Starts the members `n0`, `n1` and so on, each with these lines in `[server]`, and gives them the time to join.
pub(super) fn cluster<const N: usize>(clock: &Clock, extras: [&str; N]) -> [Server; N] {
    let mut servers = Vec::new();
    for extra in extras {
        servers.push(join(clock, &servers, extra));
    }

    clock.advance(JOIN_TIME_MAX);
    servers.try_into().unwrap()
}

/// Starts the next member.
pub(super) fn join(clock: &Clock, members: &[Server], extra: &str) -> Server {
    clock.run(Server::start(next_member_settings(members, extra)))
}

pub(super) fn next_member_settings(members: &[Server], extra: &str) -> Settings {
    member_settings(&format!("n{}", members.len()), members, extra)
}

pub(super) fn member_settings(name: &str, peers: &[Server], extra: &str) -> Settings {
    let peers: Vec<String> = peers.iter().map(|peer| peer.running.advertised[0].to_string()).collect();
    let extra = format!("{extra}\n[server.cluster]\nkey = '{KEY}'\nbind_addr = '127.0.0.1:0'\npeers = {peers:?}");
    settings(name, &extra)
}

//! The cluster keys in a machine's configuration, and their reload. They are not on the disk that faults replace.
//!
//! A server that starts empty derives its cluster's id from its first key. After a rotation, it must therefore adopt the
//! right id before it takes a write. As the manual asks, the machine then keeps its clients away until it has joined.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::ClusterId;
use knot_engine::seal::{ClusterKey, KeyRing};
use knot_server::Running;
use knot_server::config::Settings;
use tokio::sync::Notify;

use crate::harness::CLUSTER_KEY;
use crate::harness::site::KeyStage;
use crate::primitives::shared::Shared;

const NEW_KEY: &str = "the-key-that-replaces-the-first!";
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The keys of one machine. Its clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyFile {
    state: Shared<KeyState>,
    /// Stands for SIGHUP.
    hang_up: Arc<Notify>,
}

#[derive(Debug, Default)]
struct KeyState {
    written: KeyStage,
    /// What the running process has read, if there is one.
    loaded: Option<KeyStage>,
    /// The running process may still be in a cluster of its own.
    is_joining: bool,
}

/// The keys of one process.
pub(super) struct LoadedKeys {
    file: KeyFile,
    /// The cluster that the process must belong to before it gets clients.
    awaited_cluster: Option<ClusterId>,
}

impl KeyFile {
    pub(super) fn write(&self, stage: KeyStage) {
        self.state.lock().written = stage;
    }

    pub(super) fn reload(&self) {
        self.hang_up.notify_one();
    }

    /// Whether a process runs with keys from before this stage.
    pub(super) fn is_behind(&self, stage: KeyStage) -> bool {
        self.state.lock().loaded.is_some_and(|loaded| loaded < stage)
    }

    pub(super) fn keeps_clients_away(&self) -> bool {
        self.state.lock().is_joining
    }

    /// Puts the keys into the settings of a process that is about to start.
    pub(super) fn load(&self, settings: &mut Settings) -> LoadedKeys {
        let mut state = self.state.lock();
        let mut awaited_cluster = None;
        if let Some(cluster) = &mut settings.config.cluster {
            if state.written > KeyStage::Old {
                cluster.keys = ring(state.written);
            }
            if state.written >= KeyStage::Promoted {
                awaited_cluster = Some(key(CLUSTER_KEY).cluster_id(&cluster.name));
            }
        }

        state.loaded = Some(state.written);
        state.is_joining = awaited_cluster.is_some();
        LoadedKeys { file: self.clone(), awaited_cluster }
    }
}

impl LoadedKeys {
    /// Runs beside the server, from which `ready` comes.
    pub(super) async fn attend(&self, running: &Running) {
        tokio::join!(biased; self.await_join(running), self.apply_reloads(running));
    }

    async fn await_join(&self, running: &Running) {
        let Some(awaited) = self.awaited_cluster else { return };
        while running.handle.query(|engine, _| engine.cluster()).await.ok() != Some(awaited) {
            tokio::time::sleep(JOIN_POLL_INTERVAL).await;
        }
        self.file.state.lock().is_joining = false;
    }

    /// Does what the server's own handler of SIGHUP does, which a simulated server lacks. Returns if the server stops.
    async fn apply_reloads(&self, running: &Running) {
        loop {
            self.file.hang_up.notified().await;
            let stage = self.file.state.lock().written;
            if running.handle.set_keys(ring(stage)).await.is_err() {
                return;
            }
            self.file.state.lock().loaded = Some(stage);
        }
    }
}

impl Drop for LoadedKeys {
    fn drop(&mut self) {
        let mut state = self.file.state.lock();
        state.loaded = None;
        state.is_joining = false;
    }
}

fn ring(stage: KeyStage) -> KeyRing {
    match stage {
        KeyStage::Old => key(CLUSTER_KEY).into(),
        KeyStage::Added => KeyRing::new(key(CLUSTER_KEY), [key(NEW_KEY)]),
        KeyStage::Promoted => KeyRing::new(key(NEW_KEY), [key(CLUSTER_KEY)]),
        KeyStage::Removed => key(NEW_KEY).into(),
    }
}

fn key(text: &str) -> ClusterKey {
    ClusterKey::new(text).expect("the key is long enough")
}

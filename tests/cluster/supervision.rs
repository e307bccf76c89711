//! A server must stop when a background task or thread dies. The faults come from what a program can plug in.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditOptions, EditRequest, Faults};
use knot_server::config::Settings;
use knot_server::simulated::Simulated;
use knot_server::spaces::agent::Here;
use knot_server::spaces::runtime::{Progress, Start};
use knot_server::spaces::spec::ContainerSpec;
use knot_server::spaces::{Containers, Doing};
use knot_server::storage::{JournaledStorage, Query, Scan, Storage, StorageError, Table, Write};
use knot_server::{Platform, RunError, Running, Stop, run_server, templates};
use serde_json::json;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

const TIMEOUT: Duration = Duration::from_secs(30);
const CONFIG: &str = "[server]\nlisten = '127.0.0.1:0'\n[server.tls]\nuse_tls = false\n\
                      [server.spaces]\nruntime = 'none'\n";

struct Server {
    running: Running,
    task: JoinHandle<Result<Stop, RunError>>,
    stop: watch::Sender<bool>,
}

impl Server {
    async fn start(storage: Arc<dyn Storage>, simulated: Option<Simulated>) -> Self {
        let settings = Settings::parse(Some((Path::new("knot.toml"), CONFIG)), &BTreeMap::new(), "n1").unwrap();
        let platform = Platform { simulated, ..steps::in_process::platform(storage) };
        let ((ready, is_ready), (stop, stopped)) = (oneshot::channel(), watch::channel(false));
        let task = tokio::spawn(run_server(settings, platform, ready, stopped));
        Self { running: is_ready.await.unwrap(), task, stop }
    }

    async fn write(&self) -> bool {
        let edit = self
            .running
            .handle
            .edit_with(EditRequest::new(document(), Edit::Put(json!({"n": 1}))), EditOptions::default());
        tokio::time::timeout(TIMEOUT, edit).await.expect("the write hangs").is_ok_and(|edited| edited.is_ok())
    }

    async fn outcome(self) -> Result<Stop, RunError> {
        tokio::time::timeout(TIMEOUT, self.task).await.expect("the server keeps running").unwrap()
    }

    async fn expect_panic(self, words: &str) {
        let outcome = self.outcome().await;
        assert!(matches!(&outcome, Err(RunError::Panicked(why)) if why.contains(words)), "{outcome:?}");
    }
}

fn document() -> DocumentId {
    DocumentId::new(Scope::Global, "things", "one").unwrap()
}

/// A store that can panic on access to one table, or report a failure.
struct FaultyStorage {
    inner: JournaledStorage,
    broken: OnceLock<Table>,
    has_failed: AtomicBool,
}

impl FaultyStorage {
    fn open(folder: &Path) -> Arc<Self> {
        let inner = JournaledStorage::open(folder).unwrap();
        Arc::new(Self { inner, broken: OnceLock::new(), has_failed: false.into() })
    }

    fn access(&self, table: Table) {
        assert!(self.broken.get() != Some(&table), "broken table");
    }
}

impl Storage for FaultyStorage {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        batches.iter().copied().flatten().for_each(|write| self.access(write.table));
        self.inner.commit(batches)
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.access(query.table);
        self.inner.scan(query)
    }

    fn close(&self) -> Result<(), StorageError> {
        self.inner.close()
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }

    fn damage(&self) -> Option<StorageError> {
        self.inner.damage()
    }

    fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct BrokenRuntime;

impl Containers for BrokenRuntime {
    fn platform(&self) -> templates::Platform {
        templates::Platform::Podman
    }

    fn name(&self) -> String {
        "broken".to_owned()
    }

    fn list(&self) -> Doing<'_, Here> {
        panic!("broken runtime")
    }

    fn prepare<'a>(&'a self, _: &'a ContainerSpec, _: &'a mut (dyn FnMut(Progress) + Send)) -> Doing<'a, ()> {
        panic!("broken runtime")
    }

    fn start<'a>(&'a self, _: Start<'a>) -> Doing<'a, String> {
        panic!("broken runtime")
    }

    fn stop<'a>(&'a self, _: &'a str) -> Doing<'a, ()> {
        panic!("broken runtime")
    }

    fn remove<'a>(&'a self, _: &'a str, _: bool) -> Doing<'a, ()> {
        panic!("broken runtime")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_background_task_stops_the_server() {
    let folder = tempfile::tempdir().unwrap();
    let simulated = Simulated {
        commit_takes: Arc::new(|| Duration::ZERO),
        tune: Arc::new(|_| {}),
        faults: Faults::default(),
        defect: None,
        containers: Some(Arc::new(BrokenRuntime)),
        later: None,
    };
    Server::start(FaultyStorage::open(folder.path()), Some(simulated)).await.expect_panic("broken runtime").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_commit_stops_the_server() {
    let folder = tempfile::tempdir().unwrap();
    let storage = FaultyStorage::open(folder.path());
    let server = Server::start(storage.clone(), None).await;
    storage.broken.set(Table::Documents).unwrap();
    assert!(!server.write().await);
    server.expect_panic("committer: broken table").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_load_stops_the_server() {
    let folder = tempfile::tempdir().unwrap();
    let storage = FaultyStorage::open(folder.path());
    let server = Server::start(storage.clone(), None).await;
    assert!(server.write().await);
    storage.broken.set(Table::Changes).unwrap();
    let history = tokio::time::timeout(TIMEOUT, server.running.handle.history(document()));
    assert!(history.await.expect("the read hangs").is_err());
    server.expect_panic("loader: broken table").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_storage_job_stops_the_server() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(FaultyStorage::open(folder.path()), None).await;
    assert!(server.running.handle.with_storage::<()>(|_| panic!("broken job")).await.is_err());
    server.expect_panic("storage job: broken job").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_server_notices_that_its_storage_has_failed() {
    let folder = tempfile::tempdir().unwrap();
    let storage = FaultyStorage::open(folder.path());
    let server = Server::start(storage.clone(), None).await;
    assert!(server.write().await);
    storage.has_failed.store(true, Ordering::Relaxed);
    assert!(matches!(server.outcome().await, Err(RunError::StorageFailed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_finishes_does_not_stop_the_server() {
    // Without configured tasks, the coordinator finishes at once.
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(FaultyStorage::open(folder.path()), None).await;
    assert!(server.write().await);
    server.stop.send_replace(true);
    assert!(matches!(server.outcome().await, Ok(Stop::Asked)));
}

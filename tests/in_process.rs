//! The server runs in this process, on a store in memory, so a test can count what a write costs.
//!
//! Background tasks add to some counts at random, so a test takes the least count of many writes.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

use std::alloc::System;
use std::collections::BTreeMap;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use cap::Cap;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditOptions, EditRequest, Query, Table, Write};
use knot_server::config::Settings;
use knot_server::handle::{CausalContext, GROUP_EDITS, Handle, Submission};
use knot_server::storage::{Scan, Storage, StorageError};
use knot_server::{Running, run_server};
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{oneshot, watch};

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);
/// The allocator counts for all threads, so the tests take turns.
static TURN: Mutex<()> = Mutex::new(());

/// For a document of 108 bytes, from the socket to the store's interface.
const PUT_ALLOCATED_BYTES_MAX: u64 = 37_000;

#[test]
fn a_put_takes_one_request_to_the_driver_one_commit_and_little_memory() {
    let server = Server::start(Builder::new_multi_thread().worker_threads(2));
    let mut connection = TcpStream::connect(server.running.http).unwrap();
    let counts = || {
        let commits = server.store.commits.load(Ordering::Relaxed);
        [server.running.handle.requests_handled(), commits, ALLOCATOR.total_allocated() as u64]
    };
    let mut least = [u64::MAX; 3];
    for key in 0..200 {
        let request = format!(
            "PUT /api/documents/notes/{key} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer admin\r\n\
             content-length: 108\r\n\r\n{{\"v\":\"{key:0100}\"}}"
        );
        let (mut response, mut length, before) = ([0; 1_024], 0, counts());
        connection.write_all(request.as_bytes()).unwrap();
        while !response[..length].ends_with(b"}") {
            let read = connection.read(&mut response[length..]).unwrap();
            assert_ne!(read, 0, "the response is incomplete");
            length += read;
        }
        let after = counts();
        least = std::array::from_fn(|at| least[at].min(after[at] - before[at]));
        let response = String::from_utf8_lossy(&response[..length]);
        assert!(response.starts_with("HTTP/1.1 201") && response.contains("\r\nknot-causal: "), "{response}");
    }
    let [requests, commits, allocated_bytes] = least;
    assert_eq!((requests, commits), (1, 1));
    assert!(allocated_bytes <= PUT_ALLOCATED_BYTES_MAX, "{allocated_bytes} bytes");
}

#[test]
fn the_token_that_comes_with_an_edit_equals_the_one_that_is_issued_afterwards() {
    let server = Server::start(&mut Builder::new_current_thread());
    let handle = &server.running.handle;
    server.runtime.block_on(async {
        let mut received = Vec::new();
        for (value, keys) in [&["a"][..], &["b"], &["a"], &["c", "d"], &["e", "e"]].into_iter().enumerate() {
            let early = token_after(handle, &received, keys, value, true).await;
            // These edits change nothing, so they end in the same states.
            assert_eq!(early, token_after(handle, &received, keys, value, false).await, "{keys:?}");
            assert!(!received.contains(&early), "the token covers the new edit");
            received = vec![early];
        }
    });
}

#[test]
fn a_single_edit_overtakes_waiting_groups() {
    let server = Server::start(&mut Builder::new_current_thread());
    let handle = server.running.handle.clone();
    let test = async move {
        // Until the server's first commit is durable, edits wait. It then serves their documents in any order.
        handle.edit_with(put("first", 0), EditOptions::default()).await.unwrap().unwrap();

        let mut groups = Vec::new();
        for group in 0..8 {
            // Each group writes the document `last` twice.
            let key = |edit| if edit < 2 { "last".to_owned() } else { format!("{group}-{edit}") };
            let requests = (0..GROUP_EDITS).map(|edit| put(&key(edit), group)).collect();
            groups.push(handle.edit_group(EditOptions::default(), requests, 0).await.unwrap());
        }
        handle.edit_with(put("single", 0), EditOptions::default()).await.unwrap().unwrap();
        for (group, outcomes) in groups.into_iter().enumerate() {
            let outcomes: Vec<_> = outcomes.await.unwrap().into_iter().map(Result::unwrap).collect();
            let flags: Vec<_> = outcomes.iter().map(|edited| (edited.created, edited.changed)).collect();
            assert_eq!(flags[..2], [(group == 0, true), (false, false)]);
            assert_eq!(flags[2..], [(true, true); GROUP_EDITS - 2]);
        }
        assert_eq!(handle.read(id("last"), false).await.unwrap().unwrap().value, json!({"v": 7}));
        let sequence = async |key| handle.summary(id(key)).await.unwrap().unwrap().sequence;
        assert!(sequence("single").await < sequence("1-2").await);
    };
    server.runtime.block_on(test);
}

async fn token_after(handle: &Handle, received: &[String], keys: &[&str], value: usize, is_early: bool) -> String {
    let context = CausalContext::default();
    handle.await_tokens(&context, received.to_vec()).await.unwrap();
    for request in keys.iter().map(|key| put(key, value)) {
        let edit = async {
            let submission = if is_early { Submission::Covered } else { Submission::Queued };
            handle.submit(request, submission(EditOptions::default())).await
        };
        context.clone().scope(edit).await.unwrap().outcome.unwrap();
    }
    let token = handle.issue_token(&context).await.unwrap();
    assert!(!token.is_empty);
    token.text
}

fn id(key: &str) -> DocumentId {
    DocumentId::new(Scope::Global, "notes", key).unwrap()
}

fn put(key: &str, value: usize) -> EditRequest {
    EditRequest::new(id(key), Edit::Put(json!({"v": value})))
}

/// The only member of a cluster, because a standalone server issues empty tokens.
struct Server {
    runtime: Runtime,
    running: Running,
    store: Arc<MemoryStore>,
    _stop: watch::Sender<bool>,
    _folder: tempfile::TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Server {
    fn start(runtime: &mut Builder) -> Self {
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let (runtime, folder) = (runtime.enable_all().build().unwrap(), tempfile::tempdir().unwrap());
        let text = format!(
            "[server]\nlisten = '127.0.0.1:0'\ndata_dir = '{}'\n[server.tls]\nuse_tls = false\n\
             [server.spaces]\nruntime = 'none'\n[server.cluster]\nbind_addr = '127.0.0.1:0'\nkey = '{}'\n",
            folder.path().display(),
            support::KEY,
        );
        let settings = Settings::parse(Some((Path::new("knot.toml"), &text)), &BTreeMap::new(), "n1").unwrap();
        let store = Arc::<MemoryStore>::default();
        let platform = steps::in_process::platform(store.clone());
        let ((ready, is_ready), (stop, stopped)) = (oneshot::channel(), watch::channel(false));
        runtime.spawn(run_server(settings, platform, ready, stopped));
        let running = runtime.block_on(is_ready).unwrap();
        Self { runtime, running, store, _stop: stop, _folder: folder, _turn: turn }
    }
}

/// Keeps the costs of a real store out of the counts.
#[derive(Default)]
struct MemoryStore {
    rows: Mutex<BTreeMap<(Table, Bytes), Bytes>>,
    commits: AtomicU64,
}

impl Storage for MemoryStore {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut rows = self.rows.lock().unwrap();
        for Write { table, key, value } in batches.iter().copied().flatten().cloned() {
            match value {
                Some(value) => rows.insert((table, key), value),
                None => rows.remove(&(table, key)),
            };
        }
        self.commits.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn scan(&self, Query { table, start, end, .. }: &Query) -> Result<Scan, StorageError> {
        let rows = self.rows.lock().unwrap();
        let rows = rows.range((*table, start.clone())..);
        let rows = rows.take_while(|((of, key), _)| of == table && (end.is_empty() || key < end));
        Ok(Scan { entries: rows.map(|((_, key), value)| (key.clone(), value.clone())).collect(), complete: true })
    }

    fn close(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        0
    }

    fn damage(&self) -> Option<StorageError> {
        None
    }
}

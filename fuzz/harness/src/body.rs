//! PUT and PATCH bodies, through the router and driver of a whole server.
//!
//! Input: `initial document | request kind | body`. The server never answers 5xx, an accepted write reads back, and a
//! rejected one changes nothing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use bytes::Bytes;
use http_body_util::BodyExt;
use knot_engine::{Faults, NodeKey, Wall};
use knot_server::api::{self, ApiState};
use knot_server::config::{Settings, Trust};
use knot_server::metrics::Metrics;
use knot_server::net::{Datagrams, Listener, Network};
use knot_server::simulated::Simulated;
use knot_server::storage::{Query, Scan, Storage, StorageError, Write};
use knot_server::websocket::Dialer;
use knot_server::{Platform, run_server};
use knot_testkit::disk::{self, Disk};
use serde_json::{Value, json};
use tokio::io::DuplexStream;
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tower::ServiceExt;

use crate::Target;

pub const TARGET: Target = Target { name: "body", run, memory_bytes_max: 48 << 20, memory_bytes_per_byte: 4_096 };

/// The server is replaced periodically because its data grows.
const INPUTS_PER_SERVER: u32 = 2_000;
const TOKEN: &str = "the-token";

/// The method and content type of each kind of request.
const KINDS: [(Method, &str); 6] = [
    (Method::PUT, "application/json"),
    (Method::PATCH, "application/merge-patch+json"),
    (Method::PATCH, "application/json-patch+json"),
    (Method::PATCH, "application/vnd.knot.increment+json"),
    (Method::PATCH, "text/plain"),
    (Method::PUT, ""),
];

thread_local! {
    static SERVER: RefCell<Option<Server>> = const { RefCell::new(None) };
}

/// Returns 1 if the body was accepted.
fn run(input: &[u8]) -> usize {
    let [initial, kind, body @ ..] = input else { return 0 };
    SERVER.with_borrow_mut(|server| {
        if server.as_ref().is_none_or(|server| server.inputs >= INPUTS_PER_SERVER) {
            *server = None;
        }
        server.get_or_insert_with(Server::start).check_write(*initial, &KINDS[usize::from(*kind) % KINDS.len()], body)
    })
}

/// A server without sockets, on one thread.
struct Server {
    runtime: Runtime,
    router: Router,
    inputs: u32,
    _shutdown: watch::Sender<bool>,
    _stopping: watch::Sender<bool>,
}

impl Server {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let variables = BTreeMap::from([("KNOT_LISTEN".to_owned(), "127.0.0.1:3000".to_owned())]);
        let settings =
            Settings::parse(Some((Path::new("knot.toml"), "")), &variables, "fuzzed").expect("a configuration");
        let platform = platform();

        let (shutdown, down) = watch::channel(false);
        let (stopping, stopped) = watch::channel(false);
        let (ready, running) = oneshot::channel();
        runtime.spawn(run_server(settings, platform, ready, down));
        let running = runtime.block_on(running).expect("the server starts");

        let router = runtime.block_on(async {
            api::router_with(
                api::LeafRole::None,
                api::Indexes::default(),
                ApiState {
                    handle: running.handle,
                    accounts: running.accounts,
                    spaces: running.spaces,
                    trusted_proxies: [].into(),
                    token: TOKEN.into(),
                    name: "fuzzed".into(),
                    zone: "fuzzed".into(),
                    version: "0".into(),
                    started: tokio::time::Instant::now(),
                    wall: Arc::new(|| Wall(1)),
                    metrics: Arc::new(Metrics::default()),
                    stopping: stopped,
                    stream_prefixes: Vec::new(),
                    is_clustered: true,
                    certificate: None,
                    reload: None,
                    limits: api::Limits::default(),
                },
            )
        });
        Self { runtime, router, inputs: 0, _shutdown: shutdown, _stopping: stopping }
    }

    /// Sends `body` to a document of its own, and reads it back. Returns 1 if the write was accepted.
    fn check_write(&mut self, initial: u8, (method, content_type): &(Method, &str), body: &[u8]) -> usize {
        self.inputs += 1;
        let path = format!("/api/documents/fuzzed/{}", self.inputs);
        let base = initial_document(initial);
        if let Some(base) = &base {
            let put = self.send(Method::PUT, &path, "application/json", base.to_string().into_bytes());
            assert_eq!(put.0, StatusCode::CREATED);
        }

        let (status, answer) = self.send(method.clone(), &path, content_type, body.to_vec());
        assert!(!status.is_server_error(), "{status}: {}", String::from_utf8_lossy(&answer));
        let answer: Value = serde_json::from_slice(&answer).expect("answers are JSON");

        let (read, value) = self.send(Method::GET, &path, "", Vec::new());
        let value: Value = serde_json::from_slice(&value).expect("answers are JSON");
        if !status.is_success() {
            assert!(answer["error"].is_string() && answer["hint"].is_string(), "{answer}");
            match base {
                None => assert_eq!(read, StatusCode::NOT_FOUND),
                Some(base) => assert_eq!(value, base, "a refused edit changed something"),
            }
            return 0;
        }

        assert_eq!(read, StatusCode::OK);
        assert!(value.is_object());
        if *method == Method::PUT {
            // The server also reads UTF-16 and a byte order mark.
            let Ok(sent) = serde_json::from_slice(body) else { return 1 };
            assert!(is_same(&sent, &value), "{sent} was put and {value} is read");
        }
        1
    }

    fn send(&self, method: Method, path: &str, content_type: &str, body: Vec<u8>) -> (StatusCode, Bytes) {
        let mut request = Request::builder().method(method).uri(path);
        request = request.header(header::HOST, "fuzzed").header(header::AUTHORIZATION, format!("Bearer {TOKEN}"));
        if !content_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, content_type);
        }
        let request = request.body(Body::from(body)).expect("a request");
        self.runtime.block_on(async {
            let response = self.router.clone().oneshot(request).await.expect("a router has no errors of its own");
            let status = response.status();
            (status, response.into_body().collect().await.expect("a body").to_bytes())
        })
    }
}

/// A platform with storage in memory, no network and a fixed clock.
fn platform() -> Platform<NoNetwork> {
    let simulated = Simulated {
        commit_takes: Arc::new(|| Duration::ZERO),
        tune: Arc::new(|_| {}),
        faults: Faults::default(),
        defect: None,
        containers: None,
        later: None,
    };
    Platform {
        network: NoNetwork,
        storage: Arc::new(MemoryStorage::default()),
        node_key: NodeKey::from_bytes([1; 32]),
        token: TOKEN.into(),
        tls: None,
        reload: None,
        dialer: Dialer::new(&Trust { skip_verify: true, ..Trust::default() }).expect("it reads nothing"),
        seed: [2; 32],
        wall: Arc::new(|| Wall(1)),
        simulated: Some(simulated),
    }
}

/// The document that exists before the fuzzed request, if any.
fn initial_document(choice: u8) -> Option<Value> {
    match choice % 3 {
        0 => None,
        1 => Some(json!({"name": "Ann", "visits": 3, "tags": ["a", "b"], "m": {"k": [1, {"x": null}]}, "f": 1.5})),
        _ => Some(json!({"a/b": {"~": 1, "": {"": 2}}, "list": [[], {}, [[1]]], "n": -7})),
    }
}

/// Compares two values, but tolerates the error that serde may make in the last digit of a float.
fn is_same(sent: &Value, read: &Value) -> bool {
    match (sent, read) {
        (Value::Object(sent), Value::Object(read)) => {
            sent.len() == read.len()
                && sent.iter().all(|(key, sent)| read.get(key).is_some_and(|read| is_same(sent, read)))
        }
        (Value::Array(sent), Value::Array(read)) => {
            sent.len() == read.len() && sent.iter().zip(read).all(|(sent, read)| is_same(sent, read))
        }
        (Value::Number(a), Value::Number(b)) if a.is_f64() && b.is_f64() => {
            let a = a.as_f64().unwrap_or(0.0);
            let b = b.as_f64().unwrap_or(0.0);
            (a - b).abs() <= a.abs() * 1e-15
        }
        (sent, read) => sent == read,
    }
}

#[derive(Debug, Default)]
struct MemoryStorage(Mutex<Disk>);

impl Storage for MemoryStorage {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        disk::apply(&mut entries, batches.concat());
        Ok(())
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (entries, complete, _) = disk::scan(&entries, query);
        Ok(Scan { entries, complete })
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

/// A network on which nothing ever arrives or connects.
#[derive(Clone, Copy, Debug)]
struct NoNetwork;

impl Network for NoNetwork {
    type Datagrams = Self;
    type Listener = Self;
    type Stream = DuplexStream;

    async fn bind(&self, _to: SocketAddr) -> io::Result<Self> {
        Ok(Self)
    }

    async fn listen(&self, _on: SocketAddr) -> io::Result<Self> {
        Ok(Self)
    }

    async fn connect(&self, _to: SocketAddr) -> io::Result<DuplexStream> {
        std::future::pending().await
    }

    async fn resolve(&self, _address: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(Vec::new())
    }
}

impl Datagrams for NoNetwork {
    fn send(&self, _bytes: &[u8], _to: SocketAddr) {}

    async fn receive(&self, _buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        std::future::pending().await
    }
}

impl Listener for NoNetwork {
    type Stream = DuplexStream;

    async fn accept(&mut self) -> io::Result<(DuplexStream, SocketAddr)> {
        std::future::pending().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(([127, 0, 0, 1], 3000).into())
    }
}

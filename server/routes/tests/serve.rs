//! The limits, timeouts and shutdown of connections.

#![expect(clippy::unwrap_used, reason = "tests panic on failure")]

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::{StreamExt, stream};
use knot_domain::accounts::{Accounts, PasswordCost, Passwords};
use knot_domain::documents::Indexes;
use knot_domain::spaces::Spaces;
use knot_engine::{Address, Config, NodeKey, Recovered};
use knot_node::handle::{Command, Handle, ServerEngine};
use knot_node::net::{Listener, Network, OsNetwork};
use knot_routes::api::state::ApiState;
use knot_routes::api::{self, Pages};
use knot_routes::leaf_role::LeafRole;
use knot_routes::metrics::Metrics;
use knot_routes::serve::{Limits, Serving, serve};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Generous, for busy machines.
const TIMEOUT: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(300);

/// The test acts as the driver.
struct Fixture {
    address: SocketAddr,
    commands: mpsc::Receiver<Command>,
    stop: watch::Sender<bool>,
    served: JoinHandle<()>,
}

async fn start(limits: Limits) -> Fixture {
    let (handle, commands, _) = Handle::new();
    let (stop, stopping) = watch::channel(false);
    let metrics = Arc::new(Metrics::default());
    let wall: knot_node::handle::WallClock = Arc::new(|| knot_engine::Wall(0));
    let passwords = Passwords::new(PasswordCost::default(), true).unwrap();
    let accounts = Arc::new(Accounts::new(handle.clone(), passwords, wall.clone(), &[0; 32], "au"));
    let state = ApiState {
        spaces: Arc::new(Spaces::new(accounts.clone(), String::new(), "au", "", wall.clone())),
        accounts,
        trusted_proxies: [].into(),
        handle,
        token: "token".into(),
        name: "n1".into(),
        zone: "au".into(),
        version: "0".into(),
        started: Instant::now(),
        wall,
        metrics: Arc::clone(&metrics),
        stopping: stopping.clone(),
        certificate: None,
        reload: None,
        stream_prefixes: Vec::new(),
        is_clustered: false,
        limits: api::limits::Limits { body_timeout: SHORT, ..api::limits::Limits::default() },
    };
    let no_pages = Pages {
        router: |_| axum::Router::new(),
        error_page: |_, _, _, error| Box::pin(async { axum::response::IntoResponse::into_response(error) }),
    };
    let router = api::router(LeafRole::None, Indexes::default(), state, no_pages, None);
    let listener = OsNetwork.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let served =
        tokio::spawn(serve(listener, Serving { router, tls: None, arrivals: None, metrics, limits }, stopping));
    Fixture { address, commands: answering_queries(commands), stop, served }
}

/// Answers queries from an empty engine, and passes the other commands on.
fn answering_queries(mut commands: mpsc::Receiver<Command>) -> mpsc::Receiver<Command> {
    let now = knot_engine::Instant::ZERO;
    let config = Config::new("n1", NodeKey::from_bytes([7; 32]), Address::from("n1:3100"), None);
    let mut engine = ServerEngine::builder(config, Recovered::default(), [0; 32]).build(now);

    let (sender, others) = mpsc::channel(commands.max_capacity());
    tokio::spawn(async move {
        loop {
            let command = tokio::select! {
                command = commands.recv() => command,
                () = sender.closed() => None,
            };
            let Some(command) = command else { return };
            if let Command::Look(look) = command {
                look(&mut engine, now);
            } else if sender.send(command).await.is_err() {
                return;
            }
        }
    });
    others
}

impl Fixture {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    async fn exchange(&self, text: &str) -> String {
        let mut stream = self.connect().await;
        stream.write_all(text.as_bytes()).await.unwrap();
        read_all(&mut stream).await
    }
}

async fn read_all(stream: &mut TcpStream) -> String {
    let mut answer = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut answer)).await.expect("the server closes").unwrap();
    answer
}

async fn read_some(stream: &mut TcpStream) -> String {
    let mut answer = vec![0; 4_096];
    let length = timeout(TIMEOUT, stream.read(&mut answer)).await.expect("the server answers").unwrap();
    answer.truncate(length);
    String::from_utf8(answer).unwrap()
}

const PING: &str = "GET /api/ping HTTP/1.1\r\nhost: x\r\n\r\n";
const SLOW: &str =
    "PUT /api/documents/a/b HTTP/1.1\r\nhost: x\r\nauthorization: Bearer token\r\ncontent-length: 2\r\n\r\n{";

#[tokio::test]
async fn incomplete_head_gets_408() {
    let server = start(Limits { header_timeout: SHORT, ..Limits::default() }).await;
    let answer = server.exchange("GET /api/ping HTTP/1.1\r\nhost:").await;
    assert!(answer.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{answer}");
    assert!(answer.contains("did not arrive within 0.3 s"), "{answer}");
    let mut kept = server.connect().await;
    kept.write_all(PING.as_bytes()).await.unwrap();
    assert!(read_some(&mut kept).await.starts_with("HTTP/1.1 200 OK\r\n"));
    kept.write_all(b"GET /api/pi").await.unwrap();
    let later = read_all(&mut kept).await;
    assert!(later.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{later}");
}

#[tokio::test]
async fn idle_connection_is_closed() {
    let server = start(Limits { header_timeout: SHORT, idle_timeout: SHORT, ..Limits::default() }).await;
    assert_eq!(server.exchange("").await, "");
    let began = Instant::now();
    let answer = server.exchange(PING).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(began.elapsed() >= SHORT, "it was not kept");
}

const PIPE_BYTES: usize = 64 << 10;
const LARGE_BYTES: usize = 64 * PIPE_BYTES;

/// Accepts pipes in memory. Unlike a socket, they cannot fall behind a paused clock.
struct Pipes(mpsc::Receiver<DuplexStream>);

impl Listener for Pipes {
    type Stream = DuplexStream;

    async fn accept(&mut self) -> io::Result<(DuplexStream, SocketAddr)> {
        let pipe = self.0.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((pipe, self.local_addr()?))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(([127, 0, 0, 1], 0).into())
    }
}

#[tokio::test(start_paused = true)]
async fn write_timeout_closes_stalled_but_not_slow_clients() {
    let large = async || vec![b'x'; LARGE_BYTES];
    let router = Router::new().route("/large", axum::routing::get(large));
    let metrics = Arc::new(Metrics::default());
    let limits = Limits { write_timeout: 2 * SHORT, ..Limits::default() };
    let (pipes, accepted) = mpsc::channel(1);
    let listener = Pipes(accepted);
    let (_stop, stopping) = watch::channel(false);
    tokio::spawn(serve(listener, Serving { router, tls: None, arrivals: None, metrics, limits }, stopping));
    let ask = async || {
        let (mut stream, far) = tokio::io::duplex(PIPE_BYTES);
        pipes.send(far).await.unwrap();
        stream.write_all(b"GET /large HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        (stream, Instant::now())
    };

    let (mut stalled, began) = ask().await;
    // Writes fail once the server has closed.
    let cut = async {
        while stalled.write_all(b"x").await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, cut).await.expect("the server closes");
    assert!(began.elapsed() >= limits.write_timeout, "cut after {:?}", began.elapsed());

    let (mut slow, began) = ask().await;
    let (mut piece, mut got) = (vec![0; LARGE_BYTES / 8], 0);
    while got < LARGE_BYTES {
        sleep(limits.write_timeout / 3).await;
        let length = timeout(TIMEOUT, slow.read_exact(&mut piece)).await.expect("it goes on").expect("it is not cut");
        got += length;
    }
    assert!(began.elapsed() > limits.write_timeout, "it was not slow");
}

#[tokio::test]
async fn incomplete_body_gets_408() {
    let server = start(Limits::default()).await;
    let answer = server.exchange(SLOW).await;
    assert!(answer.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{answer}");
    assert!(answer.contains("the body did not arrive within 0.3 s"), "{answer}");
    assert!(answer.contains("connection: close\r\n"), "{answer}");
}

/// Starts an edit that blocks on the driver.
async fn edit(server: &mut Fixture, from: u8) -> (TcpStream, Command) {
    let mut stream = connect_from(from, server.address).await;
    stream.write_all(format!("{SLOW}}}").as_bytes()).await.unwrap();
    let command = timeout(TIMEOUT, server.commands.recv()).await.unwrap().expect("an edit is asked for");
    (stream, command)
}

async fn connect_from(host: u8, to: SocketAddr) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

async fn ping(stream: &mut TcpStream) -> String {
    stream.write_all(PING.as_bytes()).await.unwrap();
    read_some(stream).await
}

#[tokio::test]
async fn connection_limit_returns_503_until_a_slot_is_free() {
    let mut server = start(Limits { connections_max: 2, ..Limits::default() }).await;
    let (mut first, command) = edit(&mut server, 1).await;
    let (_second, _held) = edit(&mut server, 1).await;
    let answer = server.exchange(PING).await;
    assert!(answer.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{answer}");
    assert!(answer.contains("all 2 are in use"), "{answer}");
    assert!(answer.contains("retry-after: 5\r\n"), "{answer}");

    let Command::Edit(_, answer) = command else { panic!("an edit is asked for") };
    answer.send(Err(knot_engine::EditError::DiskFull)).unwrap();
    assert!(read_some(&mut first).await.starts_with("HTTP/1.1 507"));
    let again =
        async { while !ping(&mut connect_from(1, server.address).await).await.starts_with("HTTP/1.1 200 OK\r\n") {} };
    timeout(TIMEOUT, again).await.expect("a connection that only waits gives way");
}

#[tokio::test]
async fn half_open_connections_give_way_to_complete_requests() {
    let mut server = start(Limits { connections_max: 6, connections_a_host_max: 4, ..Limits::default() }).await;
    let (mut busy, command) = edit(&mut server, 2).await;
    let mut half_open = Vec::new();
    for host in [3, 4] {
        for text in ["", "GET /api/ping HTTP/1.1\r\nhost:", SLOW, PING] {
            let mut stream = connect_from(host, server.address).await;
            stream.write_all(text.as_bytes()).await.unwrap();
            half_open.push(stream);
        }
    }
    for host in [5, 6, 7, 3, 4] {
        let answer = ping(&mut connect_from(host, server.address).await).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    }
    let Command::Edit(_, answer) = command else { panic!("an edit is asked for") };
    answer.send(Err(knot_engine::EditError::DiskFull)).unwrap();
    let answer = read_some(&mut busy).await;
    assert!(answer.starts_with("HTTP/1.1 507"), "what is being answered stays: {answer}");
}

#[tokio::test]
async fn host_cannot_evict_other_hosts() {
    let server = start(Limits { connections_max: 4, connections_a_host_max: 2, ..Limits::default() }).await;
    let mut other = connect_from(3, server.address).await;
    assert!(ping(&mut other).await.starts_with("HTTP/1.1 200"));
    for _ in 0..6 {
        assert!(ping(&mut connect_from(2, server.address).await).await.starts_with("HTTP/1.1 200"));
    }
    assert!(ping(&mut other).await.starts_with("HTTP/1.1 200"), "it was closed for another host");
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let mut server = start(Limits::default()).await;
    for request in [PING, "GET /api/ping HTTP/1.0\r\n\r\n"] {
        let mut stream = server.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let answer = read_all(&mut stream).await;
        assert!(answer.contains(" 200 OK\r\n") && answer.contains("\"status\":\"ok\""), "{answer}");
    }
    let (mut stream, command) = edit(&mut server, 1).await;
    stream.shutdown().await.unwrap();
    let Command::Edit(_, answer) = command else { panic!("an edit is asked for") };
    answer.send(Err(knot_engine::EditError::DiskFull)).unwrap();
    assert!(read_all(&mut stream).await.starts_with("HTTP/1.1 507"));
    let mut stream = server.connect().await;
    stream.write_all(SLOW.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let answer = read_all(&mut stream).await;
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400"), "half a body is no request: {answer}");
}

/// Serves streams that stall after one event. Each holds a clone of the returned `Arc`.
async fn start_stream(limits: Limits) -> (SocketAddr, Arc<()>, watch::Sender<bool>) {
    let readers = Arc::new(());
    let held = Arc::downgrade(&readers);
    let events = async move || {
        let held = held.upgrade();
        let events = stream::iter([Ok::<_, Infallible>("data: 1\n\n")]).chain(stream::pending());
        let events = events.inspect(move |_| drop(held.clone()));
        ([(axum::http::header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(events))
    };
    let router = Router::new()
        .route("/never", axum::routing::get(std::future::pending::<()>))
        .route("/events", axum::routing::get(events))
        .route("/ping", axum::routing::get(async || "pong"));
    let metrics = Arc::new(Metrics::default());
    let listener = OsNetwork.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopping) = watch::channel(false);
    tokio::spawn(serve(listener, Serving { router, tls: None, arrivals: None, metrics, limits }, stopping));
    (address, readers, stop)
}

const EVENTS: &[u8] = b"GET /events HTTP/1.1\r\nhost: x\r\n\r\n";

#[tokio::test]
async fn event_stream_survives_half_close_but_not_disconnect() {
    let (address, readers, _stop) = start_stream(Limits::default()).await;
    let mut gone = TcpStream::connect(address).await.unwrap();
    gone.write_all(EVENTS).await.unwrap();
    assert!(read_some(&mut gone).await.contains("200 OK"));
    drop(gone);
    let mut reader = TcpStream::connect(address).await.unwrap();
    reader.write_all(EVENTS).await.unwrap();
    reader.shutdown().await.unwrap();
    let mut text = String::new();
    while !text.contains("data: 1") || text.matches(":\n\r\n").count() < 2 {
        text += &read_some(&mut reader).await;
    }
    let noticed = async {
        while Arc::strong_count(&readers) > 2 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, noticed).await.expect("the first reader is gone");
}

#[tokio::test]
async fn a_request_to_a_web_port_ends_with_its_client() {
    let (address, _readers, _stop) = start_stream(Limits::default()).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let request = format!("GET /never HTTP/1.1\r\nhost: 80-{}.localhost\r\n\r\n", "a".repeat(32));
    client.write_all(request.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut client).await, "");
}

#[tokio::test]
async fn event_streams_leave_room_for_requests() {
    let (address, _readers, _stop) =
        start_stream(Limits { connections_max: 4, connections_a_host_max: 4, ..Limits::default() }).await;
    let mut streams = Vec::new();
    for expected in ["200", "200", "200", "503"] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(EVENTS).await.unwrap();
        let answer = read_some(&mut stream).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {expected} ")), "{answer}");
        streams.push(stream);
    }
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /ping HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert!(read_some(&mut stream).await.ends_with("pong"));
}

#[tokio::test]
async fn a_stop_lets_requests_in_flight_finish() {
    let mut server = start(Limits::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(PING.as_bytes()).await.unwrap();
    read_some(&mut idle).await;
    let mut busy = server.connect().await;
    busy.write_all(SLOW.as_bytes()).await.unwrap();
    busy.write_all(b"}").await.unwrap();
    let Some(Command::Edit(_, answer)) = timeout(TIMEOUT, server.commands.recv()).await.unwrap() else {
        panic!("an edit is asked for");
    };
    server.stop.send(true).unwrap();
    assert_eq!(read_all(&mut idle).await, "");
    assert!(!server.served.is_finished());
    answer.send(Err(knot_engine::EditError::DiskFull)).unwrap();
    let text = read_all(&mut busy).await;
    assert!(text.starts_with("HTTP/1.1 507 Insufficient Storage\r\n"), "{text}");
    timeout(TIMEOUT, server.served).await.unwrap().unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

#[tokio::test]
async fn shutdown_has_a_deadline() {
    let mut server = start(Limits { shutdown_timeout: SHORT, ..Limits::default() }).await;
    let mut busy = server.connect().await;
    busy.write_all(format!("{SLOW}}}").as_bytes()).await.unwrap();
    let held = timeout(TIMEOUT, server.commands.recv()).await.unwrap();
    assert!(matches!(held, Some(Command::Edit(..))));
    server.stop.send(true).unwrap();
    timeout(TIMEOUT, server.served).await.unwrap().unwrap();
    let mut rest = Vec::new();
    // The close may surface as a reset.
    let _ = timeout(TIMEOUT, busy.read_to_end(&mut rest)).await.expect("the server closes");
    assert_eq!(rest, b"");
}

#[tokio::test]
async fn a_driver_that_has_stopped_is_503() {
    let server = start(Limits::default()).await;
    drop(server.commands);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let answer = read_all(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{answer}");
    assert!(answer.contains("shutting down"), "{answer}");
}

#[tokio::test]
async fn errors_of_the_engine_have_their_statuses() {
    use knot_engine::EditError;
    let mut server = start(Limits::default()).await;
    for (error, status) in [
        (EditError::DiskFull, "507"),
        (EditError::StorageFailed, "503"),
        (EditError::Busy, "503"),
        (EditError::Left, "503"),
        (EditError::Unreadable, "503"),
        (EditError::NotHeldHere, "421"),
        (EditError::Gone, "410"),
    ] {
        let mut stream = server.connect().await;
        let request =
            "DELETE /api/documents/a/b HTTP/1.1\r\nhost: x\r\nauthorization: bearer token\r\nconnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        let Some(Command::Edit(_, answer)) = timeout(TIMEOUT, server.commands.recv()).await.unwrap() else {
            panic!("an edit is asked for");
        };
        answer.send(Err(error.clone())).unwrap();
        let text = read_all(&mut stream).await;
        assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{error:?}: {text}");
        assert!(text.contains("\"error\":") && text.contains("\"hint\":"), "{text}");
        assert_eq!(text.contains("retry-after:"), status == "503" || status == "507", "{text}");
    }
}

//! `just soak-servers`: three real servers under constant load must cost at the end what they cost at the baseline.
//!
//! The run is divided into equal windows, three of them up to the baseline. Each begins with a kill of the third server,
//! so all windows are comparable. The other two servers run throughout, so that a leak shows.
//!
//! Latencies follow the speed of the machine, which can drift by half within a run. So a new cluster runs beside the old
//! one at the end, until it has the age of the baseline, and their latencies are compared in the same window.
//!
//! `just soak-large` runs the same windows on many documents, where a restarted server must repair most ranges. Their
//! histories grow, so it checks only that every server trims and purges in every window.

#![expect(clippy::unwrap_used, reason = "in a test a panic is the report")]

use std::io::{BufReader, Write};
use std::mem;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use clap::Parser;
use knot_measure::{Counters, millis};
use knot_server::config::parse_duration;
use serde_json::json;
use support::accounts::PASSWORD;
use support::client::read_reply;
use support::{Client, Reply, Server, Setup, cluster};

const HOT: &str = "/api/documents/status/hot";
const IMPORT_BATCH: usize = 5_000;
const WINDOWS_TO_BASELINE: u32 = 3;
/// How long the killed server stays down.
const OUTAGE: Duration = Duration::from_secs(2);
/// How long a request is retried, and how long servers may take to agree.
const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A worker that is further behind its schedule skips operations.
const BACKLOG_MAX: Duration = Duration::from_millis(200);

/// Loads three servers, kills one regularly, and fails if memory, disk or latencies grow after the baseline.
#[derive(Parser)]
struct Options {
    /// How long to run; rounded down to a multiple of a third of the baseline
    #[arg(long, default_value = "30m", value_parser = parse_duration)]
    duration: Duration,
    /// When to take the figures that the end is compared with
    #[arg(long, default_value = "5m", value_parser = parse_duration)]
    baseline: Duration,
    /// The servers' retention; it must be much shorter than the baseline
    #[arg(long, default_value = "10s")]
    history: String,
    /// The absolute path of another `knot` to run
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Writes a second to the one document
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    writes: u32,
    /// How many of the servers take those writes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
    writers: u8,
    /// Keys a second that are created and deleted
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Import this many documents, edit them at random, and check only that trimming goes on
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    documents: Option<u64>,
    /// With --documents: edits a second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    edits: u32,
    /// Passed by `cargo bench`
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let window = options.baseline / WINDOWS_TO_BASELINE;
    if window < 2 * OUTAGE || options.duration < options.baseline + window {
        eprintln!("--baseline must be at least 12s, and --duration at least a third longer");
        return ExitCode::from(2);
    }
    let is_passed = match options.documents {
        Some(documents) => keeps_trimming(&options, window, documents),
        None => stays_steady(&options, window),
    };
    println!("{}", if is_passed { "passed" } else { "FAILED" });
    ExitCode::from(u8::from(!is_passed))
}

fn keeps_trimming(options: &Options, window: Duration, documents: u64) -> bool {
    let servers = start(options);
    for first in (0..documents).step_by(IMPORT_BATCH) {
        let lines: String =
            (first..documents).take(IMPORT_BATCH).map(|key| format!("{{\"id\":\"{key}\"}}\n")).collect();
        let headers = [("content-type", "application/x-ndjson")];
        servers[0].client().request("POST", "/api/documents/many?key=id", &headers, Some(lines.as_bytes())).expect(200);
    }
    cluster::wait_until_equal(&servers, TIMEOUT);
    // Knuth's multiplicative hash spreads the edits over all documents.
    let edit = move |connection: &mut Connection, number: u64| {
        let path = format!("/api/documents/many/{}", number.wrapping_mul(2_654_435_761) % documents);
        connection.ask("PUT", &path, &json!({"version": number}).to_string());
    };
    // The server that is killed takes none of these, so that the rate stays constant.
    let loads = vec![
        Load::start(&servers[..2], "edit", options.edits, 12, edit),
        Load::start(&servers[..2], "write", 20, 1, write),
        Load::start(&servers[..2], "create+delete", 10, 1, create_and_delete),
    ];
    let (mut run, mut before, mut stalls) = (Run { servers, loads }, [[0; 2]; 3], 0);
    for number in (1..).take_while(|number| window * *number <= options.duration) {
        let rate = measure(&mut run, window).requests.into_iter().find(|figure| figure.name.starts_with("edit/s"));
        // A restart resets the counts.
        before[2] = [0; 2];
        let mut line = format!("{} s: {:.0} edits/s", (window * number).as_secs(), rate.unwrap().value);
        for (server, before) in run.servers.iter().zip(&mut before) {
            let history = server.client().get("/api/cluster/status").json()["history"].take();
            let now = ["trimmed_changes", "purged_documents"].map(|count| history[count].as_u64().unwrap());
            let [trimmed, purged] = [0, 1].map(|at| now[at] - before[at]);
            line += &format!("; {} trimmed {trimmed}, purged {purged}", server.setup.name);
            stalls += u32::from(number > 1 && (trimmed == 0 || purged == 0));
            *before = now;
        }
        println!("{line}");
    }
    run.finish();
    stalls == 0
}

fn stays_steady(options: &Options, window: Duration) -> bool {
    let mut run = Run::start(options);
    let (mut baseline, mut last) = (Figures::default(), Figures::default());
    for number in (1..).take_while(|number| window * *number <= options.duration) {
        last = measure(&mut run, window);
        let figures = last.resources.iter().chain(&last.requests);
        let figures: Vec<String> = figures.map(|figure| format!("{} {:.1}", figure.name, figure.value)).collect();
        println!("{} s: {}", (window * number).as_secs(), figures.join("; "));
        if number == WINDOWS_TO_BASELINE {
            baseline.clone_from(&last);
        }
    }
    let mut is_steady = compare(("baseline", &baseline.resources), ("end", &last.resources));

    let mut control = Run::start(options);
    let (mut new, mut old) = (Figures::default(), Figures::default());
    for _ in 0..WINDOWS_TO_BASELINE {
        std::thread::scope(|scope| {
            scope.spawn(|| new = measure(&mut control, window));
            old = measure(&mut run, window);
        });
    }
    is_steady &= compare(("new", &new.requests), ("old", &old.requests));
    control.finish();
    run.finish();
    is_steady
}

/// A cluster under load.
struct Run {
    servers: Vec<Server>,
    loads: Vec<Load>,
}

impl Run {
    fn start(options: &Options) -> Self {
        let servers = start(options);
        let loads = vec![
            Load::start(&servers[..options.writers.into()], "write", options.writes, 4, write),
            Load::start(&servers, "create+delete", options.keys, 12, create_and_delete),
            Load::start(&servers, "read", 30, 1, |connection, _| drop(connection.ask("GET", HOT, ""))),
            Load::start(&servers, "list", 6, 1, |connection, _| {
                drop(connection.ask("GET", "/api/documents/queue?limit=5", ""))
            }),
            Load::start(&servers, "login+logout", 3, 1, log_in_and_out),
        ];
        Self { servers, loads }
    }

    fn finish(self) {
        self.loads.iter().for_each(|load| load.progress.is_stopped.store(true, Ordering::Relaxed));
        self.loads.into_iter().flat_map(|load| load.workers).for_each(|worker| worker.join().unwrap());
        check_data(&self.servers);
    }
}

fn start(options: &Options) -> Vec<Server> {
    let mut setups = Setup::cluster(&["au"; 3]);
    for setup in &mut setups {
        setup.binary.clone_from(&options.binary);
        setup.variables.push(("KNOT_HISTORY", options.history.clone()));
        setup.variables.push(("KNOT_ACCOUNTS_ARGON2_MEMORY_KIB", "64".to_owned()));
    }
    let servers = cluster::start(setups);
    let ann = json!({"username": "ann", "password": PASSWORD}).to_string();
    servers[0].client().request("POST", "/api/users", &[], Some(ann.as_bytes())).expect(201);
    servers[0].client().put(HOT, &json!({})).expect(201);
    cluster::wait_until_equal(&servers, TIMEOUT);
    servers
}

fn check_data(servers: &[Server]) {
    cluster::wait_until_equal(servers, TIMEOUT);
    for server in servers {
        let (client, name) = (server.client(), &server.setup.name);
        let history = &client.get("/api/cluster/status").json()["history"];
        println!("{name}: {history}");
        assert_eq!(cluster::documents(&client, "queue").len(), 0, "{name} has keys that were deleted");
        assert_eq!(client.get(HOT).json(), servers[0].client().get(HOT).json());
        for list in ["unplaced", "damaged"] {
            assert_eq!(history[list].as_u64().unwrap_or(0), 0, "{list} on {name}");
        }
    }
}

fn write(connection: &mut Connection, number: u64) {
    connection.ask("PUT", HOT, &format!(r#"{{"status":{number},"text":"{:x<280}"}}"#, ""));
}

fn create_and_delete(connection: &mut Connection, number: u64) {
    let path = format!("/api/documents/queue/{number}");
    connection.ask("PUT", &path, r#"{"task":"resize","state":"queued"}"#);
    connection.ask("DELETE", &path, "");
}

fn log_in_and_out(connection: &mut Connection, _: u64) {
    let session =
        connection.ask("POST", "/api/auth", &json!({"email": "ann", "password": PASSWORD}).to_string()).json();
    connection.client = connection.client.with_token(session["token"].as_str());
    connection.ask("POST", "/api/auth/logout", "");
    connection.client = connection.client.with_token(None);
}

/// A connection that is kept between requests.
struct Connection {
    client: Client,
    stream: Option<BufReader<TcpStream>>,
    /// Whether the present operation met a server that was down. Its time is then no latency.
    was_interrupted: bool,
}

impl Connection {
    /// Retries until the request succeeds.
    fn ask(&mut self, method: &str, path: &str, body: &str) -> Reply {
        let request = format!("{}content-length: {}\r\n\r\n{body}", self.client.head(method, path, &[]), body.len());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // An attempt without an answer may have deleted the key or ended the session.
            let may_be_done = self.was_interrupted && (method == "DELETE" || path.ends_with("/logout"));
            match self.exchange(method, &request) {
                Ok(reply) if reply.status < 300 || may_be_done && matches!(reply.status, 401 | 404 | 410) => {
                    return reply;
                }
                Ok(reply) => assert_eq!(reply.status, 503, "{method} {path}: {}", reply.text()),
                Err(_) => self.was_interrupted = true,
            }
            assert!(Instant::now() < deadline, "{method} {path}: no success within {TIMEOUT:?}");
            sleep(RETRY_INTERVAL);
        }
    }

    fn exchange(&mut self, method: &str, request: &str) -> std::io::Result<Reply> {
        let mut stream = self.stream.take().map_or_else(|| self.client.connect().map(BufReader::new), Ok)?;
        stream.get_mut().write_all(request.as_bytes())?;
        let reply = read_reply(&mut stream, method)?;
        self.stream = Some(stream);
        Ok(reply)
    }
}

/// One operation at a fixed rate, spread over all servers.
struct Load {
    name: &'static str,
    per_second: u32,
    progress: Arc<Progress>,
    workers: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Progress {
    operations: AtomicU64,
    latencies_ms: Mutex<Vec<f64>>,
    is_stopped: AtomicBool,
}

impl Load {
    fn start(
        servers: &[Server],
        name: &'static str,
        per_second: u32,
        connections_each: usize,
        operation: impl Fn(&mut Connection, u64) + Copy + Send + 'static,
    ) -> Self {
        let progress = Arc::<Progress>::default();
        let count = u32::try_from(servers.len() * connections_each).unwrap();
        let step = Duration::from_secs(1) / per_second;
        let worker = |(index, server): (u32, &Server)| {
            let mut connection = Connection { client: server.client(), stream: None, was_interrupted: false };
            let (progress, mut due) = (progress.clone(), Instant::now() + step * index);
            std::thread::spawn(move || {
                while !progress.is_stopped.load(Ordering::Relaxed) {
                    sleep(due.saturating_duration_since(Instant::now()));
                    let began = Instant::now();
                    operation(&mut connection, progress.operations.fetch_add(1, Ordering::Relaxed));
                    if !mem::take(&mut connection.was_interrupted) {
                        progress.latencies_ms.lock().unwrap().push(millis(began.elapsed()));
                    }
                    due = (due + step * count).max(Instant::now() - BACKLOG_MAX);
                }
            })
        };
        let workers = (0..count).zip(servers.iter().cycle()).map(worker).collect();
        Self { name, per_second, progress, workers }
    }
}

#[derive(Clone, Default)]
struct Figures {
    resources: Vec<Figure>,
    requests: Vec<Figure>,
}

/// A measured value, and the range in which a later one counts as the same.
#[derive(Clone)]
struct Figure {
    name: String,
    value: f64,
    allowed: std::ops::RangeInclusive<f64>,
}

impl Figure {
    fn cost(name: String, value: f64, factor: f64, slack: f64) -> Self {
        Self { name, value, allowed: 0.0..=value * factor + slack }
    }
}

/// Runs one window. Memory and disk are medians of one sample a second.
fn measure(Run { servers, loads }: &mut Run, window: Duration) -> Figures {
    let began = Instant::now();
    let cpu_before = cpu_ms(servers);
    servers[2].kill();
    sleep(OUTAGE);
    servers[2].restart();
    let mut samples = vec![(Vec::new(), Vec::new()); servers.len()];
    while began.elapsed() < window {
        sleep(window.saturating_sub(began.elapsed()).min(Duration::from_secs(1)));
        for (server, (memory, disk)) in servers.iter().zip(&mut samples) {
            memory.push(memory_mb(server));
            disk.push(disk_mb(server));
        }
    }
    let mut figures = Figures::default();
    // The clients' work per request is constant, so this ratio shows growth even where the machine's speed varies.
    let (serving, loading) = cpu_ms(servers);
    let cpu_ratio = (serving - cpu_before.0) / (loading - cpu_before.1);
    figures.resources.push(Figure::cost("n0+n1 CPU / client CPU".to_owned(), cpu_ratio, 1.15, 0.0));
    for (server, (memory, disk)) in servers.iter().zip(&mut samples) {
        let name = &server.setup.name;
        figures.resources.push(Figure::cost(format!("{name} memory MB"), percentile(memory, 50), 1.15, 5.0));
        figures.resources.push(Figure::cost(format!("{name} disk MB"), percentile(disk, 50), 1.15, 5.0));
    }
    // History compresses too well for the disk to show a stall.
    let status = servers[2].client().get("/api/cluster/status").json();
    let value = status["history"]["trimmed_changes"].as_f64().unwrap();
    figures.requests.push(Figure { name: "n2 trimmed changes".into(), value, allowed: value * 0.5..=f64::INFINITY });
    for Load { name, per_second, progress, workers } in loads {
        assert!(!workers.iter().any(JoinHandle::is_finished), "a request of `{name}` failed");
        let mut latencies = mem::take(&mut *progress.latencies_ms.lock().unwrap());
        let value = latencies.len() as f64 / began.elapsed().as_secs_f64();
        figures.requests.push(Figure {
            name: format!("{name}/s (of {per_second})"),
            value,
            allowed: value * 0.85..=f64::INFINITY,
        });
        figures.requests.push(Figure::cost(format!("{name} p50 ms"), percentile(&mut latencies, 50), 1.5, 1.0));
        figures.requests.push(Figure::cost(format!("{name} p99 ms"), percentile(&mut latencies, 99), 2.0, 20.0));
    }
    figures
}

/// Prints both sets, and returns whether the second is within bounds.
fn compare((first, baseline): (&str, &[Figure]), (second, last): (&str, &[Figure])) -> bool {
    println!("\n{:<28}{first:>10}{second:>10}  allowed", "");
    let mut is_steady = true;
    for (Figure { name, value, allowed }, end) in baseline.iter().zip(last) {
        let is_allowed = allowed.contains(&end.value);
        let verdict = if is_allowed { "" } else { "  WORSE" };
        println!("{name:<28}{value:>10.1}{:>10.1}  {:.1} to {:.1}{verdict}", end.value, allowed.start(), allowed.end());
        is_steady &= is_allowed;
    }
    is_steady
}

/// Without values this is NaN, which no range allows.
fn percentile(values: &mut [f64], percent: usize) -> f64 {
    knot_measure::percentile(values, percent).unwrap_or(f64::NAN)
}

/// CPU time of the two undisturbed servers, and of this process.
fn cpu_ms(servers: &[Server]) -> (f64, f64) {
    let of = |counters: Counters| counters.cpu_ms().unwrap() as f64;
    (servers[..2].iter().map(|server| of(Counters::from_pid(server.pid()))).sum(), of(Counters::OWN))
}

fn memory_mb(server: &Server) -> f64 {
    Counters::from_pid(server.pid()).resident_bytes().expect("the server runs") as f64 / 1e6
}

/// Allocated blocks, because a file may be sparse.
fn disk_mb(server: &Server) -> f64 {
    knot_bench::allocated_bytes(&server.data_dir()).unwrap() as f64 / 1e6
}

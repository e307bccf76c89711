//! Measures startup, logins and requests with 10,000 users, 100,000 tokens and 1,000 templates.
//!
//! `cargo bench -p knot-server --bench accounts [-- --json]`. Asserts nothing, since timings depend on load.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a table on stdout and progress on stderr are the product"
)]

mod fill;
mod floor;
mod report;

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use knot_bench::http::Connection;
use knot_measure::{Counters, has_flag, is_cargo_bench, millis, percentile};
use serde_json::{Value, json};
use support::{Server, Setup};

use self::fill::{Filled, PASSWORD};
use self::report::{Against, Report};

/// Below the limit of 120 per host and minute.
const LOGINS: usize = 100;
const LISTS: usize = 200;
const REQUESTS: usize = 5_000;
const START_BOUND: Duration = Duration::from_secs(2);
const RESIDENT_BYTES_BOUND: f64 = 200e6;

fn main() -> ExitCode {
    if !is_cargo_bench() {
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let mut report = Report::new();
    let mut server = Server::prepare(Setup::new("n1", "au"));
    Report::progress("writing 10,000 users, 100,000 tokens, 1,000 templates");
    let filled = fill::fill(&server.config(), &server.data_dir());
    let measured = runtime.block_on(measure(&mut report, &mut server, &filled));
    if has_flag("--json") {
        println!("{}", report.json());
    } else {
        print!("{}", report.table());
    }
    if let Err(error) = measured {
        eprintln!("benchmark aborted: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn measure(report: &mut Report, server: &mut Server, filled: &Filled) -> io::Result<()> {
    Report::progress("a start");
    let began = Instant::now();
    server.restart();
    let served = began.elapsed();
    let mut by_token = Connection::open(server.address(), Some(&filled.token)).await?;
    get(&mut by_token, "/api/users/whoami").await?;
    let bound = [("2 s", millis(START_BOUND))];
    report.time("start", "until it serves", served, &[]);
    report.time("start", "until accounts are loaded", began.elapsed(), &bound);
    get(&mut by_token, "/api/tokens").await?;
    report.time("start", "until tokens are listed", began.elapsed(), &[]);
    resident(report, server, "after the start");

    Report::progress("logins");
    let verification = floor::verification();
    let mut anonymous = Connection::open(server.address(), None).await?;
    let body = json!({"email": "ann@example.org", "password": PASSWORD}).to_string();
    let mut session = String::new();
    let mut samples = Vec::new();
    for _ in 0..LOGINS {
        let began = Instant::now();
        let answer = anonymous.ask("POST", "/api/auth", &body).await?.expect_status(200)?;
        samples.push(began.elapsed());
        let answer: Value = serde_json::from_slice(answer)?;
        let Some(token) = answer["token"].as_str() else {
            return Err(io::Error::other(format!("no token in {answer}")));
        };
        token.clone_into(&mut session);
    }
    add(report, "login", "POST /api/auth", samples, &[("argon2id alone", verification)]);

    Report::progress("lists");
    let mut by_session = Connection::open(server.address(), Some(&session)).await?;
    for (path, name) in [
        ("/api/users", "GET /api/users, all"),
        ("/api/templates", "GET /api/templates, all"),
        ("/api/tokens", "GET /api/tokens, 10"),
    ] {
        let answer = get(&mut by_session, path).await?;
        let serialising = floor::serialising(answer)?;
        let name = format!("{name}, {} kB", answer.len().div_ceil(1_000));
        let samples = time(&mut by_session, path, LISTS).await?;
        add(report, "lists", &name, samples, &[("serde_json alone", serialising)]);
    }

    Report::progress("small requests");
    // Reconnect, since idle connections time out.
    let mut anonymous = Connection::open(server.address(), None).await?;
    let mut by_token = Connection::open(server.address(), Some(&filled.token)).await?;
    let mut by_session = Connection::open(server.address(), Some(&session)).await?;
    let mut open = time(&mut anonymous, "/health", REQUESTS).await?;
    let health = percentile(&mut open, 50).unwrap_or_default();
    add(report, "requests", "GET /health", open, &[]);
    let against = [("/health", health)];
    let samples = time(&mut by_token, "/api/permissions", REQUESTS).await?;
    add(report, "requests", "GET /api/permissions by token", samples, &against);
    let samples = time(&mut by_session, "/api/permissions", REQUESTS).await?;
    add(report, "requests", "GET /api/permissions by session", samples, &against);
    resident(report, server, "after all this");
    Ok(())
}

async fn get<'a>(connection: &'a mut Connection, path: &str) -> io::Result<&'a [u8]> {
    connection.ask("GET", path, "").await?.expect_status(200)
}

async fn time(connection: &mut Connection, path: &str, times: usize) -> io::Result<Vec<Duration>> {
    let mut samples = Vec::with_capacity(times);
    for _ in 0..times {
        let began = Instant::now();
        get(connection, path).await?;
        samples.push(began.elapsed());
    }
    Ok(samples)
}

fn add(
    report: &mut Report,
    part: &'static str,
    name: &str,
    mut samples: Vec<Duration>,
    against: &[(&'static str, Duration)],
) {
    let against: Vec<Against> = against.iter().map(|(name, floor)| (*name, millis(*floor))).collect();
    report.time(part, format!("{name}, p50"), percentile(&mut samples, 50).unwrap_or_default(), &against);
    report.time(part, format!("{name}, p99"), percentile(&mut samples, 99).unwrap_or_default(), &[]);
}

fn resident(report: &mut Report, server: &Server, when: &str) {
    let bytes = Counters::from_pid(server.pid()).resident_bytes().map_or(f64::NAN, |bytes| bytes as f64);
    let name = format!("resident {when}");
    report.add("memory", name, bytes / 1e6, "MB", &[("200 MB", RESIDENT_BYTES_BOUND / 1e6)]);
}

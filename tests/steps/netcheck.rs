//! What the tests in `netcheck` share across tiers.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use knot_netcheck::{Cause, Report, Verdict};
use support::{Cluster, Server, Setup, wait_for};

pub const OTHER_KEY: &str = "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl";
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);
const CONNECTIONS_MAX: usize = 1_000;
/// Covers the TCP timeout, on a busy machine.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

pub fn knot(server: &Server, arguments: &[&str]) -> Command {
    let mut command = Command::new(support::knot());
    command.args(arguments).arg("--config").arg(server.config()).envs(server.setup.variables.clone());
    command
}

pub fn netcheck(server: &Server, arguments: &[&str]) -> Report {
    let output = knot(server, &["netcheck", "--json"]).args(arguments).output().unwrap();
    let report: Report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    println!("{}$ knot netcheck {}\n{report}\n", server.setup.name, arguments.join(" "));
    assert_eq!(output.status.code(), Some(report.verdict.exit_code().into()));
    report
}

/// Waits for exactly these causes and blamed servers. An overloaded machine adds true findings, such as `slow`.
#[track_caller]
pub fn expect(server: &Server, arguments: &[&str], verdict: Verdict, causes: &[(Cause, &str)]) -> Report {
    wait_for(&format!("{verdict} with {causes:?}"), SETTLE_TIMEOUT, || {
        let report = netcheck(server, arguments);
        assert!(verdict == Verdict::Well || report.verdict != Verdict::Well, "a false well:\n{report}");
        let found = report.problems.iter().map(|problem| (problem.cause, problem.servers.join(" ")));
        let is_expected = found.eq(causes.iter().map(|(cause, at)| (*cause, (*at).to_owned())));
        (is_expected && report.verdict == verdict).then_some(report)
    })
}

pub fn settings(setup: &mut Setup) -> &mut Cluster {
    setup.cluster.as_mut().unwrap()
}

/// A running `n0` without peers, and an unstarted `n1` that lists it.
pub fn running_and_new() -> (Server, Server) {
    let [mut running, new] = Setup::cluster(&["au", "gb"]).try_into().unwrap();
    settings(&mut running).peers.clear();
    (Server::start(running), Server::prepare(new))
}

/// Like a TCP load balancer, it accepts before it dials. A dead backend thus looks like a server that rejects the key.
pub fn forward(listener: TcpListener, backends: Vec<String>) {
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        std::thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Both);
        })
    };
    std::thread::spawn(move || {
        for (client, backend) in listener.incoming().take(CONNECTIONS_MAX).flatten().zip(backends.iter().cycle()) {
            if let Ok(server) = TcpStream::connect(backend) {
                copy(client.try_clone().unwrap(), server.try_clone().unwrap());
                copy(server, client);
            }
        }
    });
}

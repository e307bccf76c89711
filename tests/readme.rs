//! Runs the `sh` blocks of the README and the HTTP API manual against real servers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use knot_engine::seal::ClusterKey;
use support::{Server, Setup};

const README: &str = include_str!("../README.md");
const HTTP_API: &str = include_str!("../docs/http-api.md");
const QUERIES: &str = include_str!("../docs/queries.md");
const EXPIRY: &str = include_str!("../docs/expiry.md");
const DEMO_TIMEOUT: Duration = Duration::from_secs(90);
const TOUR_TIMEOUT: Duration = Duration::from_secs(120);
const DOCUMENTED_URLS: [&str; 3] = ["http://127.0.0.1:3000", "http://127.0.0.1:3001", "http://127.0.0.1:3002"];

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let pid = self.0.id().to_string();
        let _ = Command::new("kill").args(["-TERM", &pid]).status();
        let deadline = Instant::now() + Duration::from_secs(10);
        while Instant::now() < deadline && matches!(self.0.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn sh_blocks(text: &'static str) -> String {
    let mut script = String::new();
    let mut label = None;
    for line in text.lines() {
        match (line.strip_prefix("```"), label) {
            (Some(opening), None) => label = Some(opening),
            (Some(_), Some(_)) => label = None,
            (None, Some("sh")) => {
                script.push_str(line);
                script.push('\n');
            }
            (None, _) => {}
        }
    }
    script
}

/// Starts the demo and returns its URLs.
fn demo(folder: &Path) -> (ChildGuard, Vec<String>) {
    let mut demo = Command::new(support::knot())
        .args(["demo", "--dir", "knot-demo"])
        .current_dir(folder)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(demo.stdout.take().unwrap()).lines();
    let running = ChildGuard(demo);
    let (sender, receiver) = mpsc::channel();
    // Drain stdout so that the demo never blocks.
    std::thread::spawn(move || lines.map_while(Result::ok).for_each(|line| drop(sender.send(line))));
    let deadline = Instant::now() + DEMO_TIMEOUT;
    let mut urls = Vec::new();
    loop {
        let line =
            receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).expect("the demo comes up");
        if let Some(at) = line.find("http://")
            && line.contains("zone ")
        {
            urls.push(line[at..].split_whitespace().next().unwrap().to_owned());
        }
        if line.contains("Ctrl-C") {
            return (running, urls);
        }
    }
}

#[test]
fn readme_tour_runs() {
    let _ports = crate::demo::lock_ports();
    let folder = tempfile::tempdir().unwrap();
    let (_demo, urls) = demo(folder.path());
    assert_eq!(urls.len(), DOCUMENTED_URLS.len(), "{urls:?}");
    let mut script = sh_blocks(README);
    for documented in DOCUMENTED_URLS {
        assert!(script.contains(documented), "the README names {documented}");
    }
    // Two passes, because actual and documented ports may overlap.
    for (at, documented) in DOCUMENTED_URLS.iter().enumerate() {
        script = script.replace(documented, &format!("<{at}>"));
    }
    for (at, url) in urls.iter().enumerate() {
        script = script.replace(&format!("<{at}>"), url);
    }
    let path = format!("{}:{}", support::knot().parent().unwrap().display(), std::env::var("PATH").unwrap());
    // Stop the background server even on failure.
    let script = format!("set -euo pipefail\ntrap 'kill ${{!:-}} || true; wait' EXIT\n{script}");
    let tour = Command::new("timeout")
        .arg(TOUR_TIMEOUT.as_secs().to_string())
        .args(["bash", "-xc", &script])
        .current_dir(folder.path())
        .env("PATH", path)
        .env("XDG_CONFIG_HOME", folder.path().join("config"))
        .output()
        .unwrap();
    let (output, trace) = (String::from_utf8_lossy(&tour.stdout), String::from_utf8_lossy(&tour.stderr));
    let log = fs::read_to_string(folder.path().join("knot3.log")).unwrap_or_default();
    assert!(tour.status.success(), "{:?}\n{trace}\n{output}\nknot3.log:\n{log}", tour.status);
    for shown in ["Perth", "Anna", "Annie", "Ann Lee"] {
        assert!(output.contains(shown), "the tour does not show {shown}:\n{output}");
    }
}

#[test]
fn documented_cluster_keys_are_rejected() {
    for page in [include_str!("../docs/deploy.md"), include_str!("../docs/network.md")] {
        let key = page.lines().find_map(|line| line.strip_prefix("key = ")).unwrap();
        assert!(ClusterKey::new(key.trim_matches('"')).is_err(), "{key}");
    }
}

/// Runs `script` against `server`, and returns its output.
fn run_examples(server: &Server, script: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(server.data_dir(), folder.path().join("knot-data")).unwrap();
    // The feed never ends by itself.
    let script = script.replace(DOCUMENTED_URLS[0], &server.setup.url()).replace("k -N ", "k --max-time 2 -N ");
    let examples = Command::new("timeout")
        .arg(TOUR_TIMEOUT.as_secs().to_string())
        .args(["bash", "-c", &format!("set -u\nshopt -s expand_aliases\n{script}")])
        .current_dir(folder.path())
        .output()
        .unwrap();
    let (output, trace) = (String::from_utf8_lossy(&examples.stdout), String::from_utf8_lossy(&examples.stderr));
    assert!(examples.status.success(), "{trace}\n{output}");
    output.into_owned()
}

#[test]
fn query_examples_run() {
    let server = Server::start(Setup::new("n1", "au"));
    let setup = HTTP_API.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    // The feeds end with curl's timeout.
    let output = run_examples(&server, &format!("{setup}{}true", sh_blocks(QUERIES)));
    let error = QUERIES.lines().find_map(|line| line.strip_prefix("  \"error\": ")).unwrap();
    for shown in [r#""value":{"due":"2027-01-04","title":"Buy milk"}}],"next":null,"count":2}"#, error, "snapshot-end"]
    {
        assert!(output.contains(shown), "the examples do not show {shown}:\n{output}");
    }
    assert_eq!(["Pay rent", "Call Ann", "\"error\""].map(|text| output.matches(text).count()), [4, 2, 1], "{output}");
}

#[test]
fn expiry_examples_run() {
    let server = Server::start(Setup::new("n1", "au"));
    let setup = HTTP_API.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let output = run_examples(&server, &format!("{setup}{}", sh_blocks(EXPIRY)));
    assert!(output.contains("knot-expires-in: ") && output.contains(r#""ttl":"1h""#), "{output}");
}

#[test]
fn http_api_examples_run() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let output = run_examples(&server, &sh_blocks(HTTP_API));
    for shown in [
        "HTTP/1.1 201",
        "\"seq\":8",
        "\"kind\":\"delete\"",
        "{\"on\":true}",
        "{\"visits\":1}",
        "snapshot-end",
        "\"status\":\"leaving\"",
    ] {
        assert!(output.contains(shown), "the examples do not show {shown}:\n{output}");
    }
    // Expected errors: one failed precondition, three requests for the unknown n3.
    let refused: Vec<&str> = output.lines().filter(|line| line.contains("\"error\":")).collect();
    let count = |words: &str| output.matches(words).count();
    let counts = (count("\"error\":"), count("no such member"), count("no such server is evicted"));
    assert_eq!(counts, (4, 2, 1), "{refused:#?}");
    assert!(server.wait_for_exit().success(), "the last example retires it");
}

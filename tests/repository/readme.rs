//! Runs the `sh` blocks of the README against real servers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use knot_engine::seal::ClusterKey;
use steps::readme::{DOCUMENTED_URLS, TOUR_TIMEOUT, sh_blocks};

const README: &str = include_str!("../../README.md");
const DEMO_TIMEOUT: Duration = Duration::from_secs(90);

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
    let _ports = crate::cli::demo::lock_ports();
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
    for page in [include_str!("../../docs/operate/deploy.md"), include_str!("../../docs/operate/network.md")] {
        let key = page.lines().find_map(|line| line.strip_prefix("key = ")).unwrap();
        assert!(ClusterKey::new(key.trim_matches('"')).is_err(), "{key}");
    }
}

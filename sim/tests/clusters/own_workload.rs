//! A program's own workload in the swarm. docs/simulate/swarm.md shows the first part.

use std::cell::Cell;
use std::time::Duration;

use knot_sim::l2::swarm::{Campaign, HttpWorkload, RunningCluster};
use serde_json::json;

const PAGE: &str = "/api/documents/pages/home";

/// Counts visits, and retries each on random machines until one has it.
#[derive(Default)]
struct Visits {
    forgets_key: bool,
    counted: Cell<u64>,
}

impl HttpWorkload for Visits {
    const NAME: &str = "visits";
    const COLLECTIONS: &[&str] = &["pages"];

    async fn run(&self, cluster: &RunningCluster) -> Result<(), String> {
        let (path, body) = (format!("{PAGE}?w=1&timeout=300"), json!({ "pointer": "/visits", "by": 1 }));
        let servers: Vec<usize> = (0..cluster.machines()).filter(|machine| !cluster.is_leaf(*machine)).collect();
        while !cluster.is_quiet() {
            let key = format!("visit-{}", self.counted.get());
            let headers = [("content-type", "application/vnd.knot.increment+json"), ("idempotency-key", &key)];
            let headers = if self.forgets_key { &headers[..1] } else { &headers };
            loop {
                cluster.sleep(Duration::from_millis(300)).await;
                let server = servers[cluster.random(servers.len())];
                let response = cluster.send(server, ("PATCH", &path), headers, &body).await;
                if response.is_ok_and(|response| matches!(response.status, 200 | 201)) {
                    break;
                }
            }
            self.counted.set(self.counted.get() + 1);
        }
        Ok(())
    }

    async fn check(&self, cluster: &RunningCluster) -> Result<(), String> {
        let (page, counted) = (cluster.get(0, PAGE).await?, self.counted.get());
        if page["visits"] == counted { Ok(()) } else { Err(format!("{counted} visits read as {page}")) }
    }
}

#[test]
fn visits_count_once() {
    Campaign::new().with(Visits::default).run(0..4).unwrap();
}

#[test]
fn a_retry_without_a_key_is_found_and_replays() {
    let campaign = Campaign::new().with(|| Visits { forgets_key: true, ..Visits::default() });
    let failure = campaign.run(0..20).unwrap_err();
    assert!(failure.to_string().contains("[own workload] visits: "), "{failure}");
    assert!(failure.log.iter().any(|line| line.contains("fault begins")), "{:?}", failure.log);
    assert_eq!(campaign.run_file(&failure.scenario).unwrap().unwrap_err().violations, failure.violations);
    assert!(campaign.run_file("format = 1").is_err());
}

#[test]
fn the_manual_shows_this_workload() {
    let (_, example) = include_str!("../../../docs/simulate/swarm.md").split_once("```rust\n").unwrap();
    assert!(include_str!("own_workload.rs").contains(example.split_once("```").unwrap().0));
}

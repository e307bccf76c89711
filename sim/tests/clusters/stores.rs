//! Embedded stores under the faults of a user's scenario.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use knot_embed::{Completeness, Error};
use knot_sim::application::{SimulatedCluster, simulate};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const STORMY: &str = r#"
nodes = [{ name = "gb", zone = "eu", count = 2 }, { name = "virginia", zone = "us" }]
network = { far_us = 100000, loss_per_mille = 20 }
faults = [
    { at_ms = 3000, for_ms = 4000, kind = "partition", left = [0, 1], right = [2] },
    { at_ms = 4000, for_ms = 700, kind = "crash", node = 0, power = true, every_ms = 2000, times = 2 },
    { at_ms = 5000, for_ms = 1000, kind = "pause", node = 1 },
    { at_ms = 6000, for_ms = 1000, kind = "disk_full", node = 2 },
]
"#;

/// Counts on one server until the faults are over. Returns how many increments have happened, and how many may have.
async fn count(cluster: SimulatedCluster, server: String) -> (i64, i64) {
    let mut counts = (0, 0);
    let mut store = cluster.store(&server).await;
    for _ in 0..60 {
        match store.increment("pages/home", "/visits", 1).await {
            Ok(_) => counts.0 += 1,
            Err(Error::Unavailable(_)) => {}
            Err(_) => {
                counts.1 += 1;
                store = cluster.store(&server).await;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    counts
}

#[test]
fn increments_count_once_under_timed_faults_and_a_seed_repeats_its_run() {
    let run = || {
        let results = Rc::new(RefCell::new(Vec::new()));
        let seen = results.clone();
        simulate(STORMY).seeds(0..knot_measure::sampled(10).max(2)).run(async move |cluster| {
            let began = Instant::now();
            let writers = cluster.servers().into_iter().map(|server| count(cluster.clone(), server));
            let counts = tokio::task::JoinSet::from_iter(writers).join_all().await;
            let certain: i64 = counts.iter().map(|counts| counts.0).sum();
            let possible: i64 = counts.iter().map(|counts| counts.1).sum();
            assert!(possible >= 2 && certain + possible < 180, "the crashes and the full disk are felt: {counts:?}");

            cluster.heal().await;
            let page: Value = cluster.store("us").await.get("pages/home").await?.unwrap();
            assert!((certain..=certain + possible).contains(&page["visits"].as_i64().unwrap()), "{page} {counts:?}");
            seen.borrow_mut().push((page, began.elapsed()));
            Ok(())
        });
        results.take()
    };
    assert_eq!(run(), run());
}

#[test]
fn a_store_feels_the_latency_the_zones_and_the_ordered_faults() {
    let regions = "nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'us' }]\nnetwork.far_us = 200000";
    simulate(regions).seeds(0..1).run(async |cluster| {
        let [a, b] = [cluster.store("a").await, cluster.store("b").await];
        let mut watch = b.watch::<Value>("users");
        let began = Instant::now();
        a.with_replicas(1).put("users/ann", json!({})).await?;
        assert!(began.elapsed() >= Duration::from_millis(400));
        assert_eq!(watch.next().await?, ("ann".to_owned(), Some(json!({}))));
        a.in_zone().put("users/local", json!({})).await?;

        cluster.partition(&["a"], &["us"]);
        let written = a.with_replicas(1).put("users/bob", json!({})).await;
        assert!(matches!(written, Err(Error::NotReplicated { held_by: 0, .. })), "{written:?}");
        assert_eq!(b.completeness().await?, Completeness::Unknown);

        cluster.crash("b");
        assert!(matches!(b.put("users/cy", json!({})).await, Err(Error::Closed)));
        assert!(matches!(b.get::<Value>("users/ann").await, Err(Error::Closed)));
        assert!(matches!(watch.next().await, Err(Error::Closed)));
        cluster.heal().await;
        let b = cluster.store("b").await;
        assert_eq!(b.get("users/bob").await?, Some(json!({})));
        assert_eq!(b.in_zone().get::<Value>("users/local").await?, None);
        assert_eq!(b.get::<Value>("users/cy").await?, None);

        b.clone().close().await?;
        assert!(matches!(b.get::<Value>("users/ann").await, Err(Error::Closed)));
        Ok(())
    });
}

#[test]
fn an_error_or_a_wrong_name_fails_the_test() {
    let simulation = || simulate("nodes = [{ name = 'n', zone = 'gb', count = 2 }]");
    let report = simulation().try_run(async |cluster| Ok(cluster.store("n0").await.put("users", json!({})).await?));
    assert!(report.unwrap_err().contains("name a document as COLLECTION/KEY"));

    let report = simulation().try_run(async |cluster| {
        cluster.partition(&["n0"], &["us"]);
        Ok(())
    });
    assert!(report.unwrap_err().contains("no server or zone is called \"us\"; there are n0 in gb, n1 in gb"));
}

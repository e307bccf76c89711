//! The example of docs/simulate/testing-your-application.md.

use knot_embed::{Error, Store};
use knot_sim::application::{SimulatedCluster, simulate};
use serde_json::{Value, json};

async fn count_by_rewriting(store: &Store) -> Result<(), Error> {
    let page: Value = store.get("pages/home").await?.unwrap_or_default();
    let visits = page["visits"].as_i64().unwrap_or(0);
    store.patch("pages/home", json!({"visits": visits + 1})).await
}

async fn count_by_increment(store: &Store) -> Result<(), Error> {
    store.increment("pages/home", "/visits", 1).await?;
    Ok(())
}

const REGIONS: &str = r#"
nodes = [{ name = "london", zone = "gb" }, { name = "virginia", zone = "us" }]
network.links = [{ between = ["gb", "us"], one_way_us = 38000 }]
"#;

async fn visit_in_both_regions(
    cluster: SimulatedCluster,
    count: impl AsyncFn(&Store) -> Result<(), Error>,
) -> Result<(), Box<dyn std::error::Error>> {
    let london = cluster.store("london").await;
    let virginia = cluster.store("virginia").await;

    cluster.partition(&["gb"], &["us"]);
    count(&london).await?;
    count(&virginia).await?;
    cluster.heal().await;

    assert_eq!(london.get("pages/home").await?, Some(json!({"visits": 2})));
    Ok(())
}

#[test]
fn no_visit_is_lost() {
    simulate(REGIONS).run(async |cluster| visit_in_both_regions(cluster, count_by_increment).await);
}

#[test]
fn reading_and_writing_back_loses_a_visit() {
    let test = async |cluster| visit_in_both_regions(cluster, count_by_rewriting).await;
    let report = simulate(REGIONS).try_run(test).unwrap_err();
    println!("{report}");
    assert!(report.starts_with("seed 0 failed at") && report.contains("Number(1)"), "{report}");
    assert!(report.contains("visits.rs:") && report.contains("KNOT_SIM_SEED=0"), "{report}");

    let page = report.lines().find(|line| line.ends_with(".html")).unwrap();
    assert!(std::fs::read_to_string(page.trim()).unwrap().contains("nothing passes between"));
}

#[test]
fn the_manual_quotes_this_file() {
    let manual = include_str!("../../../docs/simulate/testing-your-application.md");
    let (guide, _) = manual.split_once("## Search with random clusters").unwrap();
    let blocks: Vec<&str> = guide.split("```rust,ignore\n").skip(1).collect();
    assert!(blocks.len() >= 3);
    for block in blocks {
        for item in block.split_once("```").unwrap().0.split("\n\n") {
            assert!(include_str!("visits.rs").contains(item), "{item}");
        }
    }
}

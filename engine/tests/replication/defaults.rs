//! Engines from `Engine::builder` do all the work of a member, for a driver that drains only `Engine::poll`.
//!
//! The clusters run on the driver of the example, which enables nothing.

use std::time::Duration;

use knot_engine::documents::{AutomergeDocument, DocumentId, Edit, Scope, Ttl};
use knot_engine::transfer::Transfer;
use knot_engine::{
    Config, EditOptions, EditRequest, Engine, EngineOutput, Instant, NodeKey, Output, ReadError, Recovered, Retention,
    StorageEvent, Wall,
};
use serde_json::json;

use super::two_nodes::example::cluster::{Cluster, Node};

const NAMES: [&str; 2] = ["one", "two"];
const MINUTE: Duration = Duration::from_secs(60);

fn config(name: &str) -> Config {
    let node_key = NodeKey::from_bytes(*blake3::hash(name.as_bytes()).as_bytes());
    Config::new(name, node_key, name.into(), None)
}

/// Starts or restarts a node from its disk. Without `history`, it has the default retention.
fn start(cluster: &mut Cluster, name: &'static str, history: Option<Duration>) {
    let now = cluster.now();
    let seed = *blake3::hash(format!("{name} at {now}").as_bytes()).as_bytes();
    let mut builder = Engine::<AutomergeDocument>::builder(config(name), cluster.recover(name).unwrap(), seed);
    if let Some(history) = history {
        builder = builder.retention(Retention::new(history));
    }

    let mut engine = builder.build(now);
    engine.join(vec!["one".into()], now);
    cluster.start(name, engine);
}

fn two_members(history: Option<Duration>) -> Cluster {
    let mut cluster = Cluster::default();
    for name in NAMES {
        start(&mut cluster, name, history);
    }
    cluster.run_until(MINUTE, |node| node.engine.members().count() == 2).unwrap();
    cluster
}

fn document(key: &str) -> DocumentId {
    DocumentId::new(Scope::Global, "notes", key).unwrap()
}

fn put(cluster: &mut Cluster, name: &'static str, key: &str, count: u32) {
    cluster.edit(name, &document(key), Edit::Put(json!({"count": count})), EditOptions::default());
}

fn holds(node: &Node, key: &str) -> bool {
    node.engine.summary(&document(key)).is_some_and(|summary| !summary.deleted)
}

/// Drains the queue of a lone engine, pretends to store its batches, and returns the other outputs.
fn drain(engine: &mut Engine<AutomergeDocument>, now: Instant) -> Vec<EngineOutput<AutomergeDocument>> {
    let mut others = Vec::new();
    while let Some(output) = engine.poll() {
        if let EngineOutput::Perform(Output::Persist { batch, .. }) = output {
            engine.handle_storage(StorageEvent::Persisted(batch), now);
        } else {
            others.push(output);
        }
    }
    others
}

fn lone_engine() -> Engine<AutomergeDocument> {
    let mut engine = Engine::builder(config("one"), Recovered::default(), [1; 32]).build(Instant::ZERO);
    drain(&mut engine, Instant::ZERO);
    engine
}

#[test]
fn writes_replicate_in_both_directions() {
    let mut cluster = two_members(None);
    put(&mut cluster, "one", "a", 1);
    put(&mut cluster, "two", "b", 2);

    cluster.run_until(MINUTE, |node| holds(node, "a") && holds(node, "b")).unwrap();
    assert_eq!(cluster.read("two", &document("a")), Ok(json!({"count": 1})));
    assert_eq!(cluster.read("one", &document("b")), Ok(json!({"count": 2})));
}

#[test]
fn a_restarted_node_has_its_documents_and_fetches_what_it_missed() {
    let mut cluster = two_members(None);
    put(&mut cluster, "one", "stored", 1);
    cluster.run_until(MINUTE, |node| holds(node, "stored")).unwrap();

    // The crash loses the push that is on its way.
    put(&mut cluster, "one", "missed", 2);
    start(&mut cluster, "two", None);
    assert_eq!(cluster.read("two", &document("stored")), Ok(json!({"count": 1})));
    assert!(!holds(cluster.node("two"), "missed"));

    put(&mut cluster, "two", "later", 3);
    cluster.run_until(MINUTE, |node| holds(node, "missed") && holds(node, "later")).unwrap();
}

/// Thirty days are too long to run, but a member that blocks trimming shows in the first rounds.
#[test]
fn stability_rounds_advance_with_the_default_retention() {
    let mut cluster = two_members(None);
    cluster.run_until(6 * Retention::default().round(), |node| node.engine.stability_round() >= 2).unwrap();
}

#[test]
fn history_is_trimmed_and_deleted_documents_are_purged() {
    let mut cluster = two_members(Some(Duration::from_secs(2)));
    for count in 1..=300 {
        put(&mut cluster, "one", "long", count);
    }
    put(&mut cluster, "one", "deleted", 1);
    cluster.run_until(MINUTE, |node| holds(node, "deleted")).unwrap();
    cluster.edit("two", &document("deleted"), Edit::Delete, EditOptions::default());

    cluster.run_until(MINUTE, |node| node.engine.history_start(&document("long")) > 0).unwrap();
    cluster.run_until(MINUTE, |node| node.engine.summary(&document("deleted")).is_none()).unwrap();
    for name in NAMES {
        assert_eq!(cluster.read(name, &document("long")), Ok(json!({"count": 300})));
    }
}

#[test]
fn a_document_expires_after_its_time_to_live() {
    let mut cluster = two_members(None);
    let ttl = Duration::from_secs(10);
    let mut options = EditOptions::default();
    options.ttl = Ttl::For(ttl);

    let written_at = cluster.now();
    cluster.edit("one", &document("lease"), Edit::Put(json!({"port": 80})), options);
    cluster.run_until(ttl, |node| holds(node, "lease")).unwrap();

    cluster.run_until(2 * ttl, |node| !holds(node, "lease")).unwrap();
    assert!(cluster.now().since(written_at) >= ttl);
    assert!(matches!(cluster.read("two", &document("lease")), Err(ReadError::Gone { .. })));
}

#[test]
fn the_scrub_reads_a_log_without_a_call_of_the_driver() {
    let mut engine = lone_engine();
    let mut now = Instant::ZERO;
    for count in [1, 2] {
        let request = EditRequest::new(document("a"), Edit::Put(json!({"count": count})));
        engine.edit_with(request, EditOptions::default(), Wall(1), now);
    }

    while !drain(&mut engine, now).iter().any(|output| matches!(output, EngineOutput::Perform(Output::Load { .. }))) {
        now = engine.poll_deadline().unwrap().0;
        assert!(now < Instant::ZERO + 2 * MINUTE, "nothing has loaded the log");
        engine.handle_timeout(now);
    }
    assert!(now >= Instant::ZERO + MINUTE, "the first pass begins a minute after the start");
}

#[test]
fn the_end_of_a_transfer_comes_through_the_same_queue() {
    let mut engine = lone_engine();
    let number = engine.transfer(document("a"), Transfer::Forget(None), Instant::ZERO);

    let outputs = drain(&mut engine, Instant::ZERO);
    assert!(matches!(outputs.last(), Some(EngineOutput::TransferEnded { transfer, .. }) if *transfer == number));
}

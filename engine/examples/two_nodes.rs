//! Two nodes in one process, without sockets, disks or a clock: one writes a document, the other reads it.
//!
//! Run it with `cargo run -p knot-engine --example two_nodes`. The driver is in `cluster/mod.rs`, and
//! `docs/develop/embedding.md` explains it.

pub(crate) mod cluster;

use std::error::Error;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{Config, EditOptions, Engine, NodeKey};
use serde_json::{Value, json};

use self::cluster::Cluster;

const PATIENCE: Duration = Duration::from_secs(10);

/// Returns the value read on the second node and the replication delay.
pub(crate) fn replicate() -> Result<(Value, Duration), Box<dyn Error>> {
    let mut cluster = Cluster::default();
    for (number, name) in [(1, "reader"), (2, "writer")] {
        // A real node draws its key and its seed at random, and has a cluster key.
        let config = Config::new(name, NodeKey::from_bytes([number; 32]), name.into(), None);
        let mut engine = Engine::builder(config, cluster.recover(name)?, [number; 32]).build(cluster.now());
        engine.join(vec!["reader".into()], cluster.now());
        cluster.start(name, engine);
    }
    cluster.run_until(PATIENCE, |node| node.engine.members().count() == 2)?;

    let ann = DocumentId::new(Scope::Global, "users", "ann")?;
    let written_at = cluster.now();
    cluster.edit("writer", &ann, Edit::Put(json!({"name": "Ann", "visits": 1})), EditOptions::default());
    cluster.run_until(PATIENCE, |node| node.engine.summary(&ann).is_some())?;

    Ok((cluster.read("reader", &ann)?, cluster.now().since(written_at)))
}

fn main() -> Result<(), Box<dyn Error>> {
    let (value, took) = replicate()?;
    println!("the other node reads {value}, {} ms after it was written", took.as_millis());
    Ok(())
}

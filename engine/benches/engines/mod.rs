//! The engine that a benchmark drives.

use knot_engine::documents::Document;
use knot_engine::{Address, Config, Engine, Faults, Instant, Limits, NodeKey, Recovered, membership};

pub(crate) fn node<D: Document>(number: u8, recovered: Recovered, limits: Limits) -> Engine<D> {
    let config = Config {
        node_key: NodeKey::from_bytes([number; 32]),
        name: format!("node-{number}"),
        zone: "au".to_owned(),
        addresses: vec![Address::from(format!("node-{number}:3100").as_str())],
        version: "0".to_owned(),
        url: String::new(),
        cluster_name: "bench".to_owned(),
        cluster_keys: None,
        membership: membership::Config::default(),
        limits,
    };
    Engine::new(config, recovered, [number; 32], Faults::default(), Instant::ZERO)
}

//! What the tests in `keys` share across tiers.

use knot_engine::seal::ClusterKey;
use serde_json::json;
use support::cluster::JOIN_TIMEOUT;
use support::{Server, wait_for};

pub const OLD: &str = "0123456789abcdefghijklmnopqrstuv";
pub const NEW: &str = "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl";

pub fn reload_keys(server: &mut Server, keys: &[&str]) {
    configure(server, keys);
    server.signal("HUP");
    let ids: Vec<String> = keys.iter().map(|key| ClusterKey::new(key).unwrap().id().to_string()).collect();
    let client = server.client();
    wait_for("the keys are held", JOIN_TIMEOUT, || {
        let status = client.get("/api/cluster/status").expect(200).json();
        (status["keys"] == json!(ids)).then_some(())
    });
}

pub fn configure(server: &mut Server, keys: &[&str]) {
    let keys = keys.iter().map(|&key| key.to_owned()).collect();
    server.configure(|setup| setup.cluster.as_mut().unwrap().keys = keys);
}

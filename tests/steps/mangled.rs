//! What the tests in `mangled` share across tiers.

use std::time::Duration;

use serde_json::json;
use support::proxy::Proxy;
use support::{Server, Setup, cluster, wait_for};

/// Allows for reconnect backoff.
pub const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);
const CORRUPTED: usize = 6;
/// Covers the 30 s segment timeout, a reconnect and a repair.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub fn pair() -> (Vec<Server>, Vec<Proxy>) {
    let mut setups = Setup::cluster(&["au", "gb"]);
    let proxies = Proxy::before(&mut setups);
    (cluster::start(setups), proxies)
}

pub fn write_through(servers: &[Server], proxies: &[Proxy], collection: &str) {
    let clients: Vec<_> = servers.iter().map(Server::client).collect();
    let corrupted = || proxies.iter().map(Proxy::corrupted).sum::<usize>();
    let (before, mut number) = (corrupted(), 0);
    wait_for(&format!("{collection}: bytes are corrupted"), REOPEN_TIMEOUT, || {
        for (index, client) in clients.iter().enumerate() {
            let path = format!("/api/documents/{collection}/{index}-{number}");
            client.put(&path, &json!({"n": number, "text": "some more text to be sent"})).expect(201);
            // Forces merges.
            let shared = format!("/api/documents/{collection}/shared");
            client.patch(&shared, "application/merge-patch+json", &json!({ index.to_string(): number }));
        }
        number += 1;
        (corrupted() >= before + CORRUPTED).then_some(())
    });
}

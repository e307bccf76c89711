//! Servers reconnect and converge after a proxy corrupts their streams.

use std::time::Duration;

use serde_json::json;
use support::cluster::{self, JOIN_TIMEOUT, wait_until_alive, wait_until_equal, wait_until_reads};
use support::proxy::{Fault, Proxy};
use support::{Server, Setup, wait_for};

/// Allows for reconnect backoff.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);
const CORRUPTED: usize = 6;
/// Covers the 30 s segment timeout, a reconnect and a repair.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

fn pair() -> (Vec<Server>, Vec<Proxy>) {
    let mut setups = Setup::cluster(&["au", "gb"]);
    let proxies = Proxy::before(&mut setups);
    (cluster::start(setups), proxies)
}

fn write_through(servers: &[Server], proxies: &[Proxy], collection: &str) {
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

#[test]
fn corruption_only_ends_sessions() {
    let ends_sessions = [Fault::Rewrite, Fault::Truncate, Fault::Stretch, Fault::Reorder, Fault::Repeat, Fault::Cut];
    let logged = std::thread::scope(|scope| {
        let runs = ends_sessions.map(|fault| scope.spawn(move || recover_from(fault)));
        runs.map(|run| run.join().unwrap()).contains(&true)
    });
    assert!(logged, "an operator can read why sessions ended");
}

/// Returns whether a server logged the cause.
fn recover_from(fault: Fault) -> bool {
    let (mut servers, proxies) = pair();
    let name = format!("{fault:?}").to_lowercase();
    let opened = || proxies.iter().map(Proxy::streams).sum::<usize>();
    let before = opened();
    proxies.iter().for_each(|proxy| proxy.set(fault));
    write_through(&servers, &proxies, &name);
    wait_for(&format!("{name}: a session is reopened"), REOPEN_TIMEOUT, || (opened() > before).then_some(()));
    proxies.iter().for_each(|proxy| proxy.set(Fault::Honest));
    wait_until_equal(&servers, RECOVERY_TIMEOUT);
    wait_until_alive(&servers);
    let value = json!({"fault": name});
    servers[0].client().put("/api/documents/after/it", &value).expect(201);
    wait_until_reads(&servers, "/api/documents/after/it", &value);
    for server in &mut servers {
        assert_eq!(server.exit_status(), None);
        let log = server.log();
        assert!(!log.contains("panicked"), "{log}");
    }
    servers.iter().any(|server| server.log().contains("closed a stream"))
}

#[test]
fn late_bytes_are_waited_for() {
    let (servers, proxies) = pair();
    wait_for("a stream is open", JOIN_TIMEOUT, || proxies.iter().any(|proxy| proxy.streams() > 0).then_some(()));
    proxies.iter().for_each(|proxy| proxy.set(Fault::Delay));
    write_through(&servers, &proxies, "late");
    wait_until_equal(&servers, RECOVERY_TIMEOUT);
    for server in &servers {
        assert!(!server.log().contains("misbehaved"), "{}", server.log());
    }
}

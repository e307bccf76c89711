//! Servers reconnect and converge after a proxy corrupts their streams.

use serde_json::json;
use steps::mangled::{RECOVERY_TIMEOUT, REOPEN_TIMEOUT, pair, write_through};
use support::cluster::{wait_until_alive, wait_until_equal, wait_until_reads};
use support::proxy::{Fault, Proxy};
use support::wait_for;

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

//! Servers reconnect and converge after a proxy corrupts their streams.

use steps::mangled::{RECOVERY_TIMEOUT, pair, write_through};
use support::cluster::{JOIN_TIMEOUT, wait_until_equal};
use support::proxy::Fault;
use support::wait_for;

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

//! Registrations that expire.

use super::{Registry, blocks, start};

#[test]
fn nginx_drops_an_instance_that_stops_renewing() {
    let servers = start(["au"; 3]);
    let Some(registry) = Registry::prepare(&servers) else { return };
    let steps = blocks("sh");
    let (_, _running) = registry.run(steps[1]);
    let (_, mut renewing) = registry.run(&steps[5].replace(" &", " 9 &"));
    registry.wait_for_answers(&["two"]);

    // This registration is later and lives longer, so the other outlasts it only by renewing.
    let (url, token) = (servers[1].setup.url(), super::TOKEN);
    let once = registry.localize(steps[4]).replace("ttl=30s", "ttl=12s");
    registry.shell.run(&format!("KNOT={url} TOKEN={token}\n{once}"));
    registry.wait_for_answers(&["one", "two"]);
    registry.wait_for_answers(&["two"]);

    renewing[0].signal("KILL");
    assert_eq!(renewing[0].exit_code(), None);
    registry.wait_for_answers(&["502"]);
}

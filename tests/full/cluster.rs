//! A cluster under repeated kills, and beside a server with another key.

use std::time::{Duration, Instant};

use serde_json::json;
use steps::cluster::{ZONES, three};
use support::cluster::{self, HEAL_TIMEOUT, JOIN_TIMEOUT, statuses, wait_until_alive, wait_until_equal};
use support::load::{self, Bounds, Load};
use support::{Server, Setup, say, wait_for};

const KILLS: usize = 10;

#[test]
fn nothing_acknowledged_is_lost_when_a_server_is_killed_ten_times() {
    let mut servers = three();
    let load =
        Load::start(&servers, Bounds { edits: 4_000, time: Duration::from_secs(100), pause: Duration::from_millis(4) });
    let victim = 1;
    for _ in 0..KILLS {
        load.wait_for_more(&[0, 1, 2], 20, Duration::from_secs(30));
        servers[victim].kill();
        load.wait_for_more(&[0, 2], 10, Duration::from_secs(30));
        servers[victim].restart();
    }
    load.wait_for_more(&[victim], 20, Duration::from_secs(30));
    let records = load.stop();
    let took = wait_until_equal(&servers, HEAL_TIMEOUT);
    servers.iter().for_each(|server| load::check(&records, server));
    let edits = load::total(&records);
    say(&format!(
        "{KILLS} kills under load: {edits} acknowledged edits, all roots equal {took:.1?} after the last one"
    ));
    wait_until_alive(&servers);
}

#[test]
fn a_server_with_another_key_is_never_listed_and_the_reason_is_logged_once() {
    let mut setups = Setup::cluster(&ZONES);
    setups[2].cluster.as_mut().unwrap().keys = vec!["vutsrqponmlkjihgfedcba9876543210".to_owned()];
    let mut stranger = Server::prepare(setups.pop().unwrap());
    let servers = cluster::start(setups);
    let started = Instant::now();
    stranger.restart();
    stranger.client().put("/api/documents/users/eve", &json!({"from": "outside"})).expect(201);
    let refusals = |server: &Server| server.log().lines().filter(|line| line.contains("another cluster key")).count();
    for server in &servers {
        wait_for("the reason is logged", JOIN_TIMEOUT, || (refusals(server) > 0).then_some(()));
    }
    // Retries come every few seconds, log lines every ten.
    wait_for("the stranger has tried again", Duration::from_secs(30), || {
        let suppressed = |server: &Server| {
            server.log().lines().any(|line| line.contains("another cluster key") && !line.contains("suppressed=0"))
        };
        servers.iter().all(suppressed).then_some(())
    });
    let most = 1 + usize::try_from(started.elapsed().as_secs()).unwrap() / 10;
    for server in &servers {
        assert!((2..=most).contains(&refusals(server)), "{} lines in {:?}", refusals(server), started.elapsed());
        assert_eq!(statuses(&server.client()).unwrap().len(), 2, "the stranger is not listed");
        server.client().get("/api/documents/users/eve").expect(404);
    }
    assert_eq!(statuses(&stranger.client()).unwrap().len(), 1, "the stranger lists nobody");
}

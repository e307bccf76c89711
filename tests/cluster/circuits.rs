//! Relaying between servers without a direct route.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::authority::Authority;
use support::between::Between;
use support::cluster::{self, JOIN_TIMEOUT, member, wait_until_equal, wait_until_reads};
use support::{Server, Setup, free_port, say, wait_for};

const RELAY_TIMEOUT: Duration = Duration::from_secs(40);
/// Direct routes are retried at least once a minute.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(75);

fn route(server: &Server, name: &str) -> Option<(Value, Value)> {
    let member = member(&server.client(), name)?;
    Some((member["via"].clone(), member["through"].clone()))
}

#[track_caller]
fn wait_for_route(server: &Server, name: &str, wanted: (Value, Value), timeout: Duration) -> Duration {
    let begun = Instant::now();
    let what = format!("{} speaks with {name} by {wanted:?}", server.setup.name);
    wait_for(&what, timeout, || route(server, name).filter(|route| *route == wanted).map(drop));
    begun.elapsed()
}

fn carried(server: &Server) -> u64 {
    let queues = server.client().get("/api/cluster/status").json()["queues"].clone();
    let carried = queues.as_array().unwrap().iter().find(|queue| queue["name"] == "circuits_carried").unwrap().clone();
    carried["depth"].as_u64().unwrap()
}

#[test]
fn unreachable_peers_use_a_relay_until_a_direct_route_opens() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = ["one", "two"].map(|name| Authority::new(dir.path(), name));
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    let port = |setup: &Setup| (setup.host, setup.port).into();
    // n0 trusts `one`, n1 trusts `two`, n2 both. So n1 rejects n0, and n1's port is still closed.
    let door = ([127, 0, 0, 1], free_port()).into();
    let gates = [
        Between::ending_tls(&one.sign("n0", "127.0.0.1", |_| {}), "", port(&setups[0])),
        Between::ending_tls(&one.sign("n1", "127.0.0.1", |_| {}), "", door),
    ];
    let addresses = gates.each_ref().map(|gate| format!("wss://{}", gate.address));
    let both = dir.path().join("both.pem");
    fs::write(&both, [fs::read(&one.file).unwrap(), fs::read(&two.file).unwrap()].concat()).unwrap();
    let in_the_open = setups[2].cluster.as_ref().unwrap().address.clone();
    for (at, trusted) in [&one.file, &two.file, &both].into_iter().enumerate() {
        setups[at].extra = format!("[server.cluster.tls]\nca_file = {trusted:?}\n");
        let cluster = setups[at].cluster.as_mut().unwrap();
        cluster.peers = vec![in_the_open.clone()];
        if let Some(address) = addresses.get(at) {
            cluster.address.clone_from(address);
        }
    }
    let to = port(&setups[1]);
    let mut servers = cluster::start(setups);
    let through = (json!("circuit"), json!("n2"));
    for (server, other) in [(&servers[0], "n1"), (&servers[1], "n0")] {
        wait_for_route(server, other, through.clone(), RELAY_TIMEOUT);
    }
    // `w=2` needs the far server's acknowledgement, since the relay counts once.
    for (at, server) in servers[..2].iter().enumerate() {
        let path = format!("/api/documents/ways/{at}?w=2");
        server.client().put(&path, &json!({"by": at})).expect(201);
    }
    let large = json!({"text": "a".repeat(600_000)});
    servers[0].client().put("/api/documents/ways/large?w=2", &large).expect(201);
    wait_until_reads(&servers, "/api/documents/ways/large", &large);
    assert!(carried(&servers[2]) > 0);

    servers[2].kill();
    servers[0].client().put("/api/documents/ways/alone", &json!({"n": 1})).expect(201);
    servers[2].restart();
    for (server, other) in [(&servers[0], "n1"), (&servers[1], "n0")] {
        wait_for_route(server, other, through.clone(), RELAY_TIMEOUT);
    }
    wait_until_equal(&servers, JOIN_TIMEOUT);

    let _open = Between::passing(door, to);
    let took = wait_for_route(&servers[0], "n1", (json!("wss"), Value::Null), DIRECT_TIMEOUT);
    say(&format!("a straight route was taken {took:.1?} after it had opened"));
    wait_for_route(&servers[1], "n0", (json!("wss"), Value::Null), JOIN_TIMEOUT);
    wait_for("no circuit remains", JOIN_TIMEOUT, || (carried(&servers[2]) == 0).then_some(()));
    servers[1].client().put("/api/documents/ways/straight?w=2", &json!({"n": 2})).expect(201);
}

//! Key rotation under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;
use steps::keys::{NEW, OLD, reload_keys};
use support::cluster::{self, HEAL_TIMEOUT, JOIN_TIMEOUT, wait_for_status, wait_until_alive, wait_until_equal};
use support::{Client, Setup, say, wait_for};

const PAUSE: Duration = Duration::from_millis(5);

/// Returns how many writes missed their replica, which happens while a stream changes keys.
fn write_on(client: Client, writer: usize, stop: Arc<AtomicBool>, done: Arc<AtomicUsize>) -> usize {
    let mut alone = 0;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let path = format!("/api/documents/rotation/w{writer}-{number}?w=1&timeout=500");
        let reply = client.put(&path, &json!({"n": number}));
        assert!([201, 202].contains(&reply.status), "{}", reply.text());
        alone += usize::from(reply.status == 202);
        done.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(PAUSE);
    }
    alone
}

#[test]
fn a_key_is_replaced_under_load_with_a_server_down_throughout() {
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    setups.iter_mut().for_each(|setup| setup.cluster.as_mut().unwrap().keys = vec![OLD.to_owned()]);
    let mut servers = cluster::start(setups);
    servers[2].kill();
    wait_for_status(&servers[0], "n2", "failed", Duration::from_secs(30));
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let writers: Vec<_> = (0..2)
        .map(|writer| {
            let (client, stop, done) = (servers[writer].client(), stop.clone(), done.clone());
            std::thread::spawn(move || write_on(client, writer, stop, done))
        })
        .collect();
    for keys in [&[OLD, NEW][..], &[NEW, OLD]] {
        for server in &mut servers[..2] {
            reload_keys(server, keys);
            let before = done.load(Ordering::Relaxed);
            wait_for("writes go on", JOIN_TIMEOUT, || (done.load(Ordering::Relaxed) > before + 50).then_some(()));
        }
    }
    // This server still has only the old key.
    servers[2].restart();
    wait_until_alive(&servers);
    reload_keys(&mut servers[2], &[NEW, OLD]);
    for server in &mut servers {
        reload_keys(server, &[NEW]);
    }
    stop.store(true, Ordering::Relaxed);
    let alone: usize = writers.into_iter().map(|writer| writer.join().unwrap()).sum();
    wait_until_alive(&servers);
    let took = wait_until_equal(&servers, HEAL_TIMEOUT);
    let writes = done.load(Ordering::Relaxed);
    for server in &servers {
        let held = cluster::documents(&server.client(), "rotation").len();
        assert_eq!(held, writes, "every write that was answered is there");
    }
    assert!(alone * 20 < writes, "{alone} of {writes} writes waited in vain for a second server");
    say(&format!(
        "{writes} writes answered while a key was replaced, {alone} of them before a second server held them; equal after {took:.1?}"
    ));
}

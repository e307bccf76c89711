//! Key rotation on running servers.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use knot_engine::seal::ClusterKey;
use serde_json::json;
use steps::keys::{NEW, OLD, configure, reload_keys};
use support::cluster::{self, JOIN_TIMEOUT, statuses, wait_until_alive, wait_until_equal};
use support::output::expect_refusal;
use support::{Server, Setup, wait_for};

#[test]
fn server_with_only_the_new_key_joins_and_registers() {
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    let keys = [vec![OLD.to_owned(), NEW.to_owned()], vec![OLD.to_owned(), NEW.to_owned()], vec![NEW.to_owned()]];
    for (setup, keys) in setups.iter_mut().zip(keys) {
        setup.cluster.as_mut().unwrap().keys = keys;
    }
    let later = setups.pop().unwrap();
    let mut servers = cluster::start(setups);
    let put = servers[0].client().put("/api/documents/notes/a", &json!({"n": 1}));
    assert_eq!(put.status, 201, "{}", put.text());
    servers.push(Server::start(later));
    wait_until_alive(&servers);
    wait_until_equal(&servers, JOIN_TIMEOUT);
    let told = |server: &Server| cluster::documents(&server.client(), "knot.servers").len() == 3;
    wait_for("each says what it is", JOIN_TIMEOUT, || servers.iter().all(told).then_some(()));
    // Membership survives a restart.
    servers[2].kill();
    servers[2].restart();
    wait_until_alive(&servers);
}

#[test]
fn a_straggler_is_refused_and_both_sides_say_why() {
    let mut setups = Setup::cluster(&["au", "gb"]);
    setups.iter_mut().for_each(|setup| setup.cluster.as_mut().unwrap().keys = vec![NEW.to_owned(), OLD.to_owned()]);
    let mut servers = cluster::start(setups);
    configure(&mut servers[1], &[OLD]);
    servers[1].stop();
    servers[1].restart();
    wait_until_alive(&servers);
    // Removing a key closes its streams.
    reload_keys(&mut servers[0], &[NEW]);
    wait_for("it is seen as gone", Duration::from_secs(30), || {
        let status = statuses(&servers[0].client())?.get("n1").cloned()?;
        (status != "alive").then_some(())
    });
    let says = |server: &Server, what: &str| {
        wait_for(what, Duration::from_secs(30), || server.log().contains(what).then_some(()));
    };
    says(&servers[0], "refused a server that holds another cluster key");
    says(&servers[1], "check that both servers have the same key");
}

#[test]
fn a_configuration_that_is_wrong_changes_nothing() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    configure(&mut servers[0], &["short", NEW]);
    servers[0].signal("HUP");
    wait_for("the error is logged", JOIN_TIMEOUT, || {
        let log = servers[0].log();
        (log.contains("cannot reload the configuration") && log.contains("has 5 bytes")).then_some(())
    });
    assert!(!servers[0].log().contains(NEW), "a log is read by more people than a key is for");
    wait_until_alive(&servers);
    servers[0].configure(|setup| {
        setup.cluster.as_mut().unwrap().keys = vec![OLD.to_owned()];
        setup.zone = "us".to_owned();
    });
    servers[0].signal("HUP");
    wait_for("the restart warning is logged", JOIN_TIMEOUT, || {
        servers[0].log().contains("that need a restart").then_some(())
    });
}

fn keys(server: &Server, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(support::knot());
    command.args(["cluster", "keys"]).args(arguments).arg("--config").arg(server.config());
    command.env_clear().current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

#[track_caller]
fn stdout(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn a_key_is_replaced_by_the_command_line_without_a_restart() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    let id = |key: &str| ClusterKey::new(key).unwrap().id().to_string();
    let (old, new) = (support::KEY.to_owned(), stdout(&keys(&servers[0], &["add"], "")).trim().to_owned());
    stdout(&keys(&servers[1], &["add", "-"], &format!("{new}\n")));
    expect_refusal(&keys(&servers[0], &["remove", &id(&old)], ""), 2, "still in use by n1");
    expect_refusal(&keys(&servers[0], &["remove", "--force", &id(&old)], ""), 2, "promote another one first");
    expect_refusal(&keys(&servers[0], &["promote", "00000000"], ""), 2, &id(&new));
    stdout(&keys(&servers[0], &["promote", &id(&new)], ""));
    stdout(&keys(&servers[1], &["promote", &id(&new)], ""));
    wait_until_alive(&servers);
    // Streams reopen under the new key without a restart.
    for server in &servers {
        wait_for("the old key is unused", JOIN_TIMEOUT, || {
            let removed = keys(server, &["remove", &id(&old)], "");
            removed.status.success().then_some(())
        });
        assert_eq!(stdout(&keys(server, &["list", "--json"], "")).matches(&id(&new)).count(), 1);
        let file = std::fs::read_to_string(server.config()).unwrap();
        assert!(file.contains(&new) && !file.contains(&old), "{file}");
    }
    servers[0].client().put("/api/documents/users/a?w=1", &json!({"n": 1})).expect(201);

    servers[0].stop();
    expect_refusal(&keys(&servers[0], &["add"], ""), 3, "was updated, but the server did not reload it");
    servers[0].restart();
    wait_until_alive(&servers);
    assert_eq!(
        stdout(&keys(&servers[0], &["list"], "")).lines().count(),
        3,
        "it took the new one over when it started"
    );
}

#[test]
fn concurrent_commands_lose_no_key() {
    // Fills the limit of eight keys.
    const AT_ONCE: usize = 7;
    let server = cluster::start(Setup::cluster(&["au"])).remove(0);
    let added: Vec<String> = std::thread::scope(|scope| {
        let adding: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(|| stdout(&keys(&server, &["add"], "")))).collect();
        adding.into_iter().map(|one| one.join().unwrap().trim().to_owned()).collect()
    });
    let file = std::fs::read_to_string(server.config()).unwrap();
    for key in &added {
        assert!(file.contains(key), "{key} is not in {file}");
    }
    let held = server.client().get("/api/cluster/status").expect(200).json()["keys"].clone();
    assert_eq!(held.as_array().unwrap().len(), 1 + AT_ONCE, "{held}");
}

//! Startup with missing or damaged files.

use std::fs::{self, File};
use std::net::TcpListener;

use serde_json::json;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{START_TIMEOUT, Server, Setup, cli, wait_for};

/// A sparse file of this size takes seconds to search for commits.
const LONG_TO_OPEN_BYTES: u64 = 1 << 40;

const FIRST_SEGMENT: &str = "segments/0000000001-0000.data";

fn stopped() -> Server {
    let mut server = Server::start(Setup::new("n1", "au"));
    server.client().put("/api/documents/users/ann", &json!({"still": "here"})).expect(201);
    assert!(server.stop().success());
    server
}

/// Returns the log of a start that must fail.
fn refusal(server: &mut Server) -> String {
    let before = server.log().len();
    server.spawn();
    assert!(!server.wait_for_exit().success(), "{}", server.log());
    server.log()[before..].to_owned()
}

fn node_id(server: &Server) -> String {
    server.client().get("/api/cluster").json()["data"][0]["id"].to_string()
}

/// Runs `knot store` on the server's folder, and returns its output and errors.
#[track_caller]
fn store(server: &Server, command: &str, arguments: &[&str], exit: i32) -> (String, String) {
    cli::expect_exit(cli::knot(&["store", command]).arg(server.data_dir()).args(arguments), exit)
}

#[test]
fn a_data_folder_is_copied_and_gets_a_new_identity_without_a_shell() {
    let mut server = stopped();
    let mut spare = Server::prepare(Setup::new("n1", "au"));
    let copy = spare.data_dir().display().to_string();
    assert!(store(&server, "copy", &[&copy], 1).1.contains("cannot create"), "it overwrites nothing");
    let within = server.data_dir().join("segments/copy").display().to_string();
    assert!(store(&server, "copy", &[&within], 2).1.contains("within the data folder"));

    fs::remove_dir(spare.data_dir()).unwrap();
    store(&server, "copy", &[&copy], 0);
    let token = store(&spare, "show", &["admin-token"], 0).0;
    store(&spare, "remove", &["node-key"], 0);
    store(&spare, "remove", &["admin-token"], 0);
    store(&spare, "remove", &["retired"], 1);

    spare.restart();
    server.restart();
    spare.client().get("/api/documents/users/ann").expect(200);
    assert_ne!(node_id(&spare), node_id(&server));
    assert_ne!(store(&spare, "show", &["admin-token"], 0).0, token);
    assert!(store(&server, "accept-data-loss", &[], 2).1.contains("stop it first"));
}

#[test]
fn lost_data_requires_consent() {
    let mut server = stopped();
    let (data, consent) = (server.data_dir().join(FIRST_SEGMENT), server.data_dir().join("accept-data-loss"));
    for is_empty in [true, false] {
        fs::remove_file(&data).unwrap();
        if is_empty {
            File::create(&data).unwrap();
        }
        let message = refusal(&mut server);
        for words in
            [&format!("{FIRST_SEGMENT} is missing or empty"), "restore", &format!("touch {}", consent.display())]
        {
            assert!(message.contains(words), "{words:?} is not in {message}");
        }
    }
    fs::remove_dir_all(server.data_dir().join("segments")).unwrap();
    assert!(refusal(&mut server).contains("segments is missing"));
    // As an earlier release leaves the folder.
    fs::remove_file(server.data_dir().join("knot.redb")).unwrap();
    File::create(server.data_dir().join("knot.journal")).unwrap();
    assert!(refusal(&mut server).contains("knot.redb is missing"));

    store(&server, "accept-data-loss", &[], 0);
    server.restart();
    server.client().get("/api/documents/users/ann").expect_error(404, "");
    assert!(!consent.exists(), "the consent is for one start");
    server.client().put("/api/documents/users/ann", &json!({"back": true})).expect(201);
    let node = node_id(&server);
    assert!(server.stop().success());
    server.restart();
    assert_eq!(node_id(&server), node);
}

#[test]
fn a_server_that_lost_its_data_copies_it_from_the_others() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let path = "/api/documents/users/ann?w=1";
    servers[0].client().put(path, &json!({"still": "here"})).expect(201);
    assert!(servers[1].stop().success());
    fs::remove_dir_all(servers[1].data_dir().join("segments")).unwrap();
    File::create(servers[1].data_dir().join("accept-data-loss")).unwrap();
    servers[1].restart();
    // A write before rejoining must not create a new cluster.
    servers[1].client().put("/api/documents/users/bob", &json!({"early": true})).expect(201);
    cluster::wait_until_alive(&servers);
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    for server in &servers {
        assert_eq!(server.client().get("/api/documents/users/ann").expect(200).json(), json!({"still": "here"}));
        server.client().get("/api/documents/users/bob").expect(200);
    }
}

#[test]
fn damaged_data_is_kept_beside_the_new() {
    let mut server = stopped();
    for name in ["segments/manifest-a", "segments/manifest-b"] {
        fs::write(server.data_dir().join(name), vec![7; 1 << 16]).unwrap();
    }
    assert!(refusal(&mut server).contains("accept-data-loss"));
    File::create(server.data_dir().join("accept-data-loss")).unwrap();
    server.restart();
    assert_eq!(fs::read(server.data_dir().join("segments.damaged-1/manifest-a")).unwrap(), vec![7; 1 << 16]);
    assert!(support::is_on_disk(&server.data_dir().join("segments.damaged-1"), "still"));
    server.client().get("/api/documents/users/ann").expect(200);
}

#[test]
fn damage_to_one_of_the_latest_commits_costs_no_other_write() {
    let mut server = stopped();
    server.restart();
    let write = |server: &Server, key: &str| {
        server.client().put(&format!("/api/documents/late/{key}"), &json!({"text": format!("is-{key}")})).expect(201);
    };
    ["w1", "w2", "w3", "w4", "w5"].iter().for_each(|key| write(&server, key));
    server.kill();
    let path = server.data_dir().join("segments/0000000002-0000.data");
    // As if the kill had come before the segment's first checkpoint.
    let _ = fs::remove_file(path.with_extension("keys"));
    let mut commits = fs::read(&path).unwrap();
    let at = commits.windows(5).position(|bytes| bytes == b"is-w3").expect("it is in the segment");
    commits[at] ^= 1;
    fs::write(&path, commits).unwrap();
    let message = refusal(&mut server);
    assert!(message.contains("0000000002-0000.data") && message.contains("accept-data-loss"), "{message}");
    File::create(server.data_dir().join("accept-data-loss")).unwrap();
    server.restart();
    for _ in 0..2 {
        server.client().get("/api/documents/users/ann").expect(200);
        server.client().get("/api/documents/late/w2").expect(200);
        server.client().get("/api/documents/late/w3").expect(404);
        server.client().get("/api/documents/late/w5").expect(200);
        server.kill();
        server.restart();
    }
}

#[test]
fn a_start_that_fails_leaves_the_data_closed() {
    let mut server = stopped();
    let taken = TcpListener::bind(server.address()).unwrap();
    assert!(refusal(&mut server).contains("cannot listen on"));
    drop(taken);
    let tls = "use_tls = true\ncert_file = \"none.pem\"\nkey_file = \"none.key\"";
    server.configure(|setup| setup.tls = Some(tls.to_owned()));
    assert!(refusal(&mut server).contains("none.pem"));
    server.configure(|setup| setup.tls = None);
    server.restart();
    server.client().get("/api/documents/users/ann").expect(200);
    assert!(!server.log().contains("did not end cleanly"), "{}", server.log());
}

#[test]
fn shutdown_interrupts_a_slow_open() {
    let mut server = Server::start(Setup::new("n1", "au"));
    server.kill();
    let data = File::options().write(true).open(server.data_dir().join(FIRST_SEGMENT)).unwrap();
    let before = data.metadata().unwrap().len();
    data.set_len(LONG_TO_OPEN_BYTES).unwrap();
    server.spawn();
    wait_for("the data is being opened", START_TIMEOUT, || server.log().contains("did not end cleanly").then_some(()));
    assert!(server.stop().success(), "{}", server.log());
    data.set_len(before).unwrap();
    server.restart();
}

#[test]
fn unset_zone_and_name_keep_their_stored_values() {
    let mut server = stopped();
    let zoned = "/api/zones/au/documents/app/settings";
    server.restart();
    server.client().put(zoned, &json!({"colour": "blue"})).expect(201);
    assert!(server.stop().success());
    let config = fs::read_to_string(server.config()).unwrap();
    let is_set = |line: &&str| line.starts_with("zone =") || line.starts_with("name =");
    let without: Vec<&str> = config.lines().filter(|line| !is_set(line)).collect();
    fs::write(server.config(), without.join("\n")).unwrap();
    // Earlier versions wrote no file with the zone.
    for is_written in [true, false] {
        if !is_written {
            fs::remove_file(server.data_dir().join("server.toml")).unwrap();
        }
        server.restart();
        server.client().get(zoned).expect(200);
        assert!(server.stop().success());
    }
    fs::write(server.config(), config.replace("\"au\"", "\"gb\"")).unwrap();
    server.restart();
    let warned = || server.log().contains("set `zone = \"au\"`").then_some(());
    wait_for("the log says how to go back", START_TIMEOUT, warned);
    wait_for("the log says what is out of reach", START_TIMEOUT, || {
        server.log().contains("documents of zone au are in the data folder").then_some(())
    });
}

#[test]
#[cfg(target_os = "linux")]
fn the_soft_limit_of_open_files_is_raised() {
    let server = Server::start(Setup::new("n1", "au"));
    let limits = fs::read_to_string(format!("/proc/{}/limits", server.pid())).unwrap();
    let line = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let numbers: Vec<&str> = line.split_whitespace().skip(3).take(2).collect();
    assert_eq!(numbers[0], numbers[1], "{line}");
}

//! Damage to the files of a real server.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use steps::disk::HEAL_TIMEOUT;
use support::{Server, Setup, cli, wait_for};

#[test]
fn a_server_alone_names_the_document_that_it_lost() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for key in ["ann", "bob"] {
        client.put(&format!("/api/documents/people/{key}"), &json!({"text": format!("this is {key}")})).expect(201);
    }
    assert!(server.stop().success());
    support::erase(&server.data_dir(), "this is ann");
    server.restart();
    wait_for("the log names the loss", HEAL_TIMEOUT, || server.log().contains("people/ann").then_some(()));
    assert!(client.get("/api/documents/people/ann").status >= 500);
    assert_eq!(client.get("/api/documents/people/bob").expect(200).json(), json!({"text": "this is bob"}));
    assert!(!server.log().contains("people/bob"));
    assert_eq!(client.get("/api/documents/people?count=true").json()["count"], 1);
    client.put("/api/documents/people/abe", &json!({})).expect(201);
    let first = client.get("/api/documents/people?count=true&limit=1").json();
    assert_eq!((&first["count"], &first["damaged"]), (&json!(2), &json!(["ann"])));
}

/// The newest data file, and where its last commit ends.
fn end_of_data(server: &Server) -> (PathBuf, usize) {
    let files = support::files_in(&server.data_dir().join("segments"));
    let path = files.into_iter().rfind(|path| path.extension().is_some_and(|it| it == "data")).unwrap();
    let end = fs::read(&path).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1;
    (path, end)
}

#[test]
fn a_server_alone_serves_no_older_version_of_a_document_whose_latest_write_is_lost() {
    for truncates in [false, true] {
        let mut server = Server::start(Setup::new("n1", "au"));
        let (client, path) = (server.client(), |key| format!("/api/documents/things/{key}"));
        for key in ["edited", "deleted", "untouched"] {
            client.put(&path(key), &json!({"version": "old"})).expect(201);
        }
        let (_, start) = end_of_data(&server);
        client.put(&path("edited"), &json!({"version": "new"})).expect(200);
        assert!(client.delete(&path("deleted")).status < 300);
        client.put(&path("created"), &json!({"version": "new"})).expect(201);
        assert!(server.stop().success());
        let (data, end) = end_of_data(&server);
        // The previous commit may end in zeros.
        let (file, start) = (File::options().write(true).open(data).unwrap(), start + 8);
        if truncates { file.set_len(start as u64) } else { file.write_all_at(&vec![0; end - start], start as u64) }
            .unwrap();

        let check = Command::new(support::knot()).args(["server", "--check", "--config"]).arg(server.config()).output();
        let said = format!("{check:?}");
        assert!(!check.unwrap().status.success() && said.contains("would start"), "{said}");
        assert!(!said.contains("accept-data-loss"), "{said}");
        for _ in 0..2 {
            server.restart();
            let read = || ["edited", "deleted", "created"].map(|key| drop(client.get(&path(key)).expect(503)));
            wait_for("all three are listed as lost", HEAL_TIMEOUT, || {
                read();
                let list = client.get("/api/cluster/damaged").expect(200).json();
                let is_lost = |entry: &&Value| entry["state"] == "lost" && entry.to_string().contains("things");
                (list["data"].as_array().unwrap().iter().filter(is_lost).count() == 3).then_some(())
            });
            read();
            client.get(&path("untouched")).expect(200);
            assert!(server.stop().success());
        }
        server.restart();
        for key in ["edited", "deleted", "created"] {
            assert!(client.put(&path(key), &json!({"version": "newest"})).status < 300);
            assert_eq!(client.get(&path(key)).expect(200).json(), json!({"version": "newest"}));
        }
    }
}

#[test]
fn damage_to_the_report_of_a_loss_brings_back_no_older_version() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let (client, path) = (server.client(), "/api/documents/things/edited");
    client.put(path, &json!({"version": "old"})).expect(201);
    client.put(path, &json!({"version": "Qx7Lm2Vp9"})).expect(200);
    // The second place is behind the report's key.
    for (text, distance) in [(&b"Qx7Lm2Vp9"[..], 0), (b"damaged/", 50)] {
        assert!(server.stop().success());
        for file in fs::read_dir(server.data_dir().join("segments")).unwrap().map(|entry| entry.unwrap().path()) {
            let mut bytes = fs::read(&file).unwrap();
            let found = memchr::memmem::rfind(&bytes, text);
            if let Some(at) = found.filter(|_| file.extension().is_some_and(|extension| extension == "data")) {
                bytes[at + distance] ^= 1;
                fs::write(&file, bytes).unwrap();
            }
        }
        assert!(!knot(&server, &["server", "--check"]).0, "the damage has hit a current row");
        server.restart();
        wait_for("the document is listed as lost", HEAL_TIMEOUT, || {
            client.get(path).expect(503);
            (client.get("/api/cluster/damaged").json()["data"][0]["state"] == "lost").then_some(())
        });
        client.get(path).expect(503);
    }
    assert!(client.put(path, &json!({"version": "newest"})).status < 300);
    assert_eq!(client.get(path).expect(200).json(), json!({"version": "newest"}));
}

fn knot(server: &Server, arguments: &[&str]) -> (bool, String) {
    let output = cli::knot(arguments).env("KNOT_CONFIG", server.config()).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn backups_exports_and_feeds_show_that_whole_documents_are_lost() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let (client, path) = (server.client(), |key| format!("/api/documents/things/{key}"));
    client.put(&path("kept"), &json!({})).expect(201);
    let (_, start) = end_of_data(&server);
    ["a", "b"].iter().for_each(|key| drop(client.put(&path(key), &json!({})).expect(201)));
    let (data, end) = end_of_data(&server);
    client.put(&path("later"), &json!({})).expect(201);
    let id = client.changes("?collection=things", &[]).snapshot().1.id.unwrap();
    assert!(server.stop().success());
    server.restart();
    File::options().write(true).open(data).unwrap().write_all_at(&vec![0; end - start], start as u64).unwrap();
    let config = server.config();
    let back_up = |server: &Server, name: &str| {
        knot(server, &["backup", "create", config.with_file_name(name).to_str().unwrap()])
    };
    let assert_lacks_two =
        |(is_whole, said): (bool, String)| assert!(!is_whole && said.contains("2 documents"), "{said}");
    // The server has not noticed yet, and is killed before it can repair the records from memory.
    let before = config.with_file_name("before");
    server.while_suspended(|| support::copy_folder(&server.data_dir(), &before));
    assert_lacks_two(back_up(&server, "running"));
    server.kill();
    support::copy_folder(&before, &server.data_dir());
    server.restart();

    let mut feed = client.changes(&format!("?collection=things&since={id}"), &[]);
    feed.expect("reset");
    assert_eq!(feed.snapshot().0.len(), 2);
    assert_eq!(client.get("/api/documents/things").json()["incomplete"], true);
    let (is_whole, said) = knot(&server, &["doc", "export", "things"]);
    assert!(!is_whole && said.contains("may be missing"), "{said}");
    assert_lacks_two(back_up(&server, "unnamed"));
    wait_for("both are lost, and one has a name", HEAL_TIMEOUT, || {
        client.get(&path("a")).expect(503);
        let list = client.get("/api/cluster/damaged").text();
        (list.matches("\"lost\"").count() == 2 && list.contains("things/a")).then_some(())
    });
    assert_lacks_two(back_up(&server, "named"));
    assert_eq!(client.get("/api/documents/things").json()["damaged"], json!(["a"]));
    let granted = steps::grants::User::new(&client, "ann", &[], &["read things k", "read things l"]);
    assert_eq!(granted.client.get("/api/documents/things").expect(200).json()["damaged"], Value::Null);

    assert!(knot(&server, &["cluster", "damaged", "dismiss", "--all", "--yes"]).0);
    let event = feed.expect("change").data;
    assert_eq!(json!([event["key"], event["deleted"]]), json!(["a", true]));
    ["a", "b"].iter().for_each(|key| drop(client.get(&path(key)).expect(404)));
    assert!(back_up(&server, "dismissed").0 && knot(&server, &["doc", "export", "things"]).0);
}

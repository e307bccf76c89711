use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;

use serde_json::json;
use steps::bulk::{command, knot};
use support::{START_TIMEOUT, Server, Setup, wait_for};

use super::numbered;

pub(super) fn save(server: &Server, name: &str, text: &str) -> File {
    let path = server.config().with_file_name(name);
    fs::write(&path, text).unwrap();
    File::open(path).unwrap()
}

#[test]
fn an_export_recreates_every_collection() {
    let [old, new] = ["old", "new"].map(|name| Server::start(Setup::new(name, "au")));
    save(&old, "users.csv", "email,age\na@x,3\n,4\n..,5\nb@x,6\n");
    assert!(knot(&old, "doc import users.csv --key email --dry-run", 1).0.contains("users: 2 created"));
    assert_eq!(knot(&old, "doc export --all", 0).0, "");
    knot(&old, "doc export users", 5);
    save(&old, "twice.csv", "id\na\na");
    assert!(knot(&old, "doc import twice.csv --dry-run", 0).1.contains("line 3 repeats"));
    let (_, errors) = knot(&old, "doc import users.csv --key email", 1);
    assert!(errors.contains("line 3: the key column") && errors.contains("line 4: a key"), "{errors}");
    old.client().put("/api/zones/au/documents/odd/a%2Fb", &json!({"key": "k", "deleted": true})).expect(201);

    let (export, _) = knot(&old, "doc export --all", 0);
    save(&new, "all.jsonl", &export);
    assert!(knot(&new, "doc import all.jsonl", 0).0.contains("2 collections: 3 created"));
    assert_eq!(knot(&new, "doc export --all", 0).0, export);
    let (table, _) = knot(&new, "doc collections", 0);
    assert!(table.lines().any(|row| row.split_whitespace().take(3).eq(["odd", "au", "1"])), "{table}");
    assert!(knot(&new, "doc import all.jsonl --collection one", 1).1.contains("another collection"));
}

#[test]
fn a_killed_import_resumes_only_with_the_same_input() {
    let (server, input) = (Server::start(Setup::new("one", "au")), numbered(1_100));
    let mut import = command(&server, "doc import - --collection things").stdin(Stdio::piped()).spawn().unwrap();
    import.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
    let has_checkpoint = || {
        let mut files = fs::read_dir(server.config().with_file_name(".local/state/knot")).into_iter().flatten();
        files.any(|file| file.unwrap().path().extension().unwrap() == "json")
    };
    wait_for("the first batch is acknowledged", START_TIMEOUT, || has_checkpoint().then_some(()));
    import.kill().unwrap();
    import.wait().unwrap();
    server.client().put("/api/documents/things/k00001", &json!({"edited": true})).expect(200);

    let resume = |text: &str| {
        command(&server, "doc import - --collection things --resume").stdin(save(&server, "in", text)).output().unwrap()
    };
    assert_eq!(resume(&input.replace("k00002", "other")).status.code(), Some(2));
    assert!(resume(&input).stdout.starts_with(b"things: 1100 created, 0 changed"));
    let (export, _) = knot(&server, "doc export things", 0);
    assert!(export.lines().count() == 1_100 && export.contains("edited") && !has_checkpoint());
}

#[test]
fn deleting_by_prefix_needs_confirmation() {
    let server = Server::start(Setup::new("one", "au"));
    save(&server, "things.jsonl", &numbered(115));
    knot(&server, "doc import things.jsonl", 0);
    let (_, preview) = knot(&server, "doc delete things --prefix k001", 2);
    assert!(preview.contains("k00109\n  and 5 more") && preview.contains("--yes"), "{preview}");
    knot(&server, "doc delete things --prefix k001 --dry-run --yes", 0);
    knot(&server, "doc delete things/k00001 --dry-run", 2);
    knot(&server, "doc delete things", 2);
    assert_eq!(knot(&server, "doc delete things --prefix k001 --yes", 0).0, "15 deleted\n");
    assert_eq!(knot(&server, "doc export things", 0).0.lines().count(), 100);
}

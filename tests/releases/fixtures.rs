//! Data that a release wrote must read as it did there. `tests/fixtures/make` describes the documents.
//!
//! `tests/fixtures/format-4` is `4847fd2/server` after its conversion. That server stored the values, took one more
//! write, and was killed.

mod access;
mod features;
mod images;
mod partition;
mod recovery;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use knot_measure::sampled;
use knot_server::storage::{JournaledStorage, StorageError, Table, for_each_row};
use serde_json::{Value, json};
use steps::upgrade::{
    MERGE, assert_nothing_is_quarantined, create_leaf_token, leaf_setup, wait_for_conversion, wait_until_synced,
};
use support::{Client, START_TIMEOUT, Server, Setup, wait_for};

use self::features::hours_left;

/// The collections `long` and `forked` have eight documents each.
const SNAPSHOTS_MIN: usize = 16;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures").join(name)
}

fn unpack(name: &str, setup: Setup) -> Server {
    unpack_folder(&fixture(name).join("data"), setup)
}

/// Copies a data folder into a server that has not started yet.
fn unpack_folder(folder: &Path, setup: Setup) -> Server {
    let server = Server::prepare(setup);
    for packed in support::files_in(folder) {
        let bytes = lz4_flex::block::decompress_size_prepended(&fs::read(&packed).unwrap()).unwrap();
        let file = server.data_dir().join(packed.strip_prefix(folder).unwrap().with_extension(""));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, bytes).unwrap();
    }
    server
}

/// The rows below `{prefix}/` in the storage of a stopped server, by the rest of their keys.
fn meta_rows(server: &Server, prefix: &str) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let range = (Table::Meta, format!("{prefix}/").into(), format!("{prefix}0").into());
    rows(server, range).into_iter().map(|(key, value)| (key[prefix.len() + 1..].to_vec(), value)).collect()
}

/// The rows of a table of a stopped server, from one key up to another. An empty end is no limit.
fn rows(server: &Server, range: (Table, Bytes, Bytes)) -> BTreeMap<Vec<u8>, Vec<u8>> {
    // Opening repairs what a kill has left, and the server must do that itself.
    let copy = tempfile::tempdir().unwrap();
    support::copy_folder(&server.data_dir(), copy.path());
    let storage = JournaledStorage::open(copy.path()).unwrap();

    let mut rows = BTreeMap::new();
    for_each_row::<StorageError>(&storage, range, |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        Ok(())
    })
    .unwrap();
    rows
}

fn recorded_answers(name: &str) -> Vec<Value> {
    let lines = fs::read_to_string(fixture(name).join("answers.jsonl")).unwrap();
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn path(answer: &Value) -> String {
    format!("/api/documents/{}", answer["document"].as_str().unwrap())
}

/// Today's answer for the document of a recorded one. Later releases may add fields to a response.
fn answer_today(client: &Client, recorded: &Value) -> Value {
    let path = path(recorded);
    let reply = client.get(&format!("{path}?conflicts=true"));
    let (etag, read) = if reply.status == 200 {
        let body = reply.json();
        let read = json!({"value": body["value"], "conflicts": body["conflicts"], "revived": body["revived"]});
        (json!(reply.etag().trim_matches('"')), read)
    } else {
        (Value::Null, Value::Null)
    };
    let history = client.get(&format!("{path}/history")).json();
    let history = json!({"trimmed": history["start"], "kept": history["data"].as_array().map(Vec::len)});
    json!({"document": recorded["document"], "status": reply.status, "etag": etag, "history": history, "read": read})
}

/// Reports all differences at once, because their pattern shows which rule is broken.
#[track_caller]
fn assert_all_equal<'a>(when: &str, pairs: impl Iterator<Item = (&'a Value, Value, Value)>) {
    let differences: Vec<String> = pairs
        .filter(|(_, expected, found)| expected != found)
        .map(|(answer, expected, found)| format!("{}\n  expected {expected}\n  found    {found}", answer["document"]))
        .collect();
    assert!(differences.is_empty(), "{} documents differ {when}:\n{}", differences.len(), differences.join("\n"));
}

#[track_caller]
fn assert_answers(server: &Server, answers: &[Value]) {
    let client = server.client();
    assert_all_equal("as stored", answers.iter().map(|answer| (answer, answer.clone(), answer_today(&client, answer))));
    assert_nothing_is_quarantined(server);
}

/// Adds a field to every document, and checks that the rest of its value stays, also after a crash.
#[track_caller]
fn assert_values_survive_a_write(server: &mut Server, answers: &[Value]) {
    let live = || answers.iter().filter(|answer| answer["status"] == 200);
    let client = server.client();
    for answer in live() {
        client.patch(&path(answer), MERGE, &json!({"unrelated": 1})).expect(200);
    }
    let values = || {
        live().map(|answer| {
            let mut expected = answer["read"]["value"].clone();
            expected["unrelated"] = json!(1);
            (answer, expected, client.get(&path(answer)).json())
        })
    };
    assert_all_equal("after a write", values());
    server.kill();
    server.restart();
    assert_all_equal("after a write and a restart", values());
    assert_nothing_is_quarantined(server);
}

#[test]
fn the_data_of_a_server_reads_as_in_4847fd2() {
    let (mut server, answers) = (unpack("4847fd2/server", Setup::new("a", "au")), recorded_answers("4847fd2/server"));
    server.restart();
    assert_answers(&server, &answers);
    wait_for_conversion(&server);
    server.kill();
    server.restart();
    assert_answers(&server, &answers);
    assert_values_survive_a_write(&mut server, &answers);
}

#[test]
fn the_data_of_a_server_reads_as_in_51b150e7() {
    assert_server_reads("51b150e7/server");
}

#[test]
fn the_data_of_a_server_reads_as_in_ef1e0830() {
    assert_server_reads("ef1e0830/server");
}

#[test]
fn the_data_of_a_server_reads_as_in_279d96f0() {
    assert_server_reads("279d96f0/server");
}

fn assert_server_reads(name: &str) {
    let mut server = unpack(name, Setup::new("a", "au"));
    let answers = recorded_answers(name);
    server.restart();
    assert_answers(&server, &answers);
    assert_values_survive_a_write(&mut server, &answers);
    assert!(!server.log().contains("damaged"));
}

#[test]
fn the_data_of_a_killed_server_of_format_4_reads_as_it_was_written() {
    let mut server = unpack_folder(&fixture("format-4"), Setup::new("a", "au"));
    let answers = recorded_answers("4847fd2/server");
    server.restart();
    assert_eq!(server.client().get("/api/documents/latest/write").expect(200).json(), json!({"format": 4}));
    for answer in answers.iter().filter(|answer| answer["status"] == 200) {
        assert_eq!(server.client().get(&path(answer)).json(), answer["read"]["value"]);
    }
    assert_answers(&server, &answers);
    assert!(!server.log().contains("damaged"));
    assert_values_survive_a_write(&mut server, &answers);
}

#[test]
fn the_server_fixtures_have_snapshots_and_trimmed_histories() {
    ["4847fd2/server", "51b150e7/server", "ef1e0830/server", "279d96f0/server"]
        .into_iter()
        .for_each(assert_has_snapshots_and_trimmed_histories);
}

fn assert_has_snapshots_and_trimmed_histories(name: &str) {
    let server = unpack(name, Setup::new("a", "au"));
    // The keys of images and of older snapshots have one more byte.
    let snapshots = meta_rows(&server, "snapshot").keys().filter(|key| key.len() == 24).count();
    assert!(snapshots >= SNAPSHOTS_MIN, "{snapshots}");
    assert!(recorded_answers(name).iter().any(|answer| answer["history"]["trimmed"] != 0));
}

/// Commits write only part 0 of a generation.
#[test]
fn the_server_fixtures_of_format_4_are_compacted() {
    for release in ["51b150e7", "ef1e0830", "279d96f0"] {
        let files = support::files_in(&fixture(release).join("server/data/segments"));
        assert!(files.iter().any(|file| file.to_str().unwrap().ends_with("-0001.data.lz4")), "{files:?}");
    }
}

/// Starts a new cluster from the backup of a release.
fn restore(release: &str, setup: Setup) -> Server {
    restore_file(&fixture(release).join("backup/knot.backup"), setup)
}

fn restore_file(backup: &Path, setup: Setup) -> Server {
    let mut server = Server::prepare(setup);
    for arguments in [&["verify"][..], &["restore", "--new-cluster"]] {
        let mut command = Command::new(support::knot());
        command.env_clear().env("KNOT_CONFIG", server.config()).arg("backup").args(arguments);
        let output = command.arg(backup).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    server.restart();
    server
}

fn assert_backup_restores(release: &str) {
    let mut server = restore(release, Setup::new("copy", "au"));
    let answers = recorded_answers(&format!("{release}/backup"));
    assert_answers(&server, &answers);

    // The test of the release's data folder writes to all of these documents.
    let step = answers.len() / sampled(answers.len());
    let sample: Vec<Value> = answers.into_iter().step_by(step).collect();
    assert_values_survive_a_write(&mut server, &sample);
}

#[test]
fn a_backup_restores_as_in_4847fd2() {
    assert_backup_restores("4847fd2");
}

#[test]
fn a_backup_restores_as_in_51b150e7() {
    assert_backup_restores("51b150e7");
}

#[test]
fn a_backup_restores_as_in_ef1e0830() {
    assert_backup_restores("ef1e0830");
}

#[test]
fn a_backup_restores_as_in_279d96f0() {
    assert_backup_restores("279d96f0");
}

const LEAF_COLLECTIONS: [&str; 3] = ["merged", "trimmed", "notes"];

#[test]
fn the_data_of_a_leaf_reads_as_in_4847fd2() {
    assert_leaf_reads("4847fd2/leaf");
}

#[test]
fn the_data_of_a_leaf_reads_as_in_51b150e7() {
    assert_leaf_reads("51b150e7/leaf");
}

#[test]
fn the_data_of_a_leaf_reads_as_in_ef1e0830() {
    assert_leaf_reads("ef1e0830/leaf");
}

#[test]
fn the_data_of_a_leaf_reads_as_in_279d96f0() {
    assert_leaf_reads("279d96f0/leaf");
}

fn assert_leaf_reads(name: &str) {
    let absent = Setup::new("a", "au");
    let mut leaf = unpack(name, leaf_setup(&absent, "a-token-that-no-server-sees", &LEAF_COLLECTIONS));
    let answers = recorded_answers(name);
    leaf.restart();
    assert_answers(&leaf, &answers);
    assert_values_survive_a_write(&mut leaf, &answers);
}

#[test]
fn a_leaf_delivers_the_changes_that_4847fd2_left_unsent() {
    deliver_unsent_changes("4847fd2");
}

#[test]
fn a_leaf_delivers_the_changes_that_51b150e7_left_unsent() {
    let server = deliver_unsent_changes("51b150e7");
    assert_eq!(hours_left(&server.client(), "notes/new"), Some(3));
}

#[test]
fn a_leaf_delivers_the_changes_that_ef1e0830_left_unsent() {
    let server = deliver_unsent_changes("ef1e0830");
    assert_eq!(hours_left(&server.client(), "notes/new"), Some(3));
}

#[test]
fn a_leaf_delivers_the_changes_that_279d96f0_left_unsent() {
    let server = deliver_unsent_changes("279d96f0");
    assert_eq!(hours_left(&server.client(), "notes/new"), Some(3));
}

/// Returns the server that has received them.
fn deliver_unsent_changes(release: &str) -> Server {
    let leaf_fixture = format!("{release}/leaf");
    let mut server = unpack(&format!("{release}/server"), Setup::new("a", "au"));
    server.restart();

    // Otherwise the server waits a minute for these members before it accepts leaves.
    for member in ["b", "c"] {
        let body = json!({"name": member, "force": true}).to_string();
        server.client().request("DELETE", "/api/cluster", &[], Some(body.as_bytes())).expect(200);
    }

    // The fixture's own token expires when it is unused for two weeks.
    let token = create_leaf_token(&server);
    let mut leaf = unpack(&leaf_fixture, leaf_setup(&server.setup, &token, &LEAF_COLLECTIONS));
    leaf.restart();

    let expected = json!({
        "shared": {"title": "Trip", "items": ["a", "b", "c"], "owner": "ann", "visits": 16},
        "sorted": {"tasks": [{"id": 3, "done": true}, {"id": 1}, {"id": 2}]},
        "new": {"written": "offline"},
    });
    for holder in [&server, &leaf] {
        wait_for(&format!("{} holds {expected}", holder.setup.name), START_TIMEOUT, || {
            (json!(support::cluster::documents(&holder.client(), "notes")) == expected).then_some(())
        });
    }
    wait_until_synced(&leaf);

    server.client().get("/api/documents/scratch/local").expect(404);
    let mut answers = recorded_answers(&leaf_fixture);
    answers.retain(|answer| !path(answer).contains("/notes/"));
    assert_answers(&leaf, &answers);
    server
}

//! Leaves and their cluster as real processes. `just measure-leaves` runs the `scale_` tests at full size.

mod away;
mod daily;
mod laptop;
mod resolve;

use std::fs;
use std::time::Instant;

use bytes::Bytes;
use knot_domain::leaves::Problem;
use knot_domain::leaves::wire::{Pulled, Pushed};
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Editor, Scope};
use knot_engine::{NodeId, Wall};
use serde_json::json;
use steps::leaves::fixture::{
    Cluster, ManualLeaf, TIMEOUT, create, id, merge, path, wait_for_code, wait_for_status, wait_for_value,
};
use steps::leaves::refused;
use support::cluster::wait_until_equal;
use support::{say, wait_until};

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

fn scaled(full: usize) -> usize {
    if std::env::var_os("LEAVES_BINARY").is_some() { full } else { full / 20 }
}

fn block_on(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

#[test]
fn offline_edits_survive_a_crash_and_merge_after_failover() {
    let mut cluster = Cluster::start(3, "30d");
    let (ann, bob) = (cluster.user("ann"), cluster.user("bob"));
    merge(&cluster.servers[0], "notes/a", &json!({"first": 1}));
    merge(&cluster.servers[0], "inventory.eu/b", &json!({"n": 1}));
    wait_until_equal(&cluster.servers, TIMEOUT);
    let (mut one, two) = (cluster.leaf(&ann), cluster.leaf(&bob));
    cluster.cut();
    merge(&one, "notes/a", &json!({"ann": 1}));
    merge(&one, "private/a", &json!({"ann": 1}));
    for fill in ["a", "b", "c"] {
        merge(&one, "notes/large", &json!({"text": fill.repeat(300_000)}));
    }
    merge(&one, "notes/large", &json!({"text": "short"}));
    merge(&two, "notes/a", &json!({"bob": 1}));
    two.client().delete(&path("inventory.eu/b")).expect(200);
    merge(&cluster.servers[1], "notes/a", &json!({"cluster": 1}));
    one.kill();
    one.restart();
    wait_for_status(&one, "waiting", 5);

    cluster.connect(2);
    let all = [&one, &two, &cluster.servers[0], &cluster.servers[1], &cluster.servers[2]];
    wait_for_value(&all, "notes/a", &json!({"first": 1, "ann": 1, "bob": 1, "cluster": 1}));
    wait_for_value(&all, "notes/large", &json!({"text": "short"}));
    all.iter().for_each(|server| wait_for_code(server, "inventory.eu/b", 410));
    wait_for_status(&one, "waiting", 0);
    let admin = cluster.admin();
    admin.get(&path("private/a")).expect(404);
    let history = admin.get(&path("notes/a/history")).text();
    assert!(history.contains(&ann.id) && history.contains(&bob.id), "{history}");
    wait_until("both leaves are listed", || {
        let leaves = admin.get("/api/leaves").json();
        (0..2).all(|at| leaves["data"][at]["server"] == "n2" && leaves["data"][at]["connected"] == true)
    });

    cluster.servers[2].kill();
    merge(&one, "notes/back", &json!({"n": 1}));
    cluster.connect(0);
    wait_for_value(&[&one, &two, &cluster.servers[1]], "notes/back", &json!({"n": 1}));
    let began = Instant::now();
    admin.delete(&format!("/api/tokens/{}", ann.token_id)).expect(200);
    wait_for_status(&one, "problem/code", "token_revoked");
    say(&format!("revocation: {:?}", began.elapsed()));
    admin.put(&format!("/api/users/{}", bob.id), &json!({"active": false})).expect(200);
    wait_for_status(&two, "problem/code", "user_inactive");
    for leaf in [&one, &two] {
        wait_for_code(leaf, "notes/a", 404);
        assert_eq!(refused(leaf), json!({}));
    }
    one.client().get(&path("private/a")).expect(200);
}

#[test]
fn a_leaf_that_has_lost_changes_for_good_serves_the_version_of_its_cluster() {
    let mut cluster = Cluster::start(1, "1s");
    let (admin, server) = (cluster.admin(), &cluster.servers[0]);
    let mut leaf = cluster.leaf(&cluster.user("ann"));
    merge(server, "notes/a", &json!({"text": "to be damaged"}));
    wait_for_code(&leaf, "notes/a", 200);
    assert!(leaf.stop().success());
    support::erase(&leaf.data_dir(), "to be damaged");
    assert!(admin.delete(&path("notes/a")).status < 300);
    wait_for_code(server, "notes/a", 404);
    // A leaf that reaches its cluster answers 503 only until its first pull.
    cluster.cut();
    leaf.restart();
    wait_for_code(&leaf, "notes/a", 503);
    merge(&cluster.servers[0], "notes/a", &json!({"again": true}));
    cluster.connect(0);
    wait_for_value(&[&leaf], "notes/a", &json!({"again": true}));
}

#[test]
fn damage_to_the_state_of_a_leaf_strands_no_edit() {
    let mut cluster = Cluster::start(1, "30d");
    let mut leaf = cluster.leaf(&cluster.user("ann"));
    cluster.cut();
    merge(&leaf, "notes/a", &json!({"unsent": 1}));
    assert!(leaf.stop().success());
    let files = fs::read_dir(leaf.data_dir().join("segments")).unwrap().map(|entry| entry.unwrap().path());
    let mut hits = 0;
    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "data")) {
        let mut bytes = fs::read(&file).unwrap();
        if let Some(at) = bytes.windows(10).rposition(|window| window == b"leaf/state") {
            (bytes[at + 40], hits) = (!bytes[at + 40], hits + 1);
            fs::write(&file, bytes).unwrap();
        }
    }
    assert!(hits > 0);
    cluster.connect(0);
    leaf.restart();
    wait_for_value(&[&cluster.servers[0]], "notes/a", &json!({"unsent": 1}));
}

#[test]
fn a_leaf_holds_only_what_its_user_may_read() {
    let mut cluster = Cluster::start(1, "30d");
    let (admin, ann) = (cluster.admin(), cluster.user("ann"));
    cluster.user("hidden-user");
    let group = create(&admin, "groups", "group_id", &json!({"name": "team"}));
    let variable = |body| create(&admin, "templatevars", "templatevar_id", &body);
    variable(json!({"name": "key", "value": "hidden-key", "protected": true}));
    variable(json!({"name": "unused", "value": "hidden-unused"}));
    variable(json!({"name": "db", "value": "hidden-overridden"}));
    variable(json!({"name": "db", "value": "hidden-override", "protected": true, "zones": ["leaf"]}));
    let tag = variable(json!({"name": "tag", "value": "hidden-former", "protected": true}));
    admin
        .put(&format!("/api/templatevars/{tag}"), &json!({"name": "tag", "value": "shown-tag", "protected": false}))
        .expect(200);
    let job = "image: php:${{ .var.tag }}${{ .var.key }}${{ .var.db }}";
    create(&admin, "templates", "template_id", &json!({"name": "hidden-template", "job": job, "zones": ["!leaf"]}));
    let job = format!("{job}\nauth: {{username: deploy, password: hidden-password}}");
    let template = create(&admin, "templates", "template_id", &json!({"name": "php", "job": job, "groups": ["team"]}));
    merge(&cluster.servers[0], "other/a", &json!({"text": "hidden-collection"}));
    admin.put("/api/zones/au/documents/notes/z", &json!({"text": "hidden-zone"})).expect(201);
    let note = json!({"text": "shown-note"});
    merge(&cluster.servers[0], "notes/a", &note);
    let mut leaf = cluster.leaf(&ann);
    assert!(!contains(&cluster.traffic(), "shown-tag") && support::is_on_disk(&leaf.data_dir(), "shown-note"));
    for (groups, code) in [(json!([group]), 200), (json!([]), 404)] {
        admin.put(&format!("/api/users/{}", ann.id), &json!({"groups": groups})).expect(200);
        wait_for_code(&leaf, &format!("knot.templates/{template}"), code);
    }
    let traffic = cluster.traffic();
    assert!(contains(&traffic, "shown-tag") && !contains(&traffic, "hidden-") && !contains(&traffic, "argon2"));

    cluster.permit(&ann, &[1001]);
    merge(&leaf, "notes/a", &json!({"mine": 1}));
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/a", &note);
    assert_eq!(refused(&leaf), json!({"a": {"mine": 1}}));
    cluster.cut();
    merge(&leaf, "notes/a", &json!({"mine": 2}));
    cluster.permit(&ann, &[]);
    cluster.connect(0);
    wait_for_code(&leaf, "notes/a", 404);
    wait_until("the files are erased", || !support::is_on_disk(&leaf.data_dir(), "shown-"));
    leaf.kill();
    leaf.restart();
    wait_for_status(&leaf, "refused", 2);
    assert_eq!(refused(&leaf), json!({"a": {"mine": 2}}));

    cluster.permit(&ann, &[1001, 1002]);
    wait_for_code(&leaf, "notes/a", 200);
    merge(&leaf, "notes/a", &json!({"text": "again"}));
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/a", &json!({"text": "again"}));
}

#[test]
fn a_server_with_an_empty_disk_does_not_sign_leaves_out() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"n": 1}));
    let leaf = cluster.leaf(&cluster.user("ann"));
    cluster.servers[0].kill();
    fs::remove_dir_all(cluster.servers[0].data_dir()).unwrap();
    cluster.servers[0].restart();
    wait_for_status(&leaf, "problem/code", "token_unknown");
    wait_for_status(&leaf, "state", "offline");
    leaf.client().get(&path("notes/a")).expect(200);
}

#[test]
fn a_document_that_expires_while_its_leaf_is_away_is_listed_whole() {
    let mut cluster = Cluster::start(1, "1s");
    let (admin, body) = (cluster.admin(), json!({"title": "draft", "text": "precious"}));
    admin.put(&path("notes/kept?ttl=1h"), &body).expect(201);
    let leaf = cluster.leaf(&cluster.user("ann"));
    wait_for_value(&[&leaf], "notes/kept", &body);
    cluster.cut();
    leaf.client().put(&path("notes/kept?ttl=never"), &body).expect(200);
    admin.put(&path("notes/kept?ttl=1s"), &body).expect(200);
    wait_for_code(&cluster.servers[0], "notes/kept", 404);
    cluster.connect(0);
    wait_for_status(&leaf, "refused", 1);
    assert_eq!(refused(&leaf), json!({"kept": body}));
}

#[test]
fn a_leaf_returns_after_the_retention() {
    let mut cluster = Cluster::start(1, "1s");
    let admin = cluster.admin();
    for key in ["hot", "gone", "edited", "reused", "dropped", "recreated"] {
        merge(&cluster.servers[0], &format!("notes/{key}"), &json!({"n": 0}));
    }
    let leaf = cluster.leaf(&cluster.user("ann"));
    merge(&leaf, "notes/own", &json!({"n": 0}));
    wait_for_code(&cluster.servers[0], "notes/own", 200);
    wait_for_status(&leaf, "synced", true);
    cluster.cut();
    merge(&leaf, "notes/hot", &json!({"mine": 1, "n": -1}));
    merge(&leaf, "notes/edited", &json!({"mine": 1}));
    leaf.client().delete(&path("notes/dropped")).expect(200);
    (1..=160).for_each(|n| merge(&leaf, "notes/long", &json!({"n": n})));
    let purged = ["notes/gone", "notes/edited", "notes/own", "notes/reused"];
    purged.iter().for_each(|name| drop(admin.delete(&path(name)).expect(200)));
    (1..=160).for_each(|n| merge(&cluster.servers[0], "notes/hot", &json!({"n": n})));
    purged.iter().for_each(|name| wait_for_code(&cluster.servers[0], name, 404));
    wait_until("the cluster trims", || {
        admin.get("/api/cluster/status").json()["history"]["trimmed_changes"].as_u64() > Some(0)
    });
    merge(&cluster.servers[0], "notes/reused", &json!({"new": 1}));

    cluster.connect(0);
    let both = [&leaf, &cluster.servers[0]];
    wait_for_value(&both, "notes/hot", &json!({"mine": 1, "n": -1}));
    wait_for_value(&both, "notes/long", &json!({"n": 160}));
    wait_for_value(&both, "notes/reused", &json!({"new": 1}));
    wait_for_status(&leaf, "synced", true);
    for name in ["notes/gone", "notes/edited", "notes/own", "notes/dropped"] {
        both.iter().for_each(|server| wait_for_code(server, name, 404));
    }
    assert_eq!(refused(&leaf), json!({"edited": {"mine": 1}}));
    for server in both {
        let conflicts = server.client().get("/api/documents/notes?conflicts=true").json();
        assert_eq!(conflicts["data"][0]["conflicts"][0]["values"].as_array().map(Vec::len), Some(2), "{conflicts}");
    }

    admin.delete(&path("notes/recreated")).expect(200);
    wait_until("the delete arrives", || leaf.client().get(&path("notes/recreated")).status != 200);
    cluster.cut();
    leaf.client().put(&path("notes/recreated"), &json!({"new": 1})).expect(201);
    wait_for_code(&cluster.servers[0], "notes/recreated", 404);
    cluster.connect(0);
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/recreated", &json!({"new": 1}));
}

fn changes(id: &DocumentId, public: [u8; 32], editor: &str, values: &[u32]) -> Vec<Bytes> {
    let (mut document, editor) = (AutomergeDocument::new(id), Editor::new(editor));
    let actor = Actor::of_leaf(NodeId::of_public(&public), id, 0);
    let edit = |n| document.edit_by(&actor, &Edit::Put(json!({"n": n})), false, Wall(0), editor.as_ref()).unwrap();
    values.iter().flat_map(edit).map(|authored| authored.chunk).collect()
}

#[test]
fn a_misbehaving_leaf_is_refused_and_audited() {
    let cluster = Cluster::start(1, "30d");
    let (server, admin, eve, key) = (&cluster.servers[0], cluster.admin(), cluster.user("eve"), [1; 32]);
    block_on(async {
        assert_eq!(ManualLeaf::open(server, "wrong", key).await.err(), Some(Problem::TokenUnknown));
        let (mut leaf, note) = (ManualLeaf::open(server, &eve.token, key).await.unwrap(), id("notes", "a"));
        let zonal = DocumentId::new(Scope::Zone("au".into()), "notes", "a").unwrap();
        for id in [id("knot.users", &eve.id), id("knot.passwords", &eve.id), id("knot.roles", &eve.role), zonal] {
            assert!(matches!(leaf.push(&id, &changes(&id, key, &eve.id, &[1])).await, Pushed::Refused(_)), "{id}");
            assert!(matches!(leaf.pull(id, Vec::new()).await, Pulled::Retry));
        }
        let honest = changes(&note, key, &eve.id, &[1, 2]);
        assert_eq!(leaf.push(&note, &honest[1..]).await, Pushed::Retry);
        assert!(
            matches!(leaf.push(&id("notes", "b"), &honest).await, Pushed::Refused(_)),
            "an actor of another document"
        );
        assert_eq!(leaf.push(&note, &honest).await, Pushed::Stored(2));
        let mut cases = vec![
            (changes(&note, [2; 32], &eve.id, &[3]), "another author"),
            (changes(&note, key, "ann", &[3]), "another author"),
            (vec![vec![7; 1 << 20].into()], "malformed"),
        ];
        cases.extend((3..6).map(|n| (changes(&note, key, &eve.id, &[n]), "sequence number")));
        for (changes, reason) in cases {
            let verdict = leaf.push(&note, &changes).await;
            assert!(matches!(&verdict, Pushed::Refused(why) if why.contains(reason)), "{verdict:?}");
        }
        for _ in 0..100 {
            leaf.push(&note, &[Bytes::new()]).await;
        }
        assert!(matches!(leaf.ask(&[99_u8; 8]).await, Err(Problem::Protocol(_))));
    });
    assert_eq!(admin.get(&path("notes/a")).json(), json!({"n": 2}));
    assert_eq!(admin.get(&path("notes/a/history")).text().matches("\"hash\"").count(), 2);
    let log = admin.get("/api/audit-logs?max-items=1000").json();
    let entries: Vec<_> =
        log["items"].as_array().unwrap().iter().filter(|entry| entry["event"] == "leaf.refuse").collect();
    assert!((16..30).contains(&entries.len()), "{} entries", entries.len());
    assert!(entries.iter().all(|entry| entry["actor"] == "eve" && entry.to_string().contains(&eve.token_id)));
}

#[test]
fn scale_a_reconnect_transfers_only_the_difference() {
    let (mut cluster, count) = (Cluster::start(2, "30d"), scaled(10_000));
    let write = |n| merge(&cluster.servers[0], &format!("notes/{n}"), &json!({"n": n}));
    std::thread::scope(|scope| {
        (0..16).for_each(|first| drop(scope.spawn(move || (first..count).step_by(16).for_each(write))))
    });
    let leaf = cluster.leaf(&cluster.user("ann"));
    assert_eq!(support::cluster::documents(&leaf.client(), "notes").len(), count);
    for (line, server) in ["the same", "another"].into_iter().enumerate() {
        cluster.cut();
        wait_for_status(&leaf, "synced", false);
        (0..10).for_each(|n| merge(&cluster.servers[0], &format!("notes/{n}"), &json!({"n": server})));
        wait_until_equal(&cluster.servers, TIMEOUT);
        cluster.connect(line);
        (0..10).for_each(|n| wait_for_value(&[&leaf], &format!("notes/{n}"), &json!({"n": server})));
        wait_for_status(&leaf, "synced", true);
        let bytes = cluster.traffic().len();
        say(&format!("reconnect to {server} server, 10 of {count} documents changed: {bytes} bytes"));
        assert!(bytes < 20_000);
    }
}

#[test]
fn a_long_push_of_one_document_is_not_sent_back() {
    let mut cluster = Cluster::start(1, "30d");
    let leaf = cluster.leaf(&cluster.user("ann"));
    cluster.cut();
    wait_for_status(&leaf, "synced", false);

    // One push carries two of these edits.
    for n in 0..16 {
        merge(&leaf, "notes/long", &json!({"text": format!("{n:02}").repeat(75_000)}));
    }
    cluster.connect(0);
    wait_for_status(&leaf, "synced", true);

    let status = leaf.client().get("/api/leaf").json();
    let [sent, received] = ["bytes_sent", "bytes_received"].map(|field| status[field].as_u64().unwrap());
    assert!(sent > 2_000_000 && received < 50_000, "{status}");
}

#[cfg(target_os = "linux")]
#[test]
fn scale_one_change_reaches_every_leaf() {
    use futures_util::future::join_all;
    use knot_domain::leaves::link::MESSAGE_BYTES_MAX;
    use knot_domain::leaves::wire::{FromHub, Request};
    use knot_measure::Counters;

    let (cluster, count) = (Cluster::start(1, "30d"), scaled(1_000));
    let server = &cluster.servers[0];
    let users: Vec<_> = (0..count / 50).map(|n| cluster.user(&format!("user{n}"))).collect();
    let resident_kb = || usize::try_from(Counters::from_pid(server.pid()).anonymous_bytes().unwrap() >> 10).unwrap();
    (0..100).for_each(|n| merge(server, "notes/a", &json!({"n": n})));
    let before_kb = resident_kb();
    block_on(async {
        let (mut leaves, mut held) = (Vec::new(), Vec::new());
        for (user, key) in users.iter().flat_map(|user| (0..50).map(move |key| (user, [key; 32]))) {
            let mut leaf = ManualLeaf::open(server, &user.token, key).await.unwrap();
            let Pulled::Changes { heads, .. } = leaf.pull(id("notes", "a"), Vec::new()).await else {
                panic!("no changes")
            };
            held = heads;
            leaves.push(leaf);
            if leaves.len() % 100 == 0 {
                join_all(leaves.iter_mut().map(async |leaf| leaf.ask(&Request::Ping).await.unwrap())).await;
            }
        }
        let (each_kb, began) = (resident_kb().saturating_sub(before_kb) / count, Instant::now());
        merge(server, "notes/a", &json!({"n": "new"}));
        join_all(leaves.iter_mut().map(async |leaf| {
            assert!(matches!(leaf.0.receive(MESSAGE_BYTES_MAX).await, Ok(FromHub::Changed(_))));
            let pulled = leaf.pull(id("notes", "a"), held.clone()).await;
            assert!(matches!(pulled, Pulled::Changes { export, .. } if export.changes.len() == 1));
        }))
        .await;
        say(&format!("{count} leaves: {each_kb} kB each; one change reached all in {:?}", began.elapsed()));
        assert!(count < 1_000 || each_kb <= 100);
    });
}

//! The laws of `docs/develop/quotas.md`.

use std::thread;

use knot_engine::{Random, Seed};
use serde_json::json;
use steps::grants::{USE_TOKENS, User, add_grant, ann_with, grant, keys, leaf_setup, put, share, used, wait_for_keys};
use steps::leaves::fixture::{Cluster, TIMEOUT, path, wait_for_status};
use steps::operate::Shell;
use steps::schemas::INCREMENT;
use support::accounts::{log_in, standalone};
use support::{Server, wait_for, wait_until};

use super::MERGE;
use crate::documents::schemas::{JSON_PATCH, bulk, post_form};

#[test]
fn a_quota_counts_all_collections_and_scopes_of_its_grant_across_restarts() {
    let mut server = standalone();
    let (admin, mut wide) = (server.client(), grant("a:", 3, 1_000));
    wide["collection"] = "todo*".into();
    let ann = ann_with(&admin, &wide);
    admin.put(&path("todo.done/a:1"), &json!({})).expect(201);
    put(&admin, "b:1").expect(201);
    ann.client.put("/api/zones/au/documents/todos/a:1", &json!({})).expect(201);
    put(&ann.client, "a:1").expect(201);
    let (token, _) = ann.token(&[], &["write todos"]);
    assert_eq!(put(&token, "a:2").expect_error(409, "quota of 3 documents").json()["quota"], "documents");
    server.kill();
    server.restart();
    assert_eq!(used(&ann.client), [3, 15]);
    ann.client.put(&path("todos/a:1?ttl=1s"), &json!({"grows": true})).expect(200);
    wait_until("the expiry makes room", || put(&ann.client, "a:2").status == 201);
}

#[test]
fn no_edit_grows_beyond_the_bytes_and_shrinking_always_works() {
    let server = standalone();
    let admin = server.client();
    let (ann, item) = (ann_with(&admin, &grant("", 9, 20)), path("todos/a"));
    ann.client.put(&item, &json!({"n": 9, "t": "12345"})).expect(201);
    assert_eq!(used(&ann.client), [1, 20]);
    for (kind, patch) in [
        (MERGE, json!({"t": "123456"})),
        (INCREMENT, json!({"pointer": "/n", "by": 1})),
        (JSON_PATCH, json!([{"op": "copy", "from": "/t", "path": "/n"}])),
    ] {
        assert_eq!(ann.client.patch(&item, kind, &patch).expect(409).json()["quota"], "bytes");
    }
    let page = post_form(&ann.client, "/documents/new", "scope=global&collection=todos&key=b&text={}");
    assert!(page.expect(409).text().contains("quota of 20 bytes"));
    add_grant(&admin, &ann, &grant("", 0, 1)).expect(200);
    ann.client.patch(&item, MERGE, &json!({"t": "1"})).expect(200);
    ann.client.patch(&item, MERGE, &json!({"t": "2"})).expect(200);
    ann.client.patch(&item, MERGE, &json!({"t": "22"})).expect(409);
    ann.client.delete(&item).expect(200);
    assert_eq!(used(&ann.client), [0, 0]);
}

#[test]
fn a_bulk_write_stops_at_the_quota_as_its_dry_run_says() {
    let server = standalone();
    let ann = ann_with(&server.client(), &grant("", 2, 30)).client;
    let record = |key: &str, text: &str| json!({"key": key, "value": {"t": text}});
    let delete = json!({"key": "a", "deleted": true});
    let records =
        [record("a", ""), record("b", ""), record("c", ""), delete, record("c", ""), record("c", "1234567890")];
    for query in ["todos?dry_run=true", "todos"] {
        assert_eq!(bulk(&ann, query, &records), [201, 201, 409, 200, 201, 200], "{query}");
    }
    // The engine skips the first record, so it frees nothing.
    ann.delete(&path("todos/b")).expect(200);
    assert_eq!(bulk(&ann, "todos?mode=create", &[record("c", ""), record("d", "12345")]), [412, 409]);
}

#[test]
fn concurrent_writes_of_a_giver_and_a_receiver_share_one_quota() {
    let server = standalone();
    let (admin, mut own) = (server.client(), grant("{user_id}:", 5, 9_000));
    own["share"] = true.into();
    let (ann, bob) = (ann_with(&admin, &own), User::new(&admin, "bob", &[], &[]));
    add_grant(&admin, &bob, &own).expect(200);
    share(&ann.client, "bob", "write", "{user_id}:shop:");
    put(&ann.client, &format!("{}:private", ann.id)).expect(201);
    thread::scope(|scope| {
        for (number, user) in [&ann, &bob].repeat(8).into_iter().enumerate() {
            let key = format!("{}:shop:{number}", ann.id);
            scope.spawn(move || assert!(matches!(put(&user.client, &key).status, 201 | 409)));
        }
    });
    assert_eq!((keys(&admin, "todos?limit=99").len(), used(&ann.client)[0], used(&bob.client)[0]), (5, 5, 0));
    bob.client.get(&format!("/api/quotas?user_id={}", ann.id)).expect(403);
}

#[test]
fn a_manager_cannot_give_more_room_than_it_has() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[0, 5, USE_TOKENS], &[]);
    let (bob, free) = (User::new(&admin, "bob", &[], &[]), User::new(&admin, "free", &[], &["write todos a:"]));
    add_grant(&admin, &ann, &grant("a:", 5, 100)).expect(200);
    let plain = |access| json!({"collection": "todos", "prefix": "a:", "access": access});
    for more in
        [plain("write"), grant("a:", 6, 100), grant("a:", 5, 101), grant("a:1", 5, 100), grant("a:{user_id}", 1, 1)]
    {
        add_grant(&ann.client, &ann, &more).expect(403);
    }
    ann.client.put(&format!("/api/users/{}", ann.id), &json!({"add_roles": [free.role]})).expect(403);
    add_grant(&ann.client, &bob, &grant("a:", 5, 50)).expect(200);
    add_grant(&ann.client, &bob, &plain("read")).expect(200);
    ann.client.post("/api/tokens", &json!({"name": "t", "grants": [grant("a:", 9, 900)]})).expect(400);
    admin.put(&format!("/api/roles/{}", ann.role), &json!({"remove_grants": [plain("write")]})).expect(200);
    put(&ann.client, "a:1").expect(403);
}

#[test]
fn the_hub_refuses_what_a_leaf_writes_beyond_the_quota() {
    let cluster = Cluster::start(1, "1h");
    let ann = ann_with(&cluster.admin(), &grant("", 2, 100));
    put(&ann.client, "a").expect(201);
    let leaf = Server::start(leaf_setup(&cluster, ann.token(&["leaf"], &["write todos"]).0.token().unwrap()));
    wait_for_keys(&leaf, &["a"]);
    let local = log_in(&leaf.client(), "ann");
    put(&local, "b?w=1&timeout=30000").expect(201);
    put(&local, "c").expect(201);
    local.patch(&path("todos/b"), MERGE, &json!({"t": "x".repeat(100)})).expect(200);
    wait_for_status(&leaf, "refused", 2);
    let refused = local.get("/api/leaf/refused").text();
    assert!(refused.contains("quota of 2 documents") && refused.contains("quota of 100 bytes"), "{refused}");
    local.delete(&path("todos/a?w=1&timeout=30000")).expect(200);
    put(&local, "d?w=1&timeout=30000").expect(201);
    assert_eq!(used(&ann.client), [2, 6]);
}

#[test]
fn the_deletes_of_a_leaf_make_room_for_documents_of_an_earlier_push() {
    // More than one push holds, by their number and by their size.
    const DOCUMENTS: u64 = 70;
    let large = json!({"text": "x".repeat(10_000)});
    let mut cluster = Cluster::start(1, "1h");
    let ann = ann_with(&cluster.admin(), &grant("", DOCUMENTS, 1_000_000));
    (0..DOCUMENTS).for_each(|n| drop(put(&ann.client, &format!("z{n}")).expect(201)));
    let leaf = Server::start(leaf_setup(&cluster, ann.token(&["leaf"], &["write todos"]).0.token().unwrap()));
    Shell::on(&leaf).run("knot wait --in-sync");
    cluster.cut();
    for n in 0..DOCUMENTS {
        leaf.client().delete(&path(&format!("todos/z{n}"))).expect(200);
        leaf.client().put(&path(&format!("todos/a{n}")), &large).expect(201);
    }
    cluster.connect(0);
    leaf.client().post("/api/leaf/retry", &json!({})).expect(200);
    wait_for_status(&leaf, "synced", true);
    wait_for_status(&leaf, "waiting", 0);
    assert_eq!(keys(&ann.client, "todos?prefix=a").len() as u64, DOCUMENTS);
}

#[test]
fn the_command_line_and_the_pages_set_and_show_quotas() {
    let server = standalone();
    let (admin, shell) = (server.client(), Shell::on(&server));
    let ann = User::new(&admin, "ann", &[], &["write todos"]);
    shell.run("knot role update ann --add-grant write+bytes=5MB+documents=7:todos");
    shell.expect("knot role show ann", 0, "write+documents=7+bytes=5000000:todos");
    shell.expect("knot role update ann --add-grant read+documents=7:todos", 2, "only a grant for writing");
    shell.expect("knot role update ann --add-grant write+documents=-1:todos", 2, "+documents=100");
    put(&ann.client, "a").expect(201);
    shell.expect("knot doc quotas --user ann", 0, "3 B of 5.00 MB");
    assert!(ann.client.get("/").expect(200).text().contains("1 of 7"));
    assert!(admin.get(&format!("/roles/{}", ann.role)).text().contains(r#"name="grant_bytes" value="5000000""#));
    let form = "name=web&grant_collection=a&grant_prefix=&grant_access=write&grant_documents=&grant_bytes=2+KiB";
    post_form(&admin, "/roles", form).expect(303);
    shell.expect("knot role show web", 0, "write+bytes=2048:a");
}

#[test]
fn history_counts_across_restarts_until_it_is_purged() {
    let mut server = standalone();
    let ann = ann_with(&server.client(), &grant("a:", 5, 1_000));
    let drawing = path("todos/a:drawing");
    let mut random = Random::new(&Seed::from([1; 32]), "drawings");
    for _ in 0..20 {
        let noise: String = (0..550_000).map(|_| char::from(b'a' + u8::try_from(random.below(26)).unwrap())).collect();
        assert!(server.client().put(&drawing, &json!({"png": noise})).status < 300);
        used(&ann.client);
    }
    ann.client.delete(&drawing).expect(200);

    let history_bytes = || ann.client.get("/api/quotas").json()["data"][0]["history_bytes"].as_u64().unwrap();
    let counted = history_bytes();
    assert!((11_000_000..11_100_000).contains(&counted), "{counted}");
    assert_eq!(put(&ann.client, "a:1").expect_error(409, "10000000 bytes").json()["quota"], "history");

    server.kill();
    server.restart();
    assert_eq!(history_bytes(), counted);

    server.kill();
    server.setup.variables.push(("KNOT_HISTORY", "2s".to_owned()));
    server.restart();
    wait_for("the purge frees the room", TIMEOUT, || (put(&ann.client, "a:1").status == 201).then_some(()));
}

//! Applying and dismissing a leaf's refused changes.

use serde_json::{Value, json};
use steps::leaves::fixture::{
    Cluster, User, create, increment, knot, merge, path, wait_for_code, wait_for_status, wait_for_value,
};
use steps::leaves::refused;
use support::accounts::PASSWORD;
use support::{Reply, Server, wait_until};

const READ: &[u16] = &[1001];
const READ_AND_EDIT: &[u16] = &[7, 1001, 1002, 1003];

/// Runs `edit` on an offline leaf, whose user then loses the right to edit.
fn refuse(cluster: &mut Cluster, (user, leaf): (&User, &Server), count: u64, edit: impl FnOnce()) {
    cluster.cut();
    edit();
    cluster.permit(user, READ);
    cluster.connect(0);
    post_empty(leaf, "/api/leaf/retry").expect(200);
    wait_for_status(leaf, "refused", count);
    wait_for_status(leaf, "synced", true);
}

fn post_empty(leaf: &Server, path: &str) -> Reply {
    leaf.client().request("POST", path, &[], Some(b""))
}

fn number(leaf: &Server, key: &str) -> Value {
    let list = leaf.client().get("/api/leaf/refused").json();
    list["data"].as_array().unwrap().iter().find(|entry| entry["key"] == key).unwrap()["number"].clone()
}

#[test]
fn applying_a_refused_change_writes_only_what_the_user_changed() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"v": 1, "old": 1, "blank": 1, "in": {"x": 1, "y": 1}}));
    merge(&cluster.servers[0], "notes/gone", &json!({"v": 1}));
    let ann = cluster.user("ann");
    let mut leaf = cluster.leaf(&ann);
    let part = |letter: &str| letter.repeat(600_000);
    refuse(&mut cluster, (&ann, &leaf), 3, || {
        leaf.client().put(&path("notes/a"), &json!({"v": 1, "blank": null, "in": {"x": 2, "y": 1}})).expect(200);
        leaf.client().delete(&path("notes/gone")).expect(200);
        ["x", "y"].into_iter().for_each(|name| merge(&leaf, "notes/large", &json!({name: part(name)})));
    });
    leaf.kill();
    merge(&cluster.servers[0], "notes/a", &json!({"v": 9, "in": {"x": 9, "y": 9}}));
    cluster.permit(&ann, READ_AND_EDIT);
    leaf.restart();
    wait_for_status(&leaf, "synced", true);

    let (both, apply) = ([&leaf, &cluster.servers[0]], format!("leaf refused apply {}", number(&leaf, "a")));
    assert!(knot(&leaf, &apply, 0).contains("global/notes/a"));
    wait_for_value(&both, "notes/a", &json!({"v": 9, "blank": null, "in": {"x": 2, "y": 9}}));
    knot(&leaf, &apply, 5);
    assert_eq!(knot(&leaf, "leaf refused apply --all", 0), "2 applied\n");
    wait_for_code(&cluster.servers[0], "notes/gone", 410);
    wait_for_value(&both, "notes/large", &json!({"x": part("x"), "y": part("y")}));
    assert_eq!(refused(&leaf), json!({}));
}

#[test]
fn applying_an_edited_array_keeps_later_insertions_and_removals() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"list": ["a", "removed", "b"]}));
    let ann = cluster.user("ann");
    let leaf = cluster.leaf(&ann);
    refuse(&mut cluster, (&ann, &leaf), 1, || merge(&leaf, "notes/a", &json!({"list": ["mine", "a", "removed", "b"]})));

    let later = json!({"list": ["a", "b", "later"]});
    cluster.permit(&ann, READ_AND_EDIT);
    merge(&cluster.servers[0], "notes/a", &later);
    wait_for_value(&[&leaf], "notes/a", &later);

    assert_eq!(knot(&leaf, "leaf refused apply --all", 0), "1 applied\n");
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/a", &json!({"list": ["mine", "a", "b", "later"]}));
}

#[test]
fn an_applied_change_keeps_its_time_to_live_unless_a_later_deadline_exists() {
    const KEYS: [&str; 5] = ["new", "shorter", "longer", "endless", "unlimited"];
    let mut cluster = Cluster::start(1, "30d");
    let put = |server: &Server, key: &str, ttl: &str, by: &str| {
        assert!(server.client().put(&path(&format!("notes/{key}?ttl={ttl}")), &json!({"by": by})).status < 300);
    };
    for (key, ttl) in KEYS[1..].iter().zip(["1h", "3h", "never", "1h"]) {
        put(&cluster.servers[0], key, ttl, "server");
    }
    let ann = cluster.user("ann");
    let leaf = cluster.leaf(&ann);
    refuse(&mut cluster, (&ann, &leaf), 5, || {
        KEYS.iter().zip(["2h", "2h", "2h", "2h", "never"]).for_each(|(key, ttl)| put(&leaf, key, ttl, "leaf"));
    });
    cluster.permit(&ann, READ_AND_EDIT);
    KEYS[1..].iter().for_each(|key| wait_for_value(&[&leaf], &format!("notes/{key}"), &json!({"by": "server"})));
    assert_eq!(knot(&leaf, "leaf refused apply --all", 0), "5 applied\n");
    let hours_left = KEYS.map(|key| {
        wait_for_value(&[&cluster.servers[0]], &format!("notes/{key}"), &json!({"by": "leaf"}));
        let reply = cluster.servers[0].client().get(&path(&format!("notes/{key}")));
        reply.header("knot-expires-in").map(|seconds| seconds.parse::<u64>().unwrap().div_ceil(3_600))
    });
    assert_eq!(hours_left, [Some(2), Some(2), Some(3), None, None]);
}

#[test]
fn a_damaged_document_is_listed_as_far_as_it_is_intact() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    let mut leaf = cluster.leaf(&ann);
    cluster.cut();
    merge(&leaf, "notes/a", &json!({"intact": 1}));
    merge(&leaf, "notes/a", &json!({"text": "to be damaged"}));
    assert!(leaf.stop().success());
    support::erase(&leaf.data_dir(), "to be damaged");
    cluster.permit(&ann, &[]);
    leaf.restart();
    wait_for_code(&leaf, "notes/a", 503);
    wait_until("the log is rebuilt", || leaf.client().get("/api/cluster/damaged").json()["data"][0]["state"] == "lost");
    cluster.connect(0);
    post_empty(&leaf, "/api/leaf/retry").expect(200);
    wait_for_status(&leaf, "refused", 1);
    assert_eq!(refused(&leaf), json!({"a": {"intact": 1}}));
    assert!(knot(&leaf, "leaf refused", 0).contains("damaged"));
    cluster.permit(&ann, READ_AND_EDIT);
    wait_for_status(&leaf, "synced", true);
}

#[test]
fn applying_adds_to_what_others_have_added() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"n": 10, "todo": [], "set": 1, "sorted": [2, 1]}));
    let ann = cluster.user("ann");
    let leaf = cluster.leaf(&ann);
    let patch = |server: &Server, operation: Value| {
        server.client().patch(&path("notes/a"), "application/json-patch+json", &json!([operation])).expect(200);
    };
    let add = |server: &Server, by: i64, element: &str| {
        increment(server, "notes/a", by).expect(200);
        patch(server, json!({"op": "add", "path": "/todo/-", "value": element}));
    };
    refuse(&mut cluster, (&ann, &leaf), 1, || add(&leaf, 5, "x"));
    refuse(&mut cluster, (&ann, &leaf), 2, || {
        add(&leaf, 3, "y");
        merge(&leaf, "notes/a", &json!({"set": 7, "sorted": [1, 2]}));
    });
    add(&cluster.servers[0], 100, "theirs");
    merge(&cluster.servers[0], "notes/a", &json!({"set": 100}));
    cluster.permit(&ann, READ_AND_EDIT);
    let both = [&leaf, &cluster.servers[0]];
    wait_for_value(&both, "notes/a", &json!({"n": 110, "todo": ["theirs"], "set": 100, "sorted": [2, 1]}));
    assert_eq!(knot(&leaf, "leaf refused apply --all", 0), "2 applied\n");
    wait_for_value(&both, "notes/a", &json!({"n": 118, "todo": ["theirs", "x", "y"], "set": 7, "sorted": [1, 2]}));
}

#[test]
fn applying_keeps_the_additions_of_others_in_every_shape() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/zero", &json!({}));
    merge(&cluster.servers[0], "notes/long", &json!({"list": []}));
    let (ann, long) = (cluster.user("ann"), "x".repeat(600_000));
    let leaf = cluster.leaf(&ann);
    let append = |server: &Server, element: &str| {
        let patch = json!([{"op": "add", "path": "/list/-", "value": element}]);
        server.client().patch(&path("notes/long"), "application/json-patch+json", &patch).expect(200);
    };
    refuse(&mut cluster, (&ann, &leaf), 3, || {
        increment(&leaf, "notes/new", 5).expect(201);
        [5, -5].into_iter().for_each(|by| drop(increment(&leaf, "notes/zero", by).expect(200)));
        (0..2).for_each(|_| append(&leaf, &long));
    });
    let server = &cluster.servers[0];
    append(server, "theirs");
    cluster.permit(&ann, READ_AND_EDIT);
    for name in ["notes/new", "notes/zero"] {
        assert!(increment(server, name, 100).status < 300);
        wait_for_value(&[&leaf, server], name, &json!({"n": 100}));
    }
    assert_eq!(knot(&leaf, "leaf refused apply --all", 0), "3 applied\n");
    wait_for_value(&[&leaf, server], "notes/new", &json!({"n": 105}));
    wait_for_value(&[&leaf, server], "notes/long", &json!({"list": ["theirs", long, long]}));
    wait_for_value(&[&leaf, server], "notes/zero", &json!({"n": 100}));
}

#[test]
fn a_change_that_cannot_be_applied_stays_listed() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    let mut leaf = cluster.leaf(&ann);
    refuse(&mut cluster, (&ann, &leaf), 2, || {
        merge(&leaf, "notes/a", &json!({"v": 1}));
        merge(&leaf, "inventory.eu/b", &json!({"v": 2}));
    });
    let listed = json!({"a": {"v": 1}, "b": {"v": 2}});
    let apply = |leaf: &Server| format!("/api/leaf/refused/{}/apply", number(leaf, "a"));
    let session = create(&leaf.client(), "auth", "token", &json!({"email": "ann", "password": PASSWORD}));
    leaf.client().with_token(Some(&session)).request("POST", &apply(&leaf), &[], Some(b"")).expect(403);
    for number in ["0", "99", "x"] {
        post_empty(&leaf, &format!("/api/leaf/refused/{number}/apply")).expect(404);
    }

    // The admin token may write on the leaf, but the cluster refuses again.
    assert_eq!(post_empty(&leaf, "/api/leaf/refused/apply").json(), json!({"resolved": 2, "skipped": 0, "errors": []}));
    wait_for_status(&leaf, "refused", 2);
    wait_for_status(&leaf, "synced", true);
    assert_eq!(refused(&leaf), listed);

    leaf.kill();
    leaf.configure(|setup| setup.extra = setup.extra.replace("'notes', ", ""));
    leaf.restart();
    knot(&leaf, "leaf disconnect", 0);
    post_empty(&leaf, &apply(&leaf)).expect_error(409, "does not sync");
    let output = knot(&leaf, "leaf refused apply --all", 1);
    assert!(output.contains("has not fetched") && output.contains("2 skipped and still listed"), "{output}");
    knot(&leaf, "leaf refused dismiss --all", 2);
    assert_eq!(refused(&leaf), listed);
    knot(&leaf, &format!("leaf refused dismiss {} --yes", number(&leaf, "a")), 0);
    assert_eq!(knot(&leaf, "leaf refused list --json", 0), knot(&leaf, "leaf refused --json", 0));
    assert_eq!(knot(&leaf, "leaf refused dismiss --all --yes", 0), "1 dismissed\n");
    assert_eq!(refused(&leaf), json!({}));
}

#[test]
fn refused_changes_are_applied_and_dismissed_from_the_page() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    let leaf = cluster.leaf(&ann);
    let write = |keys: &[&str]| keys.iter().for_each(|key| merge(&leaf, &format!("notes/{key}"), &json!({"v": 1})));
    let session = create(&leaf.client(), "auth", "token", &json!({"email": "ann", "password": PASSWORD}));
    let (browser, cookie) = (leaf.client().with_token(None), format!("__Host-knot={session}; knot={session}"));
    let headers = [("cookie", cookie.as_str()), ("sec-fetch-site", "same-origin")];
    let page = |path: &str| browser.request("GET", path, &headers, None).expect(200).text();
    let press = |action: &str, message: &str| {
        assert!(page("/leaf").contains(&format!("action=\"{action}\"")), "no button for {action}");
        let pressed = browser.request("POST", action, &headers, Some(b"")).expect(303);
        assert!(page(pressed.header("location").unwrap()).contains(message), "{action}");
    };
    refuse(&mut cluster, (&ann, &leaf), 2, || write(&["x", "y"]));
    press("/leaf/apply", "Some edits were skipped");
    press("/leaf/dismiss", "All entries dismissed.");

    refuse(&mut cluster, (&ann, &leaf), 3, || write(&["a", "b", "c"]));
    cluster.permit(&ann, READ_AND_EDIT);
    let user = leaf.client().with_token(Some(&session));
    wait_until("ann may edit", || user.put(&path("private/probe"), &json!({})).status == 201);
    press(&format!("/leaf/{}/apply", number(&leaf, "a")), "Edit applied.");
    press("/leaf/apply", "All edits applied.");
    for key in ["a", "b", "c"] {
        wait_for_value(&[&leaf, &cluster.servers[0]], &format!("notes/{key}"), &json!({"v": 1}));
    }
    cluster.admin().get(&path("notes/x")).expect(404);
}

#[test]
fn an_applied_patch_keeps_a_deadline_that_the_leaf_had_not_seen() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"v": 1}));
    let ann = cluster.user("ann");
    let leaf = cluster.leaf(&ann);
    refuse(&mut cluster, (&ann, &leaf), 1, || merge(&leaf, "notes/a", &json!({"w": 1})));
    cluster.servers[0].client().put(&path("notes/a?ttl=1h"), &json!({"v": 2})).expect(200);
    cluster.permit(&ann, READ_AND_EDIT);
    wait_for_value(&[&leaf], "notes/a", &json!({"v": 2}));
    support::wait_for("the leaf may edit again", support::cluster::SPREAD_TIMEOUT, || {
        (leaf.client().put(&path("notes/probe"), &json!({})).status < 300).then_some(())
    });
    knot(&leaf, "leaf refused apply --all", 0);
    wait_for_value(&[&cluster.servers[0]], "notes/a", &json!({"v": 2, "w": 1}));
    assert!(cluster.servers[0].client().get(&path("notes/a")).header("knot-expires-in").is_some());
}

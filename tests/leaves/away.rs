//! A leaf loses nothing when it, its user or its cluster was away.

use serde_json::json;
use steps::leaves::fixture::{
    Cluster, User, increment, knot, merge, path, wait_for_code, wait_for_status, wait_for_value,
};
use steps::leaves::{back_up, reconfigure, refused, restore};
use support::{Server, wait_until};

/// Activates or deactivates the user, or else grants or withdraws all permissions.
fn allow(cluster: &Cluster, user: &User, is_deactivation: bool, is_allowed: bool) {
    if is_deactivation {
        cluster.admin().put(&format!("/api/users/{}", user.id), &json!({"active": is_allowed})).expect(200);
    } else {
        cluster.permit(user, if is_allowed { &[1001, 1002] } else { &[] });
    }
}

fn assert_unfetched(leaf: &Server, collection: &str) {
    let (client, name) = (leaf.client(), format!("{collection}/visits"));
    for reply in [
        client.get(&path(&name)),
        client.get(&path(&format!("{name}/history"))),
        client.get(&path(collection)),
        client.delete(&path(&name)),
        increment(leaf, &name, 1),
        client.request("PUT", &path(&name), &[("if-none-match", "*")], Some(b"{}")),
        client.request("POST", &path(collection), &[("content-type", "application/json")], Some(br#"[{"key": "a"}]"#)),
    ] {
        reply.expect_error(503, "has not fetched");
    }
    for route in ["/api/collections", "/api/changes", &format!("/api/changes?collection={collection}")] {
        client.get(route).expect_error(503, "has not fetched");
    }
    client.get(&format!("/documents/global/{collection}")).expect(503);
    client.get(&format!("/documents/global/{name}")).expect(503);
    assert_eq!(client.get("/api/leaf").json()["fetched"], false);
}

#[test]
fn a_collection_is_unavailable_until_it_is_fetched() {
    let mut cluster = Cluster::start(1, "30d");
    for name in ["notes/visits", "later/visits"] {
        increment(&cluster.servers[0], name, 1_000).expect(201);
    }
    let ann = cluster.user("ann");
    cluster.cut();
    let mut leaf = Server::start(cluster.leaf_setup(&ann));
    assert_unfetched(&leaf, "notes");
    merge(&leaf, "private/a", &json!({"n": 1}));
    cluster.connect(0);
    wait_for_status(&leaf, "fetched", true);
    leaf.client().get(&path("inventory.eu/absent")).expect(404);

    cluster.cut();
    reconfigure(&mut leaf, "'notes'", "'notes', 'later'");
    assert_unfetched(&leaf, "later");
    increment(&leaf, "notes/visits", 1).expect(200);
    cluster.connect(0);
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/visits", &json!({"n": 1_001}));
    wait_for_value(&[&leaf, &cluster.servers[0]], "later/visits", &json!({"n": 1_000}));
}

#[test]
fn a_document_never_looks_absent_while_a_refused_version_is_replaced() {
    let cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"v": 1}));
    let ann = cluster.user("ann");
    cluster.permit(&ann, &[1001]);
    let leaf = cluster.leaf(&ann);
    for n in 1..=20 {
        merge(&leaf, "notes/a", &json!({"mine": n}));
        wait_until("the cluster's version is back", || {
            leaf.client().get(&path("notes/a")).expect(200).json() == json!({"v": 1})
        });
    }
}

#[test]
fn a_deselected_collection_is_sent_before_it_is_removed() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/a", &json!({"v": 1}));
    let ann = cluster.user("ann");
    let mut leaf = cluster.leaf(&ann);
    cluster.cut();
    merge(&leaf, "notes/a", &json!({"work": 1}));
    leaf.kill();
    cluster.connect(0);
    let connect = format!("leaf connect http://{} --token {}", cluster.addresses[0], ann.token);
    let added = knot(&leaf, &format!("{connect} --add-collection more --json"), 0);
    assert!(added.contains(r#"["notes","inventory.*","more"]"#) && added.contains(r#""dropped":[]"#), "{added}");
    let replaced = knot(&leaf, &format!("{connect} --collection inv* --collection settings"), 0);
    assert!(replaced.contains("no longer selected: notes, more;"), "{replaced}");
    leaf.restart();
    wait_for_status(&leaf, "synced", true);
    assert_eq!(cluster.admin().get(&path("notes/a")).json(), json!({"v": 1, "work": 1}));
    leaf.client().get(&path("notes/a")).expect(404);
    assert_eq!(refused(&leaf), json!({}));

    cluster.cut();
    leaf.kill();
    leaf.configure(|_| {});
    leaf.restart();
    assert_unfetched(&leaf, "notes");
}

#[test]
fn a_revocation_after_a_restore_lists_the_confirmed_work() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    let backup = back_up(&mut cluster.servers[0]);
    let leaf = cluster.leaf(&ann);
    leaf.client().put(&path("notes/mine?w=1&timeout=60000"), &json!({"by": "ann"})).expect(201);
    cluster.cut();
    restore(&mut cluster.servers[0], &backup);
    cluster.admin().delete(&format!("/api/tokens/{}", ann.token_id)).expect(200);
    cluster.connect(0);
    wait_for_code(&leaf, "notes/mine", 404);
    assert_eq!(refused(&leaf), json!({"mine": {"by": "ann"}}));
}

#[test]
fn a_last_copy_is_listed_with_both_sides_of_each_conflict() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    merge(&cluster.servers[0], "notes/a", &json!({"city": "", "street": ""}));
    let backup = back_up(&mut cluster.servers[0]);
    let leaf = cluster.leaf(&ann);

    // Each side wins the field that it has written last.
    cluster.cut();
    merge(&cluster.servers[0], "notes/a", &json!({"city": "bob"}));
    merge(&leaf, "notes/a", &json!({"street": "ann"}));
    merge(&cluster.servers[0], "notes/a", &json!({"street": "bob"}));
    merge(&leaf, "notes/a", &json!({"city": "ann"}));
    cluster.connect(0);
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/a", &json!({"city": "ann", "street": "bob"}));
    wait_for_status(&leaf, "synced", true);

    cluster.cut();
    restore(&mut cluster.servers[0], &backup);
    cluster.admin().delete(&format!("/api/tokens/{}", ann.token_id)).expect(200);
    cluster.connect(0);
    wait_for_code(&leaf, "notes/a", 404);

    let list = leaf.client().get("/api/leaf/refused").expect(200).json();
    let values: Vec<_> = list["data"].as_array().unwrap().iter().map(|entry| entry["value"].clone()).collect();
    assert_eq!(values, [json!({"city": "ann", "street": "bob"}), json!({"city": "bob", "street": "ann"})]);
    assert!(list["data"][1]["reason"].as_str().unwrap().contains("had lost a conflict"), "{list}");
}

#[test]
fn a_restored_cluster_that_purges_an_old_tombstone_erases_no_later_document() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    merge(&cluster.servers[0], "notes/job", &json!({"run": 1}));
    cluster.admin().delete(&path("notes/job")).expect(200);
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    knot(&cluster.servers[0], &format!("backup create {backup}"), 0);
    cluster.admin().put(&path("notes/job"), &json!({"run": 2})).expect(201);
    let leaf = cluster.leaf(&ann);
    cluster.cut();

    let server = &mut cluster.servers[0];
    server.kill();
    std::fs::remove_dir_all(server.data_dir()).unwrap();
    server.configure(|setup| {
        setup.cluster = None;
        setup.variables.push(("KNOT_HISTORY", "1s".to_owned()));
    });
    knot(server, &format!("backup restore {backup} --new-cluster"), 0);
    server.restart();
    wait_for_code(server, "notes/job", 404);
    cluster.connect(0);
    wait_for_code(&leaf, "notes/job", 404);
    assert_eq!(refused(&leaf), json!({"job": {"run": 2}}));
}

#[test]
fn a_restored_folder_that_purges_an_old_tombstone_erases_no_later_document() {
    let mut cluster = Cluster::start(1, "30d");
    let ann = cluster.user("ann");
    for name in ["notes/job", "notes/done"] {
        merge(&cluster.servers[0], name, &json!({"run": 1}));
    }
    cluster.admin().delete(&path("notes/job")).expect(200);
    let backup = back_up(&mut cluster.servers[0]);
    cluster.admin().put(&path("notes/job"), &json!({"run": 2})).expect(201);
    let leaf = cluster.leaf(&ann);
    cluster.cut();

    let server = &mut cluster.servers[0];
    server.configure(|setup| setup.variables.push(("KNOT_HISTORY", "1s".to_owned())));
    restore(server, &backup);
    server.client().delete(&path("notes/done")).expect(200);
    ["notes/job", "notes/done"].into_iter().for_each(|name| wait_for_code(server, name, 404));
    cluster.connect(0);
    ["notes/job", "notes/done"].into_iter().for_each(|name| wait_for_code(&leaf, name, 404));
    assert_eq!(refused(&leaf), json!({"job": {"run": 2}}));
}

#[test]
fn a_recreated_document_that_a_running_server_purges_is_not_listed() {
    let mut cluster = Cluster::start(1, "2s");
    let (admin, ann) = (cluster.admin(), cluster.user("ann"));
    admin.put(&path("notes/job"), &json!({"run": 1})).expect(201);
    admin.delete(&path("notes/job")).expect(200);
    admin.put(&path("notes/job"), &json!({"run": 2})).expect(201);
    let leaf = cluster.leaf(&ann);
    cluster.cut();
    admin.delete(&path("notes/job")).expect(200);
    wait_for_code(&cluster.servers[0], "notes/job", 404);
    cluster.connect(0);
    wait_for_code(&leaf, "notes/job", 404);
    assert_eq!(refused(&leaf), json!({}));
}

#[test]
fn a_disconnect_after_a_restore_lists_the_confirmed_work() {
    let mut cluster = Cluster::start(1, "30d");
    merge(&cluster.servers[0], "notes/theirs", &json!({"by": "bob"}));
    let mut ann = cluster.user("ann");
    let backup = back_up(&mut cluster.servers[0]);
    (ann.token, ann.token_id) = cluster.token("ann");
    let leaf = cluster.leaf(&ann);
    leaf.client().put(&path("notes/mine?w=1&timeout=60000"), &json!({"by": "ann"})).expect(201);
    restore(&mut cluster.servers[0], &backup);
    wait_for_status(&leaf, "warnings/0/code", "restored");
    knot(&leaf, "leaf disconnect", 0);
    assert_eq!(refused(&leaf), json!({"mine": {"by": "ann"}}));
}

#[test]
fn a_restored_withdrawal_lists_the_confirmed_work() {
    for is_deactivation in [true, false] {
        let mut cluster = Cluster::start(1, "30d");
        let ann = cluster.user("ann");
        for name in ["notes/shared", "notes/theirs"] {
            merge(&cluster.servers[0], name, &json!({"by": "bob"}));
        }
        let mut leaf = cluster.leaf(&ann);
        leaf.client().put(&path("notes/shared?w=1&timeout=60000"), &json!({"n": 1})).expect(200);
        leaf.kill();
        allow(&cluster, &ann, is_deactivation, false);
        let backup = back_up(&mut cluster.servers[0]);
        allow(&cluster, &ann, is_deactivation, true);
        leaf.restart();
        leaf.client().put(&path("notes/mine?w=1&timeout=60000"), &json!({"by": "ann"})).expect(201);
        leaf.client().put(&path("notes/shared?w=1&timeout=60000"), &json!({"n": 2})).expect(200);

        restore(&mut cluster.servers[0], &backup);
        for name in ["notes/mine", "notes/shared", "notes/theirs"] {
            wait_for_code(&leaf, name, 404);
        }
        assert_eq!(refused(&leaf), json!({"mine": {"by": "ann"}, "shared": {"n": 2}}));
        leaf.kill();
        allow(&cluster, &ann, is_deactivation, true);
        leaf.restart();
        wait_for_status(&leaf, "synced", true);
        knot(&leaf, "leaf refused apply --all", 0);
        wait_for_value(&[&leaf, &cluster.servers[0]], "notes/mine", &json!({"by": "ann"}));
        wait_for_value(&[&leaf, &cluster.servers[0]], "notes/shared", &json!({"n": 2}));
    }
}

#[test]
fn a_withdrawal_lists_no_work_that_the_cluster_has_kept_trimmed_or_purged() {
    let cluster = Cluster::start(1, "1s");
    let (server, admin) = (&cluster.servers[0], cluster.admin());
    for (fate, is_deactivation) in [("latest", true), ("edited", false), ("trimmed", true), ("purged", false)] {
        let (user, name) = (cluster.user(fate), format!("notes/{fate}"));
        let mut leaf = cluster.leaf(&user);
        leaf.client().put(&path(&format!("{name}?w=1&timeout=60000")), &json!({"n": 0})).expect(201);
        // After a kill, the confirmation may not be durable, and the change would count as unsent.
        assert!(leaf.stop().success());
        match fate {
            "edited" => merge(server, &name, &json!({"n": 1})),
            "trimmed" => {
                (1..=160).for_each(|n| merge(server, &name, &json!({"n": n})));
                let start = || admin.get(&path(&format!("{name}/history?limit=1"))).json()["start"].as_u64();
                wait_until("the history is trimmed", || start() > Some(5));
            }
            "purged" => {
                admin.delete(&path(&name)).expect(200);
                wait_for_code(server, &name, 404);
            }
            _ => {}
        }
        allow(&cluster, &user, is_deactivation, false);
        leaf.restart();
        wait_for_code(&leaf, &name, 404);
        assert_eq!(refused(&leaf), json!({}), "{fate}");
    }
}

#[test]
fn work_of_a_deactivated_user_stays_out_of_a_later_document() {
    let mut cluster = Cluster::start(1, "1s");
    let (admin, ann, names) = (cluster.admin(), cluster.user("ann"), ["notes/deleted", "notes/edited"]);
    names.into_iter().for_each(|name| merge(&cluster.servers[0], name, &json!({"v": 1})));
    let mut leaf = cluster.leaf(&ann);
    cluster.cut();
    leaf.client().delete(&path("notes/deleted")).expect(200);
    merge(&leaf, "notes/edited", &json!({"work": 1}));
    allow(&cluster, &ann, true, false);
    cluster.connect(0);
    wait_for_status(&leaf, "refused", 2);
    leaf.kill();
    for name in names {
        admin.delete(&path(name)).expect(200);
        wait_for_code(&cluster.servers[0], name, 404);
        merge(&cluster.servers[0], name, &json!({"v": 2}));
    }
    allow(&cluster, &ann, true, true);
    leaf.restart();
    wait_for_status(&leaf, "synced", true);
    assert_eq!(refused(&leaf), json!({"deleted": null, "edited": {"work": 1}}));
    let list = leaf.client().get("/api/leaf/refused").text();
    assert_eq!(list.matches("another one of the same name").count(), 2, "{list}");
    names.into_iter().for_each(|name| wait_for_value(&[&leaf, &cluster.servers[0]], name, &json!({"v": 2})));
}

#[test]
fn a_leaf_fetches_nothing_from_a_replacement_that_has_not_met_its_cluster() {
    let mut cluster = Cluster::start(2, "30d");
    let ann = cluster.user("ann");
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    knot(&cluster.servers[0], &format!("backup create {backup}"), 0);
    cluster.admin().put(&path("notes/a?w=1&timeout=60000"), &json!({"v": 1})).expect(201);
    cluster.servers.iter_mut().for_each(Server::kill);
    std::fs::remove_dir_all(cluster.servers[0].data_dir()).unwrap();
    knot(&cluster.servers[0], &format!("backup restore {backup} --same-cluster"), 0);
    cluster.servers[0].restart();
    let leaf = Server::start(cluster.leaf_setup(&ann));
    wait_until("the leaf knows why", || leaf.client().get("/api/leaf").text().contains("has not synced"));
    assert_unfetched(&leaf, "notes");
    cluster.servers[1].restart();
    wait_for_value(&[&leaf, &cluster.servers[1]], "notes/a", &json!({"v": 1}));
}

#[test]
fn pending_work_arrives_once_a_deactivated_user_is_active_again() {
    let mut cluster = Cluster::start(1, "30d");
    let (admin, ann) = (cluster.admin(), cluster.user("ann"));
    increment(&cluster.servers[0], "notes/visits", 10).expect(201);
    for name in ["notes/a", "notes/gone", "notes/dismissed"] {
        merge(&cluster.servers[0], name, &json!({"text": "shown-note"}));
    }
    let mut leaf = cluster.leaf(&ann);
    cluster.cut();
    increment(&leaf, "notes/visits", 5).expect(200);
    for name in ["notes/a", "notes/new", "notes/dismissed"] {
        merge(&leaf, name, &json!({"work": 1}));
    }
    leaf.client().delete(&path("notes/gone")).expect(200);
    let activate = |active: bool| admin.put(&format!("/api/users/{}", ann.id), &json!({"active": active})).expect(200);
    activate(false);
    cluster.connect(0);
    wait_for_status(&leaf, "refused", 5);
    wait_for_code(&leaf, "notes/a", 404);
    wait_until("the files are erased", || !support::is_on_disk(&leaf.data_dir(), "shown-"));
    increment(&leaf, "notes/visits", 1).expect_error(503, "has not fetched");
    let list = leaf.client().get("/api/leaf/refused").json();
    let entry = list["data"].as_array().unwrap().iter().find(|entry| entry["key"] == "dismissed").unwrap();
    leaf.client().delete(&format!("/api/leaf/refused/{}", entry["number"])).expect(200);

    increment(&cluster.servers[0], "notes/visits", 100).expect(200);
    leaf.kill();
    activate(true);
    leaf.restart();
    wait_for_status(&leaf, "synced", true);
    assert_eq!(refused(&leaf), json!({}));
    let both = [&leaf, &cluster.servers[0]];
    wait_for_value(&both, "notes/visits", &json!({"n": 115}));
    wait_for_value(&both, "notes/a", &json!({"text": "shown-note", "work": 1}));
    wait_for_value(&both, "notes/new", &json!({"work": 1}));
    wait_for_value(&both, "notes/dismissed", &json!({"text": "shown-note"}));
    admin.get(&path("notes/gone")).expect(410);
}

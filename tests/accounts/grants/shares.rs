//! The laws of `docs/develop/sharing.md`.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use steps::grants::{
    OWN, SECRET, USE_TOKENS, User, fill, grants, keys, leaf_setup, share, try_share, two_servers, wait_for_keys,
};
use steps::leaves::fixture::{Cluster, create, path};
use steps::operate::Shell;
use support::accounts::{PASSWORD, log_in, standalone};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Server, is_on_disk, wait_until};

use super::feed::Mirror;
use crate::documents::bases;

fn shares(user: &Client, side: &str) -> Vec<Value> {
    user.get("/api/shares").expect(200).json()[side].as_array().unwrap().clone()
}

#[test]
fn a_share_gives_its_prefix_until_either_party_revokes_it() {
    let server = standalone();
    let admin = server.client();
    let [ann, bob, eve] = ["ann", "bob", "eve"].map(|name| User::new(&admin, name, &[USE_TOKENS], &[OWN]));
    let (list, item) = (format!("{}:shop:", ann.id), path(&format!("todos/{}:shop:1", ann.id)));
    fill(&admin, &[format!("todos/{list}1"), format!("todos/{}:{SECRET}", ann.id)]);

    let reading = share(&ann.client, "BOB", "read", "{user_id}:shop:");
    assert_eq!(share(&ann.client, &bob.id, "read", &list), reading, "a repeated request creates no second share");
    assert_eq!(keys(&bob.client, "todos?limit=9"), [format!("{list}1")]);
    bob.client.put(&item, &json!({})).expect(403);
    bob.token(&[], &["read todos x"]).0.get(&item).expect(403);
    try_share(&bob.client, ("user", "eve"), "read", &list).expect_error(403, "passed on");
    try_share(&ann.client, ("user", "eve"), "read", "").expect(403);
    try_share(&ann.client, ("user", "nobody"), "read", &list).expect(404);
    try_share(&ann.client, ("user", "ann"), "read", &list).expect(400);
    try_share(&admin, ("user", "bob"), "read", &list).expect_error(400, "log in");
    eve.client.delete(&reading).expect(404);
    eve.client.get(&format!("/api/shares?user_id={}", ann.id)).expect(403);

    let writing = share(&ann.client, "bob", "write", &list);
    bob.client.put(&item, &json!({"by": "bob"})).expect(200);
    let given = shares(&ann.client, "given");
    assert_eq!(given, shares(&bob.client, "received"));
    let [only] = &given[..] else { panic!("the second share replaces the first: {given:?}") };
    assert_eq!(
        (&only["giver"]["name"], &only["user"]["name"], &only["prefix"]),
        (&json!("ann"), &json!("bob"), &json!(list))
    );
    ann.client.delete(&writing).expect(200);
    bob.client.get(&item).expect(403);
    bob.client.delete(&share(&ann.client, "bob", "write", &list)).expect(200);
    bob.client.get(&item).expect(403);
    assert!(shares(&ann.client, "given").is_empty());
}

#[test]
fn a_share_lasts_only_while_its_giver_may_give_it() {
    let server = standalone();
    let admin = server.client();
    let (ann, bob) = (User::new(&admin, "ann", &[], &[OWN]), User::new(&admin, "bob", &[], &["read todos x"]));
    let key = format!("{}:1", ann.id);
    fill(&admin, &[format!("todos/{key}")]);
    let (mut events, mut mirror) = (bob.client.changes("?collection=todos", &[]), Mirror::default());
    assert!(mirror.follow(&mut events, "snapshot-end").is_empty());
    let mut expect = |is_given: bool| {
        assert_eq!(mirror.follow(&mut events, "snapshot-end"), is_given.then_some(key.as_str()).as_slice());
        assert_eq!(shares(&bob.client, "received").iter().any(|share| share["in_effect"] == true), is_given);
    };
    share(&ann.client, "bob", "write", "{user_id}:");
    expect(true);
    for weaker in ["write todos {user_id}:", "read+share todos {user_id}:", "write+share todos {user_id}:1"] {
        ann.set_grants(&admin, &[weaker]);
        expect(false);
        ann.set_grants(&admin, &["write+share to*"]);
        expect(true);
    }
    let account = format!("/api/users/{}", ann.id);
    for active in [false, true] {
        admin.put(&account, &json!({"active": active})).expect(200);
        expect(active);
    }
    admin.delete(&account).expect(200);
    expect(false);
}

#[test]
fn a_user_without_any_grant_follows_what_a_group_receives() {
    let server = standalone();
    let admin = server.client();
    let (ann, guest) = (User::new(&admin, "ann", &[], &[OWN]), User::new(&admin, "guest", &[], &[]));
    let (key, group) = (format!("{}:1", ann.id), create(&admin, "groups", "group_id", &json!({"name": "web"})));
    fill(&admin, &[format!("todos/{key}"), format!("todos/{SECRET}")]);
    assert!(keys(&guest.client, "todos?limit=9").is_empty());
    guest.client.get(&path("other")).expect(403);
    let queries = ["", "&where=n.eq.0", "&order=n&limit=5"];
    let mut feeds =
        queries.map(|query| (guest.client.changes(&format!("?collection=todos{query}"), &[]), Mirror::default()));
    let mut expect = |keys: &[&str]| {
        feeds.iter_mut().for_each(|(events, mirror)| assert_eq!(mirror.follow(events, "snapshot-end"), keys));
    };
    expect(&[]);
    let account = format!("/api/users/{}", guest.id);
    admin.put(&account, &json!({"add_groups": [group]})).expect(200);
    try_share(&ann.client, ("group", "web"), "read", "{user_id}:").expect(201);
    expect(&[&key]);
    guest
        .client
        .delete(&format!("/api/shares/{}", shares(&guest.client, "received")[0]["share_id"].as_str().unwrap()))
        .expect(404);

    // A manager of users gets no shared document by way of a group, a password, an invitation or a role.
    let manager = User::new(&admin, "manager", &[0, 4, 5], &[]);
    let by = &manager.client;
    by.put(&format!("/api/users/{}", manager.id), &json!({"add_groups": [group]})).expect(403);
    by.put(&account, &json!({"password": "now it is mine"})).expect(403);
    by.post("/api/users", &json!({"username": "puppet", "password": PASSWORD, "groups": [group]})).expect(403);
    by.put(&format!("/api/groups/{group}"), &json!({"name": "mapped from a claim"})).expect(403);
    by.post("/api/invitations", &json!({"groups": [group]})).expect(403);
    share(&ann.client, "manager", "read", "{user_id}:");
    by.post("/api/roles", &json!({"name": "copy", "grants": grants(&[&format!("read todos {}:", ann.id)])}))
        .expect(403);

    by.put(&account, &json!({"remove_groups": [group]})).expect(200);
    expect(&[]);
}

#[test]
fn a_revocation_ends_a_share_that_a_partitioned_server_has_created_too() {
    let mut servers = two_servers(None);
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&servers[0].client(), name, &[], &[OWN]));
    let on = |server: &Server, user: &User| server.client().with_token(user.client.token());
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    servers[1].kill();
    let first = share(&ann.client, "bob", "write", "{user_id}:");
    servers[0].kill();
    servers[1].restart();
    assert_eq!(share(&on(&servers[1], &ann), "bob", "write", "{user_id}:"), first);
    on(&servers[1], &ann).delete(&first).expect(200);
    servers[0].restart();
    cluster::wait_until_equal(&servers, cluster::JOIN_TIMEOUT);
    for server in &servers {
        assert!(shares(&on(server, &bob), "received").is_empty());
        on(server, &bob).put(&path(&format!("todos/{}:1", ann.id)), &json!({})).expect(403);
    }
}

#[test]
fn a_share_after_a_revocation_outlasts_a_replacement_that_lost_to_the_revocation() {
    let mut servers = two_servers(None);
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&servers[0].client(), name, &[], &[OWN]));
    let on = |server: &Server, user: &User| server.client().with_token(user.client.token());
    let first = share(&ann.client, "bob", "read", "{user_id}:");
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);

    servers[0].kill();
    let replacement = share(&on(&servers[1], &ann), "bob", "write", "{user_id}:");
    servers[1].kill();
    servers[0].restart();
    on(&servers[0], &ann).delete(&first).expect(200);
    let later = share(&on(&servers[0], &ann), "bob", "write", "{user_id}:");
    // A server that learns only of the revocation marks the replacement as revoked.
    assert_ne!(later, replacement);

    servers[1].restart();
    cluster::wait_until_equal(&servers, cluster::JOIN_TIMEOUT);
    for (number, server) in servers.iter().enumerate() {
        on(server, &bob).put(&path(&format!("todos/{}:{number}", ann.id)), &json!({})).expect(201);
    }
}

#[test]
fn a_restore_into_a_running_cluster_brings_back_no_revoked_share() {
    let server = standalone();
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&server.client(), name, &[], &[OWN]));
    let [revoked, _] = ["a", "b"].map(|list| share(&ann.client, "bob", "read", &format!("{{user_id}}:{list}")));
    let shell = Shell::on(&server);
    shell.run("knot backup create saved && knot state get --out state.json");
    ann.client.delete(&revoked).expect(200);
    shell.expect("knot backup restore saved --all", 0, "skipped the share");
    share(&ann.client, "bob", "read", "{user_id}:c");
    shell.expect("knot state set --file state.json", 0, "skipped the share");
    let prefixes: BTreeSet<_> =
        shares(&bob.client, "received").iter().map(|share| share["prefix"].to_string()).collect();
    assert_eq!(prefixes, [json!(format!("{}:b", ann.id)).to_string()].into());
}

#[test]
fn a_leaf_follows_the_shares_of_its_user() {
    let cluster = Cluster::start(1, "1h");
    let admin = cluster.admin();
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&admin, name, &[USE_TOKENS], &[OWN]));
    let key = format!("{}:1", ann.id);
    fill(&admin, &[format!("todos/{key}"), format!("todos/{SECRET}")]);
    let leaf = Server::start(leaf_setup(&cluster, bob.token(&["leaf"], &["write todos"]).0.token().unwrap()));
    wait_for_keys(&leaf, &[]);
    let shared = share(&ann.client, "bob", "write", "{user_id}:");
    wait_for_keys(&leaf, &[&key]);
    let (local, item) = (log_in(&leaf.client(), "bob"), path(&format!("todos/{key}")));
    wait_until("the leaf lets its user write", || local.put(&item, &json!({"by": "bob"})).status == 200);
    wait_until("the write arrives", || ann.client.get(&item).json()["by"] == "bob");
    local.get("/api/shares").expect(409);
    ann.client.delete(&shared).expect(200);
    wait_for_keys(&leaf, &[]);
}

#[test]
fn the_command_line_and_the_page_share_and_revoke() {
    let server = standalone();
    let shell = Shell::on(&server);
    shell.run("knot role create To-do --grant 'write:todos/{user_id}:'");
    shell.run(
        "knot role update To-do --add-grant 'write+share:todos/{user_id}:' --remove-grant 'write:todos/{user_id}:'",
    );
    shell.expect("knot role show To-do", 0, "grant write+share:todos/{user_id}:");
    for name in ["ann", "bob"] {
        shell.run(&format!("echo '{PASSWORD}' | knot user create {name} && knot user update {name} --add-role To-do"));
    }
    let [ann, bob] = ["ann", "bob"].map(|name| log_in(&server.client(), name));
    let as_ann = format!("KNOT_TOKEN={} knot share", ann.token().unwrap());
    shell.run(&format!("{as_ann} create 'read:todos/{{user_id}}:<b>' --user bob"));
    shell.expect("knot share list --user bob", 0, "read:todos/");
    let page = bob.get("/shares").expect(200).text();
    assert!(page.contains("Decline") && !page.contains("<b>"), "{page}");
    shell.run(&format!("{as_ann} revoke {}", shares(&ann, "given")[0]["share_id"]));

    let post = |path: &str, form: &str| {
        ann.request("POST", path, &[("content-type", "application/x-www-form-urlencoded")], Some(form.as_bytes()))
    };
    let form = "kind=user&receiver=bob&collection=todos&access=write&prefix=";
    assert!(post("/shares", form).expect(403).text().contains("do not allow you to share"));
    post("/shares", &format!("{form}%7Buser_id%7D:")).expect(303);
    let [received] = &shares(&bob, "received")[..] else { panic!("expected one share") };
    post(&format!("/shares/{}/revoke", received["share_id"].as_str().unwrap()), "").expect(303);
    assert!(shares(&bob, "received").is_empty());
}

#[test]
fn a_share_hides_what_was_removed_before_it() {
    let server = standalone();
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&server.client(), name, &[], &[OWN]));
    let [gone, kept] = [SECRET, "kept"].map(|key| path(&format!("todos/{}:{key}", ann.id)));
    for (document, title) in [(&kept, SECRET), (&kept, "bank"), (&gone, SECRET)] {
        assert!(ann.client.put(document, &json!({"title": title})).status < 300);
    }
    ann.client.delete(&gone).expect(200);
    share(&ann.client, "bob", "write", "{user_id}:");

    let (snapshot, end) = bob.client.changes("?collection=todos", &[]).snapshot();
    let [only] = &snapshot[..] else { panic!("{snapshot:?}") };
    assert!(kept.ends_with(only.data["key"].as_str().unwrap()));
    let forged = end.id.unwrap().replacen(&format!("-{}", end.data["sequence"]), "-1", 1);
    bob.client.changes(&format!("?collection=todos&since={forged}"), &[]).expect("reset");

    bob.client.put(&kept, &json!({"title": "done"})).expect(200);
    let versions = |document: &str| -> Vec<String> {
        let history = bob.client.get(&format!("{document}/history")).json();
        history["data"].as_array().unwrap().iter().map(|change| change["hash"].as_str().unwrap().to_owned()).collect()
    };
    let statuses = |user: &User, document: &str| -> Vec<u16> {
        versions(document).iter().map(|hash| user.client.get(&format!("{document}?at={hash}")).status).collect()
    };
    assert_eq!(statuses(&ann, &kept), [200, 200, 200]);
    assert_eq!(statuses(&bob, &kept), [403, 200, 200]);
    assert!(!statuses(&bob, &gone).contains(&200));

    let comparison = format!("/documents/global/todos/{}:kept?from=start&to={}", ann.id, versions(&kept)[0]);
    assert!(ann.client.get(&comparison).text().contains(SECRET));
    bob.client.get(&comparison).expect(403);
}

#[test]
fn a_base_from_before_a_share_is_refused() {
    let server = standalone();
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&server.client(), name, &[], &[OWN]));
    let document = path(&format!("todos/{}:kept", ann.id));
    let [hidden, shared] = [SECRET, "bank"].map(|title| ann.client.put(&document, &json!({"title": title})).etag());
    share(&ann.client, "bob", "write", "{user_id}:");

    // The record of this key has the time of the previous change.
    ann.client.request("PUT", &document, &[("idempotency-key", "same")], Some(br#"{"title": "bank"}"#)).expect(200);

    let copy = json!([{"op": "copy", "from": "/title", "path": "/copy"}]);
    let wrong_guess = json!([{"op": "test", "path": "/title", "value": "guess"}]);
    for patch in [&copy, &wrong_guess] {
        bases::write(&bob.client, &document, &hidden, patch).expect(403);
    }
    bases::write(&bob.client, &document, &shared, &copy).expect(200);
    assert_eq!(bob.client.get(&document).json(), json!({"title": "bank", "copy": "bank"}));
}

#[test]
fn a_leaf_gets_nothing_that_was_removed_before_a_share() {
    let cluster = Cluster::start(1, "1h");
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&cluster.admin(), name, &[USE_TOKENS], &[OWN]));
    let key = |name: &str| format!("{}:{name}", ann.id);
    let [gone, again, kept, large] =
        [SECRET, "again", "kept", "large"].map(|name| path(&format!("todos/{}", key(name))));

    // The base of the large document has more parts than it has changes.
    let filler: String =
        (0..40_000_u64).map(|number| format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    for document in [&gone, &again, &kept, &large] {
        ann.client.put(document, &json!({"title": SECRET, "notes": {"pin": SECRET}, "list": [SECRET, 1]})).expect(201);
    }
    ann.client.delete(&gone).expect(200);
    ann.client.delete(&again).expect(200);
    ann.client.put(&kept, &json!({"title": "bank", "list": [1]})).expect(200);
    ann.client.put(&large, &json!({"title": filler})).expect(200);
    share(&ann.client, "bob", "write", "{user_id}:");
    ann.client.put(&again, &json!({"new": true})).expect(201);

    let leaf = Server::start(leaf_setup(&cluster, bob.token(&["leaf"], &["write todos"]).0.token().unwrap()));
    wait_for_keys(&leaf, &[&key("again"), &key("kept"), &key("large")]);
    let local = log_in(&leaf.client(), "bob");

    // Edits merge in both directions.
    for document in [&again, &kept, &large] {
        let mut value = local.get(document).expect(200).json();
        value["bob"] = true.into();
        local.put(&format!("{document}?w=1"), &value).expect(200);
        assert_eq!(ann.client.get(document).json(), value);

        value["ann"] = true.into();
        ann.client.put(document, &value).expect(200);
        wait_until("the leaf has the edit", || local.get(document).json() == value);
    }
    assert!(is_on_disk(&cluster.servers[0].data_dir(), SECRET) && !is_on_disk(&leaf.data_dir(), SECRET));
}

#[test]
fn a_delete_from_before_a_share_reaches_its_receiver_without_the_name() {
    let mut cluster = Cluster::start(3, "1h");
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&cluster.admin(), name, &[USE_TOKENS], &[OWN]));
    let token = bob.token(&["leaf"], &["write todos"]).0;
    let key = format!("{}:1", ann.id);
    let [held, secret] = [key.clone(), format!("{}:{SECRET}", ann.id)].map(|key| path(&format!("todos/{key}")));
    ann.client.put(&held, &json!({})).expect(201);
    cluster::wait_until_equal(&cluster.servers, SPREAD_TIMEOUT);

    // Only the third server has the deletes when Ann shares.
    cluster.servers[..2].iter_mut().for_each(Server::kill);
    let away = cluster.servers[2].client();
    away.put(&secret, &json!({})).expect(201);
    away.delete(&secret).expect(200);
    away.delete(&held).expect(200);
    cluster.servers[2].kill();
    cluster.servers[..2].iter_mut().for_each(Server::restart);
    share(&ann.client, "bob", "write", "{user_id}:");

    let leaf = Server::start(leaf_setup(&cluster, token.token().unwrap()));
    wait_for_keys(&leaf, &[&key]);
    let mut feed = bob.client.changes("?collection=todos", &[]);
    assert_eq!(feed.snapshot().0.len(), 1);

    cluster.servers[2].restart();
    wait_for_keys(&leaf, &[]);
    let next = feed.find(|event| event.name == "reset" || event.data.to_string().contains(SECRET)).unwrap();
    assert_eq!(next.name, "reset");
}

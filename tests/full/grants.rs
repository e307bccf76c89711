//! Grants, shares and quotas beside releases without them, and a quota behind a long backlog.

use serde_json::json;
use steps::grants::{
    OWN, SECRET, USE_TOKENS, User, ann_with, fill, grant, grants, keys, leaf_setup, put, share, two_servers, used,
    wait_for_keys,
};
use steps::leaves::fixture::{Cluster, path, wait_for_status};
use steps::operate::Shell;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::releases::{self, Commit};
use support::{Server, Setup, wait_for, wait_until};

#[test]
fn a_leaf_of_an_earlier_release_holds_all_documents_or_none() {
    releases::with_each(Commit::C4847fd2..Commit::C51b150e7, "grants and an earlier leaf", |old| {
        let cluster = Cluster::start(1, "1h");
        let admin = cluster.admin();
        let ann = User::new(&admin, "ann", &[USE_TOKENS], &["write *"]);
        fill(&admin, &["todos/a:1", "todos/b:1"]);
        let (token, _) = ann.token(&["leaf"], &["write *"]);
        let leaf =
            Server::start(Setup { binary: Some(old.binary.clone()), ..leaf_setup(&cluster, token.token().unwrap()) });
        wait_for_keys(&leaf, &["a:1", "b:1"]);
        ann.set_grants(&admin, &["write todos a:"]);
        fill(&admin, &[format!("todos/{SECRET}")]);
        wait_for_keys(&leaf, &[]);
        assert!(!String::from_utf8_lossy(&cluster.traffic()).contains(SECRET));
    });
}

#[test]
fn a_delete_makes_room_although_the_edits_before_it_take_several_pushes() {
    let mut cluster = Cluster::start(1, "1h");
    let ann = ann_with(&cluster.admin(), &grant("", 1, 1_000_000));
    put(&ann.client, "z").expect(201);
    let leaf = Server::start(leaf_setup(&cluster, ann.token(&["leaf"], &["write todos"]).0.token().unwrap()));
    Shell::on(&leaf).run("knot wait --in-sync");
    cluster.cut();
    put(&leaf.client(), "a").expect(201);
    for n in 10..80 {
        leaf.client().put(&path("todos/z"), &json!({"text": n.to_string().repeat(5_000)})).expect(200);
    }
    // Small changes leave room for `a` in each push, but a server takes only 512 at once.
    let edits: Vec<_> = (0..1_600).map(|n| json!({"key": "z", "value": {"text": n}})).collect();
    leaf.client().post(&path("todos?mode=merge"), &json!(edits)).expect(200);
    leaf.client().delete(&path("todos/z")).expect(200);
    cluster.connect(0);
    leaf.client().post("/api/leaf/retry", &json!({})).expect(200);
    wait_for_status(&leaf, "synced", true);
    wait_for_status(&leaf, "waiting", 0);
    assert_eq!(keys(&ann.client, "todos"), ["a"]);
}

#[test]
fn an_earlier_release_denies_a_grant_with_a_quota_and_keeps_it() {
    releases::with_each(Commit::C51b150e7..Commit::Cef1e0830, "quotas beside a release without them", |release| {
        let servers = two_servers(Some(&release.binary));
        let (new, old) = (servers[0].client(), servers[1].client());
        let ann = ann_with(&new, &grant("", 1, 100));
        let role = format!("/api/roles/{}", ann.role);
        assert_eq!(used(&ann.client), [0, 0]);
        put(&old, "a").expect(201);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        wait_until("the old server denies", || put(&old.with_token(ann.client.token()), "b").status == 403);
        old.put(&role, &json!({"name": "renamed", "grants": old.get(&role).json()["grants"]})).expect(200);
        wait_until("the edit arrives", || new.get(&role).json()["name"] == "renamed");
        put(&ann.client, "b").expect(409);
    });
}

#[test]
fn an_earlier_release_denies_and_cannot_widen() {
    releases::with_each(..Commit::C51b150e7, "grants beside a release without them", |release| {
        let mut setups = Setup::cluster(&["au", "au"]);
        setups[1].binary = Some(release.binary.clone());
        let servers = cluster::start(setups);
        let (new, old) = (servers[0].client(), servers[1].client());
        let ann = User::new(&new, "ann", &[], &["write todos a:"]);
        let root = User::new(&new, "root", &[0, 1001, 1002, USE_TOKENS], &[]);
        let (token, token_path) = root.token(&[], &["read todos a:"]);
        let later = root.client.post("/api/tokens", &json!({"name": "restricted later"})).json();
        let later_path = format!("/api/tokens/{}", later["token_id"].as_str().unwrap());
        root.client.put(&later_path, &json!({"grants": grants(&["read todos a:"])})).expect(200);
        let later = new.with_token(later["token"].as_str());
        fill(&new, &["todos/a:1", "todos/b:1"]);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);

        let owner = old.with_token(root.client.token());
        wait_for("the old server knows the users", SPREAD_TIMEOUT, || {
            (owner.get(&path("todos/a:1")).status == 200).then_some(())
        });
        for path in [&token_path, &later_path] {
            owner.put(path, &json!({"scopes": []})).expect(404);
            owner.put(path, &json!({"scopes": ["read"]})).expect(404);
        }
        let role = format!("/api/roles/{}", ann.role);
        old.put(&role, &json!({"name": "renamed", "permissions": [USE_TOKENS]})).expect(200);
        wait_for("the edit arrives", SPREAD_TIMEOUT, || (new.get(&role).json()["name"] == "renamed").then_some(()));
        assert_eq!(new.get(&role).json()["grants"], grants(&["write todos a:"]));

        for (client, status) in [(&ann.client, 403), (&token, 401), (&later, 401)] {
            for read in [path("todos/a:1"), path("todos/b:1"), path("todos"), "/api/changes".to_owned()] {
                old.with_token(client.token()).get(&read).expect(status);
            }
            old.with_token(client.token()).put(&path("todos/a:1"), &json!({})).expect(status);
            client.get(&path("todos/a:1")).expect(200);
            client.get(&path("todos/b:1")).expect(403);
        }
        owner.delete(&token_path).expect(200);
        wait_for("the revocation arrives", SPREAD_TIMEOUT, || {
            (token.get(&path("todos/a:1")).status == 401).then_some(())
        });
    });
}

#[test]
fn an_earlier_release_denies_shares_and_keeps_them() {
    releases::with_each(..Commit::Cef1e0830, "shares beside a release without them", |release| {
        let servers = two_servers(Some(&release.binary));
        let new = servers[0].client();
        let [ann, bob] = ["ann", "bob"].map(|name| User::new(&new, name, &[], &[OWN]));
        let item = format!("todos/{}:1", ann.id);
        fill(&new, &[&item]);
        share(&ann.client, "bob", "read", "{user_id}:");
        let (old, role) = (servers[1].client(), format!("/api/roles/{}", ann.role));
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        let edit = if release.commit >= Commit::C51b150e7 {
            json!({"name": "renamed", "grants": []})
        } else {
            json!({"name": "renamed"})
        };
        wait_until("the old server edits the role", || old.put(&role, &edit).status == 200);
        old.with_token(bob.client.token()).get(&path(&item)).expect(403);
        wait_until("the edit arrives", || new.get(&role).json()["name"] == "renamed");
        bob.client.get(&path(&item)).expect(200);
    });
}

//! Grants in mixed clusters. A release without grants denies what they allow, and its edits widen nothing.

use serde_json::json;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::releases::{self, Commit};
use support::{Setup, wait_for};

use super::{USE_TOKENS, User, fill, grants};
use crate::leaves::fixture::path;

#[test]
fn an_earlier_release_denies_and_cannot_widen() {
    releases::with_each(..Commit::C51b150e7, "grants beside a release without them", |release| {
        let mut setups: Vec<Setup> = Setup::cluster(&["au", "au"]).into_iter().map(Setup::with_cheap_hashes).collect();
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
fn each_release_with_grants_enforces_those_of_the_other() {
    releases::with_each(Commit::C51b150e7.., "grants beside an earlier release", |release| {
        let mut setups: Vec<Setup> = Setup::cluster(&["au", "au"]).into_iter().map(Setup::with_cheap_hashes).collect();
        setups[1].binary = Some(release.binary.clone());
        let servers = cluster::start(setups);
        fill(&servers[0].client(), &["todos/a:1", "todos/a:2", "todos/b:1"]);
        for (name, author, reader) in [("ann", 0, 1), ("bob", 1, 0)] {
            let user = User::new(&servers[author].client(), name, &[USE_TOKENS], &["write todos a:"]);
            let (token, _) = user.token(&[], &["read todos a:1"]);
            let [session, token] = [&user.client, &token].map(|it| servers[reader].client().with_token(it.token()));
            cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
            wait_for("the token arrives", SPREAD_TIMEOUT, || {
                (token.get(&path("todos/a:1")).status == 200).then_some(())
            });
            token.get(&path("todos/a:2")).expect(403);
            token.put(&path("todos/a:1"), &json!({})).expect(403);
            session.put(&path("todos/a:2"), &json!({"by": name})).expect(200);
            session.get(&path("todos/b:1")).expect(403);
        }
    });
}

//! Servers of earlier releases deny what grants allow, and their edits widen nothing.

use serde_json::json;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Setup, releases, wait_for};

use super::{USE_TOKENS, User, fill, grants, post, quick};
use crate::leaves::fixture::path;

#[test]
fn an_earlier_release_denies_and_cannot_widen() {
    releases::with_each("grants in a mixed cluster", |release| {
        let mut setups: Vec<Setup> = Setup::cluster(&["au", "au"]).into_iter().map(quick).collect();
        setups[1].binary = Some(release.binary.clone());
        let servers = cluster::start(setups);
        let (new, old) = (servers[0].client(), servers[1].client());
        let ann = User::new(&new, "ann", &[], &["write todos a:"]);
        let root = User::new(&new, "root", &[0, 1001, 1002, USE_TOKENS], &[]);
        let (token, token_path) = root.token(&[], &["read todos a:"]);
        let later = post(&root.client, "/api/tokens", &json!({"name": "restricted later"})).json();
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

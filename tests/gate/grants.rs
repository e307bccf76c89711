//! Grants, shares and quotas beside an earlier release that has them.

use serde_json::json;
use steps::grants::{OWN, USE_TOKENS, User, ann_with, fill, grant, put, share, two_servers};
use steps::leaves::fixture::path;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::releases::{self, Commit};
use support::{Setup, wait_for, wait_until};

#[test]
fn a_release_with_quotas_enforces_todays() {
    releases::with_each(Commit::Cef1e0830.., "quotas beside an earlier release", |release| {
        let servers = two_servers(Some(&release.binary));
        let ann = ann_with(&servers[0].client(), &grant("", 1, 100));
        put(&ann.client, "a").expect(201);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);

        let old = servers[1].client().with_token(ann.client.token());
        wait_until("the old server knows the grant", || put(&old, "a").status == 200);
        put(&old, "b").expect(409);
    });
}

#[test]
fn each_release_with_grants_enforces_those_of_the_other() {
    releases::with_each(Commit::C51b150e7.., "grants beside an earlier release", |release| {
        let mut setups = Setup::cluster(&["au", "au"]);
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

#[test]
fn a_release_with_shares_follows_todays() {
    releases::with_each(Commit::Cef1e0830.., "shares beside an earlier release", |release| {
        let servers = two_servers(Some(&release.binary));
        let new = servers[0].client();
        let [ann, bob] = ["ann", "bob"].map(|name| User::new(&new, name, &[], &[OWN]));
        let item = format!("todos/{}:1", ann.id);
        fill(&new, &[&item]);
        share(&ann.client, "bob", "read", "{user_id}:");

        let old = servers[1].client().with_token(bob.client.token());
        let shared = format!("/api/documents/{item}");
        wait_until("the old server follows the share", || old.get(&shared).status == 200);
        old.put(&shared, &json!({})).expect(403);
    });
}

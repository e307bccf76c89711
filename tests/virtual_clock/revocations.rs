//! A change of rights reaches every server and every open stream within two seconds.

use std::fs;
use std::time::Duration;

use knot_node::handle::follow_admin_token;
use serde_json::{Value, json};
use steps::grants::{User, fill};
use support::Client;
use support::accounts::{create_role, create_user, log_in};

use super::clock::Clock;
use super::server::{Server, cluster, standalone};
use crate::documents::feed::{line_of, live};

const DELAY_MAX: Duration = Duration::from_secs(2);

#[test]
fn open_streams_end_with_the_right_to_read_on_every_server() {
    let regions = Regions::start();
    let admin = regions.servers[0].client();
    let role = create_role(&admin, "Reader", &[1001, 1003]);
    let new_reader = |name: &str| {
        let path = format!("/api/users/{}", create_user(&admin, name, &[&role]));
        (path, log_in(&admin.with_token(None), name))
    };

    let (path, ann) = new_reader("ann");
    regions.assert_streams_end(&ann, "a user is deactivated", || {
        admin.put(&path, &json!({"active": false})).expect(200);
    });

    let (path, bob) = new_reader("bob");
    regions.assert_streams_end(&bob, "a user is deleted", || {
        admin.delete(&path).expect(200);
    });

    let (path, cat) = new_reader("cat");
    regions.assert_streams_end(&cat, "a user loses a role", || {
        admin.put(&path, &json!({"roles": []})).expect(200);
    });

    let (_, dan) = new_reader("dan");
    regions.assert_streams_end(&dan, "a session ends", || {
        dan.post("/api/auth/logout", &json!({})).expect(200);
    });

    let (path, eve) = new_reader("eve");
    regions.assert_streams_end(&eve, "a password is changed", || {
        admin.put(&path, &json!({"password": "another horse battery"})).expect(200);
    });

    let (_, gus) = new_reader("gus");
    regions.assert_streams_end(&gus, "a role loses a permission", || {
        admin.put(&format!("/api/roles/{role}"), &json!({"permissions": [1003]})).expect(200);
    });
}

#[test]
fn open_streams_end_with_their_token_on_every_server() {
    let regions = Regions::start();
    let ann = User::new(&regions.servers[0].client(), "ann", &[1001, 1003], &[]).client;
    let new_token = |body: &Value| {
        let created = ann.post("/api/tokens", body).expect(201).json();
        let path = format!("/api/tokens/{}", created["token_id"].as_str().unwrap());
        (path, ann.with_token(created["token"].as_str()))
    };

    let (path, program) = new_token(&json!({"name": "revoked"}));
    regions.assert_streams_end(&program, "a token is revoked", || {
        ann.delete(&path).expect(200);
    });

    let (path, program) = new_token(&json!({"name": "limited"}));
    regions.assert_streams_end(&program, "a token is limited to a collection", || {
        ann.put(&path, &json!({"scopes": ["documents:things"]})).expect(200);
    });

    let lifetime = Duration::from_secs(8);
    let (_, program) = new_token(&json!({"name": "expired", "expires_in_s": lifetime.as_secs()}));
    regions.assert_streams_end(&program, "a token expires", || {
        regions.clock.advance(lifetime - DELAY_MAX);
        program.get("/api/users/whoami").expect(401);
    });
}

#[test]
fn a_logout_ends_the_session_on_every_server() {
    let Regions { servers: [au, gb], clock } = Regions::start();
    let ann = User::new(&au.client(), "ann", &[], &[]).client;
    clock.advance(DELAY_MAX);

    gb.client().with_token(ann.token()).post("/api/auth/logout", &json!({})).expect(200);
    clock.advance(DELAY_MAX);
    ann.get("/api/users/whoami").expect(401);
}

#[test]
fn a_reader_that_loses_one_collection_keeps_the_others() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let admin = server.client();
    let clerk = create_role(&admin, "Clerk", &[0, 1001]);
    let reader = create_role(&admin, "Reader", &[1001]);
    let id = create_user(&admin, "ann", &[&clerk]);

    let ann = log_in(&admin.with_token(None), "ann");
    let mut feed = ann.changes("", &[]);
    assert!(feed.snapshot().0.iter().any(|event| event.data["collection"] == "knot.users"));
    let mut users = ann.changes("?collection=knot.users", &[]);
    users.snapshot();

    admin.put(&format!("/api/users/{id}"), &json!({"roles": [reader]})).expect(200);
    clock.advance(DELAY_MAX);
    assert!(users.all(|event| event.name != "heartbeat"), "the feed of the lost collection goes on");
    ann.get("/api/changes?collection=knot.users").expect_error(403, "permission");

    // The other feed skips a new user, and shows the document that follows.
    let bob = create_user(&admin, "bob", &[]);
    fill(&admin, &["things/marker"]);
    clock.advance(DELAY_MAX);
    let first = feed.find(|event| event.data["key"] == bob.as_str() || event.data["key"] == "marker");
    assert_eq!(first.unwrap().data["key"], "marker");
}

#[test]
fn a_new_grant_resets_an_open_feed() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &["read todos a:"]);
    fill(&admin, &["todos/a:1", "todos/b:1"]);
    let mut feed = ann.client.changes("?collection=todos", &[]);
    assert_eq!(feed.snapshot().0.len(), 1);

    ann.set_grants(&admin, &["read todos a:", "read todos b:"]);
    clock.advance(DELAY_MAX);
    feed.expect("reset");
    assert_eq!(feed.snapshot().0.len(), 2);
}

#[test]
fn a_new_admin_token_ends_the_streams_of_the_old_one() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let folder = tempfile::tempdir().unwrap();
    let follower = follow_admin_token(server.running.handle.clone(), folder.path().to_owned());
    clock.run(async { drop(tokio::spawn(follower)) });
    let mut feed = server.client().changes("", &[]);
    feed.snapshot();

    fs::write(folder.path().join("admin.token"), "another-token\n").unwrap();
    clock.advance(DELAY_MAX);
    assert_eq!(feed.next(), None);
}

/// Two servers in two zones.
struct Regions {
    servers: [Server; 2],
    clock: Clock,
}

impl Regions {
    fn start() -> Self {
        let clock = Clock::new();
        let servers = cluster(&clock, ["zone = 'au'", "zone = 'gb'"]);
        Self { servers, clock }
    }

    /// Checks that `revoke` ends the feeds and page streams of `reader` on both servers.
    fn assert_streams_end(&self, reader: &Client, what: &str, revoke: impl FnOnce()) {
        // The reader's credentials replicate first.
        self.clock.advance(DELAY_MAX);
        let streams = self.servers.each_ref().map(|server| {
            let client = server.client().with_token(reader.token());
            let mut feed = client.changes("", &[]);
            feed.snapshot();
            let mut page = live(&client, "/live?watch=documents");
            line_of(&mut page, &[":"]);
            (feed, page)
        });

        revoke();
        self.clock.advance(DELAY_MAX);

        for (mut feed, mut page) in streams {
            // Account changes may still be delivered.
            assert!(feed.all(|event| event.name != "heartbeat"), "{what}: the feed goes on");
            let last = line_of(&mut page, &["event: gone", ":"]);
            assert_eq!(last.as_deref(), Some("event: gone"), "{what}: the page goes on");
        }
    }
}

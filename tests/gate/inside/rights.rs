//! Who gets in, and for how long.

use serde_json::json;
use support::wait_until;

use super::fixture::{ABROAD, ENTRY, HOST, Person, Space, World};

pub(super) fn origins_and_scopes_are_checked(World { ann, web, servers, podman, .. }: &mut World) {
    let (cookie, bearer) = (format!("__Host-knot={}", ann.token()), format!("Bearer {}", ann.token()));
    for (headers, refusal) in [
        (&[("cookie", &cookie[..]), ("origin", &ann.url)][..], None),
        (&[("cookie", &cookie), ("origin", "http://127.0.0.1:1")], Some(403)),
        (&[("cookie", &cookie), ("origin", "null")], Some(403)),
        (&[("cookie", &cookie)], Some(403)),
        (&[("authorization", &bearer), ("origin", "http://127.0.0.1:1")], Some(403)),
        (&[("origin", &ann.url)], Some(401)),
    ] {
        assert_eq!(ann.upgrade(web, headers).err(), refusal, "{headers:?}");
    }
    let with_token = |scopes: &[&str]| {
        let token = ann.client.post("/api/tokens", &json!({"name": "t", "scopes": scopes})).expect(201).json();
        let person = Person::new(&servers[ENTRY], token["token"].as_str().unwrap().to_owned(), &ann.home);
        (person, format!("/api/tokens/{}", token["token_id"].as_str().unwrap()))
    };
    let (reader, _) = with_token(&["read"]);
    reader.knot(&["logs", "web"]).expect(0);
    reader.knot(&["exec", "web", "--", "true"]).expect_error(4, "scopes do not allow");
    reader.knot(&["cp", "web:/etc/passwd", "passwd"]).expect_error(4, "scopes do not allow");

    // The entry server is frozen, so only the hosting server can act on the revocation.
    let (full, token) = with_token(&[]);
    let (sleeper, at_host) = (full.sleeper("web", "997"), full.at(&servers[HOST], web));
    servers[ENTRY].signal("STOP");
    at_host.client.delete(&token).expect(200);
    wait_until("the command ends", || !web.processes(podman).contains("sleep 997"));
    servers[ENTRY].signal("CONT");
    assert_ne!(sleeper.finish().code, Some(0));
    support::cluster::wait_until_alive(&*servers);
    wait_until("the servers are connected", || ann.knot(&["logs", "web"]).finish().code == Some(0));
}

pub(super) fn guests_enter_only_while_the_owner_admits_them(world: &mut World) {
    let bob = world.person("bob");
    let World { ann, web, servers, podman, .. } = world;
    let (access, bearer) = (web.path("/access"), format!("Bearer {}", bob.token()));
    assert_eq!(bob.upgrade(web, &[("authorization", &bearer)]).err(), Some(404));
    ann.client.post(&web.path("/share"), &json!({"user_id": "bob"})).expect(200);
    for command in [&["logs", "web"][..], &["shell", "web"], &["forward", "web", "0:7"], &["cp", "web:/etc", "etc"]] {
        bob.knot(command).expect_error(4, "shared this space with you, but not its inside");
    }
    bob.knot(&["access", "ann/web", "--guests", "allow"]).expect_error(4, "Manage Spaces");

    // Each of these ends a stream that is open.
    let admit = || assert!(ann.knot(&["access", "web", "--guests", "allow"]).expect(0).contains("may enter"));
    admit();
    assert_eq!(bob.client.get(&access).json(), json!({"guests_may_enter": true, "may_enter": true}));
    let sleeper = bob.sleeper("web", "996");
    ann.knot(&["access", "web", "--guests", "deny"]).expect(0);
    sleeper.expect_error(4, "not its inside");
    admit();
    let owner = ann.sleeper("web", "996");
    ann.client.post(&web.path("/transfer"), &json!({"user_id": "bob"})).expect(200);
    owner.expect_error(4, "you may no longer enter it");
    assert_eq!(bob.client.get(&access).json(), json!({"guests_may_enter": false, "may_enter": true}));
    let sleeper = bob.sleeper("web", "996");
    let second = Person::new(&servers[ENTRY], super::fixture::log_in(&servers[ENTRY], "bob"), &bob.home);
    bob.client.post("/api/auth/logout", &json!({})).expect(200);
    sleeper.expect_error(4, "no longer valid");
    wait_until("the commands end", || !web.processes(podman).contains("sleep 996"));
    // The choice does not return with the space.
    second.client.post(&web.path("/transfer"), &json!({"user_id": "ann"})).expect(200);
    assert_eq!(ann.client.get(&access).json()["guests_may_enter"], false);

    let log = servers[ENTRY].client().get("/api/audit-logs?max-items=1000").expect(200).text();
    for words in [
        r#"ran \"sh\" in the space web"#,
        "opened a shell in the space web",
        "read the log of the space web",
        "connected to port 7 of the space web",
        r#"copied \"/home/tree\" from the space web"#,
        "allowed guests to enter the space web",
    ] {
        assert!(log.contains(words), "{words}");
    }
    assert!(!log.contains("exec sleep"), "arguments may be secret");
}

pub(super) fn a_resident_space_is_entered_only_from_its_zone(World { ann, servers, template_id, .. }: &mut World) {
    let home = Space::create(ann, "homebody", template_id, &json!({"resident": true}));
    home.start(ann, Some("n1"));
    assert_eq!(ann.sh("homebody", "echo here"), "here\n");
    let abroad = ann.at(&servers[ABROAD], &home);
    assert_eq!(abroad.upgrade(&home, &[("authorization", &format!("Bearer {}", ann.token()))]).err(), Some(421));
    abroad.knot(&["shell", &home.id]).expect_error(1, &ann.url);
    let log = servers[ENTRY].client().get("/api/audit-logs?max-items=1000").expect(200).text();
    assert!(log.contains("space.enter of a space in au") && !log.contains("homebody"));
}

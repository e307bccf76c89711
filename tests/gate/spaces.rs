//! The lifecycle of spaces over HTTP, on Podman.

mod lifecycle;
mod networks;

use std::time::Duration;

use serde_json::{Value, json};
use steps::spaces::{act, create_space, servers, space, template, text, user};
use support::podman::{BUSYBOX, IMAGE, Podman};
use support::{Client, wait_for};

const CONTAINER_TIMEOUT: Duration = Duration::from_secs(90);

fn wait_for_state(client: &Client, id: &str, state: &str) -> Value {
    let look = || {
        let reply = client.get(&format!("/api/spaces/{id}"));
        (reply.status == 200).then(|| reply.json())
    };
    let mut last = Value::Null;
    wait_for(&format!("space {id} is {state}"), CONTAINER_TIMEOUT, || {
        last = look()?;
        assert!(state == "failed" || last["state"] != "failed", "{last}");
        (last["state"] == state).then(|| last.clone())
    })
}

#[test]
fn spaces_run_where_assigned_and_move_on_request() {
    let Some(podman) = Podman::start() else { return };
    let socket = podman.socket().display().to_string();
    let mut servers = servers(&[("gb", socket.as_str()), ("gb", socket.as_str()), ("us", "none")]);
    let us = servers[2].client();
    let (_, ann) = user(&us, "ann", &json!({}));
    let id = template(&us, "sleeper", &json!({"zones": ["gb"]}));
    let [web, db] = ["web", "db"].map(|name| {
        create_space(&ann, name, &id, &json!({"zone": "gb", "custom_fields": [{"name": "word", "value": name}]}))
    });
    let have = || {
        let info = us.get("/api/cluster-info").expect(200).json();
        let able = info.as_array()?.iter().filter(|server| server["metadata"]["runtimes"] != "").count();
        (able == 2).then_some(())
    };
    wait_for("two servers that can", CONTAINER_TIMEOUT, have);
    act(&ann, &web, "start", &json!({})).expect(200);
    let runs = wait_for_state(&ann, &web, "running");
    act(&ann, &db, "start", &json!({})).expect(200);
    assert_eq!(wait_for_state(&ann, &db, "running")["node_id"], runs["node_id"], "an owner's spaces stay together");

    let (_, bob) = user(&us, "bob", &json!({}));
    let of_bob = create_space(&bob, "db", &id, &json!({"zone": "gb"}));
    act(&bob, &of_bob, "start", &json!({})).expect(200);
    let other = wait_for_state(&bob, &of_bob, "running");
    assert_ne!(runs["node_id"], other["node_id"], "another owner's go to the least loaded server");
    let containers =
        |space: &str| podman.run(&["ps", "--all", "--quiet", "--filter", &format!("label=knot.space={space}")]);
    let first = containers(&web);
    // Start is idempotent.
    act(&ann, &web, "start", &json!({})).expect(200);
    act(&ann, &web, "start", &json!({"node": runs["node_hostname"]})).expect(200);
    act(&ann, &web, "start", &json!({"node": other["node_hostname"]})).expect_error(409, "the space runs on");
    assert_eq!(
        (space(&ann, &web)["started_at"].clone(), containers(&web)),
        (runs["started_at"].clone(), first.clone())
    );
    assert_eq!(podman.run(&["exec", &first, BUSYBOX, "cat", "/home/words"]), "web");
    // A restart replaces the container and keeps the volume.
    act(&ann, &web, "restart", &json!({})).expect(200);
    let anew = || Some(containers(&web)).filter(|ids| *ids != first && !ids.contains('\n') && !ids.is_empty());
    let second = wait_for("another container", CONTAINER_TIMEOUT, anew);
    wait_for_state(&ann, &web, "running");
    let words = || podman.run(&["exec", &second, BUSYBOX, "cat", "/home/words"]);
    wait_for("what it writes again", CONTAINER_TIMEOUT, || (words() == "web\nweb").then_some(()));
    // There is no automatic failover.
    let name = text(&runs["node_hostname"]);
    let index = servers.iter().position(|server| server.setup.name == name).unwrap();
    servers[index].kill();
    assert!(wait_for_state(&ann, &web, "unreachable")["unreachable_since"].is_i64());
    act(&ann, &web, "start", &json!({})).expect_error(409, "is unreachable");
    act(&ann, &web, "start", &json!({"node": name})).expect_error(409, "cannot run this space");
    act(&ann, &web, "start", &json!({"node": other["node_hostname"]})).expect(200);
    // The volume follows only because both servers share a runtime.
    let moved = wait_for_state(&ann, &web, "running");
    assert_eq!(moved["node_id"], other["node_id"]);
    // The restarted server removes its stale container.
    servers[index].restart();
    let alone =
        || Some(containers(&web)).filter(|ids| !ids.is_empty() && !ids.contains('\n') && !ids.contains(&second));
    wait_for("the end of the container that was left", CONTAINER_TIMEOUT, alone);
    assert_eq!(space(&ann, &web)["state"], "running");
    // Stop keeps the volume, and delete removes it.
    act(&ann, &web, "stop", &json!({})).expect(200);
    wait_for_state(&ann, &web, "stopped");
    let volumes =
        |space: &str| podman.run(&["volume", "ls", "--quiet", "--filter", &format!("label=knot.space={space}")]);
    assert_eq!(volumes(&web), format!("{web}-home"));
    for space in [&web, &db] {
        ann.delete(&format!("/api/spaces/{space}")).expect(200);
        let gone = || (containers(space).is_empty() && volumes(space).is_empty()).then_some(());
        wait_for("the end of all of it", CONTAINER_TIMEOUT, gone);
    }
    let listed = || (ann.get("/api/spaces").expect(200).json()["count"] == 0).then_some(());
    wait_for("an empty list", CONTAINER_TIMEOUT, listed);
}

#[test]
fn a_space_whose_program_ends_or_cannot_start_says_why() {
    let Some(podman) = Podman::start() else { return };
    let server = &servers(&[("au", podman.socket().display().to_string().as_str())])[0];
    let machine = server.client();
    let (_, ann) = user(&machine, "ann", &json!({}));
    for (name, job, said) in [
        (
            "ends",
            format!("image: {IMAGE}\nnetwork: none\ncommand: [{BUSYBOX}, sh, -c, \"exit 3\"]\n"),
            "ended with status 3",
        ),
        ("absent", "image: localhost/knot-none:1\n".to_owned(), "could not be fetched"),
        ("nothing", format!("image: {IMAGE}\nnetwork: none\ncommand: [/bin/nothing]\n"), "/bin/nothing"),
    ] {
        let template = template(&machine, name, &json!({"job": job, "volumes": "", "custom_fields": []}));
        let id = create_space(&ann, name, &template, &json!({}));
        let started = || (act(&ann, &id, "start", &json!({})).status == 200).then_some(());
        wait_for("a server that can", CONTAINER_TIMEOUT, started);
        let failed = wait_for_state(&ann, &id, "failed");
        assert!(failed["failure"].as_str().unwrap().contains(said), "{said}\n{failed}");
    }
    assert!(!server.log().contains("panicked"));
}

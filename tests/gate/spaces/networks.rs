//! The networks of owners take small subnets that nothing else needs.

use serde_json::{Value, json};
use steps::operate::Shell;
use steps::spaces::{act, create_space, template, text, user};
use support::podman::{BUSYBOX, IMAGE, Podman};
use support::{Client, Server, Setup, wait_for};

use super::{CONTAINER_TIMEOUT, wait_for_state};

fn start(owner: &Client, id: &str, state: &str) -> Value {
    let start = || (act(owner, id, "start", &json!({})).status == 200).then_some(());
    wait_for("a server with a runtime", CONTAINER_TIMEOUT, start);
    wait_for_state(owner, id, state)
}

/// The container's address, and its names in its only network.
fn endpoint(podman: &Podman, space_id: &str) -> (String, Value) {
    let container = podman.run(&["ps", "--quiet", "--filter", &format!("label=knot.space={space_id}")]);
    let details: Value = serde_json::from_str(&podman.run(&["inspect", &container])).unwrap();
    let endpoint = details[0]["NetworkSettings"]["Networks"].as_object().unwrap().values().next().unwrap();
    (format!("{}/{}", text(&endpoint["IPAddress"]), endpoint["IPPrefixLen"]), endpoint["Aliases"].clone())
}

#[test]
fn owners_get_the_free_subnets_of_the_range_and_return_them() {
    let Some(podman) = Podman::start_in_own_network() else { return };
    podman.run(&["network", "create", "--subnet", "198.18.7.0/26", "other"]);

    let mut setup = Setup::new("n1", "gb");
    setup.variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
    setup.variables.push(("KNOT_SPACES_NETWORK_RANGE", "198.18.7.0/24".to_owned()));
    let server = Server::start(setup);
    let admin = server.client();
    let job = format!("image: {IMAGE}\ncommand: [{BUSYBOX}, sleep, '600']\nstop_signal: SIGKILL\n");
    let template_id = template(&admin, "box", &json!({"job": job, "volumes": ""}));
    let [ann, bob] = ["ann", "bob"].map(|name| user(&admin, name, &json!({})).1);
    let [of_ann, of_bob] = [&ann, &bob].map(|owner| create_space(owner, "db", &template_id, &json!({})));

    start(&ann, &of_ann, "running");
    let (address, names) = endpoint(&podman, &of_ann);
    assert_eq!(address, "198.18.7.130/25");
    assert!(names.as_array().unwrap().contains(&json!("db")), "{names}");

    let reason = text(&start(&bob, &of_bob, "failed")["reason"]);
    assert!(reason.contains("198.18.7.0/24") && reason.contains("network_range"), "{reason}");

    act(&ann, &of_ann, "stop", &json!({})).expect(200);
    wait_for_state(&ann, &of_ann, "stopped");
    start(&bob, &of_bob, "running");
    assert!(endpoint(&podman, &of_bob).0.ends_with("/25"));
    ann.delete(&format!("/api/spaces/{of_ann}")).expect(200);
    let is_gone = || (ann.get(&format!("/api/spaces/{of_ann}")).status == 404).then_some(());
    wait_for("the deletion of the stopped space", CONTAINER_TIMEOUT, is_gone);
}

#[test]
fn no_two_spaces_answer_to_one_name() {
    let Some(podman) = Podman::start_in_own_network() else { return };
    let mut setup = Setup::new("n1", "gb");
    setup.variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
    let server = Server::start(setup);
    let job = format!("image: {IMAGE}\ncommand: [{BUSYBOX}, sleep, '600']\nstop_signal: SIGKILL\n");
    let template_id = template(&server.client(), "box", &json!({"job": job, "volumes": ""}));
    let (_, ann) = user(&server.client(), "ann", &json!({}));

    let old = create_space(&ann, "db", &template_id, &json!({}));
    start(&ann, &old, "running");
    ann.put(&format!("/api/spaces/{old}"), &json!({"name": "old"})).expect(200);

    let new = create_space(&ann, "db", &template_id, &json!({}));
    let reason = text(&start(&ann, &new, "failed")["reason"]);
    assert!(reason.contains(&format!("{old} was called db")), "{reason}");

    act(&ann, &old, "restart", &json!({})).expect(200);
    start(&ann, &new, "running");
}

#[test]
fn a_server_that_leaves_warns_of_its_spaces_and_its_successor_removes_their_network() {
    let Some(podman) = Podman::start_in_own_network() else { return };
    let mut setups = Setup::cluster(&["gb", "gb"]);
    for setup in &mut setups {
        setup.variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
    }
    let servers = support::cluster::start(setups);
    let job = format!("image: {IMAGE}\ncommand: [{BUSYBOX}, sleep, '600']\nstop_signal: SIGKILL\n");
    let template_id = template(&servers[0].client(), "box", &json!({"job": job, "volumes": ""}));
    let (_, ann) = user(&servers[0].client(), "ann", &json!({}));
    let id = create_space(&ann, "db", &template_id, &json!({}));
    let start_on = |node: &str| {
        let start = || (act(&ann, &id, "start", &json!({"node": node})).status == 200).then_some(());
        wait_for("a start", CONTAINER_TIMEOUT, start);
        wait_for_state(&ann, &id, "running");
    };

    start_on("n1");
    Shell::on(&servers[1]).expect("knot cluster leave --wait", 0, "its spaces (1)");
    wait_for_state(&ann, &id, "unreachable");

    start_on("n0");
    assert_eq!(podman.run(&["network", "ls", "--quiet"]).matches("knot-owner-").count(), 1);
}

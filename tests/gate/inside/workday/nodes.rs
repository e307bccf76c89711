//! The volumes of spaces on Nomad, through the life of their nodes. The token has the manual's policy.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::nomad::Nomad;
use support::{wait_for, wait_until};

use super::team::{IMAGE, Runtime, Team, example, show, template};
use crate::inside::fixture::{Person, Space};

const USER_IMAGE: &str = "localhost/editor:1";

#[test]
fn spaces_with_volumes_stay_with_their_nodes() {
    if !std::env::var("KNOT_TEST_RUNTIMES").is_ok_and(|runtimes| runtimes.contains("nomad")) {
        return;
    }
    let Some(team) = Team::start("nomad") else { return };
    let Runtime::Nomad(nomad) = &team.runtime else { unreachable!("the team was started on Nomad") };

    let editor = an_image_with_a_user_writes_to_its_home(&team, nomad);
    // The first home is that of a stopped space.
    assert_ne!(home(nomad, &editor), home(nomad, &team.web));

    let listed = a_list_reaches_nomad(&team, nomad);
    let neighbour = if home(nomad, &listed) == home(nomad, &editor) { &editor } else { &team.web };
    neighbour.start(&team.ann, None);
    a_silent_node_keeps_work_and_delays_no_deletion(&team.ann, nomad, neighbour, &listed);
    a_restart_by_nomad_is_explained(&team.ann, nomad, neighbour);
    a_lost_volume_is_explained(&team.ann, nomad, neighbour);
    a_cancelled_drain_runs_no_two_containers(&team, nomad);
}

fn an_image_with_a_user_writes_to_its_home(Team { ann, admin, .. }: &Team, nomad: &Nomad) -> Space {
    let script = "mkdir -p /home/dev; echo hello > /home/dev/.profile; chown -R dev /home/dev";
    nomad.docker.run(&["run", "--name", "editor", "--network", "none", IMAGE, "sh", "-c", script]).unwrap();
    nomad.docker.run(&["commit", "--change", "USER dev", "editor", USER_IMAGE]).unwrap();
    ann.knot(&["stop", "web", "--wait"]).expect(0);

    let job = json!({"image": USER_IMAGE, "volumes": ["home:/home/dev"], "command": ["sleep", "9999"]});
    let volumes = json!({"volumes": "volumes:\n  home: {}"});
    let editor = Space::create(ann, "editor", &template(admin, "editor", &job, &volumes), &json!({}));
    editor.start(ann, None);
    assert_eq!(ann.sh("editor", "cd /home/dev && cat .profile && rm .profile && touch note"), "hello\n");

    // Only an empty volume is filled.
    ann.knot(&["restart", "editor", "--wait"]).expect(0);
    assert_eq!(ann.sh("editor", "ls -A /home/dev"), "note\n");
    editor
}

fn a_list_reaches_nomad(Team { ann, admin, .. }: &Team, nomad: &Nomad) -> Space {
    let create = |name: &str, volume_type: &str, settings: &str| {
        let task = json!({
            "Name": "shell", "Driver": "docker", "KillSignal": "SIGKILL",
            "Config": {"image": IMAGE, "args": ["sleep", "9999"]},
            "VolumeMounts": [{"Volume": "files", "Destination": "/files"}],
        });
        let volumes = json!({"files": {"Name": "files", "Type": volume_type, "Source": "files"}});
        let job = json!({"TaskGroups": [{"Name": "space", "Tasks": [task], "Volumes": volumes}]});
        let list = format!("volumes:\n  - {{name: files, {settings}}}");
        let more = json!({"platform": "nomad", "job": job.to_string(), "volumes": list});
        Space::create(ann, name, &template(admin, name, &json!({}), &more), &json!({}))
    };

    for (name, volume_type, settings, words) in [
        ("ceph", "csi", "plugin_id: ceph, secrets: {key: a}", "no CSI plugin named: ceph"),
        ("mixed", "csi", "type: host", "write the same type"),
        ("foreign", "host", "namespace: default", "not in the namespace of its job"),
    ] {
        create(name, volume_type, settings);
        ann.knot(&["start", name, "--wait"]).expect_error(1, words);
    }

    let listed = create("listed", "host", "capacity_min: 1G, parameters: {uid: 1500, gid: 7, mode: 0750}");
    listed.start(ann, None);
    assert_eq!(ann.sh("listed", "stat -c '%u %g %a' /files"), "1500 7 750\n");
    let id = volume(nomad, &listed).unwrap()["ID"].take();
    let details = nomad.admin.get(&format!("/v1/volume/host/{}?namespace=spaces", id.as_str().unwrap())).json();
    assert_eq!(details["RequestedCapacityMinBytes"], 1 << 30);
    listed
}

/// Both spaces are on one node.
fn a_silent_node_keeps_work_and_delays_no_deletion(ann: &Person, nomad: &Nomad, kept: &Space, deleted: &Space) {
    let node = home(nomad, kept);
    ann.sh(&kept.name, "touch /tmp/unsaved");

    nomad.silence(&node);
    kept.wait_until(ann, "unreachable");
    let reason = show(ann, &kept.name)["reason"].take();
    assert!(reason.as_str().unwrap().contains(&format!("its node {node} does not respond")), "{reason}");
    ann.knot(&["start", &kept.name, "--wait"]).expect_error(1, "may still run there");

    ann.knot(&["exec", &kept.name, "--", "true"]).expect_error(1, "may still run there");

    ann.knot(&["stop", &deleted.name, "--wait"]).expect_error(0, "can run until that node is back");
    ann.knot(&["start", &deleted.name, "--wait"]).expect_error(1, "which does not respond");
    ann.knot(&["delete", &deleted.name]).expect(0);
    wait_until("the deletion", || ann.client.get(&deleted.path("")).status == 404);
    assert!(volume(nomad, deleted).is_some());

    an_outage_of_the_api_fails_no_waiting_space(ann, nomad, kept);
    nomad.resume(&node);
    kept.wait_until(ann, "running");
    wait_until("the same container", || {
        ann.knot(&["exec", &kept.name, "--", "test", "-e", "/tmp/unsaved"]).finish().code == Some(0)
    });
    assert_eq!(show(ann, &kept.name)["last_failure"], Value::Null);
    wait_until("the volume is deleted", || volume(nomad, deleted).is_none());
}

fn an_outage_of_the_api_fails_no_waiting_space(ann: &Person, nomad: &Nomad, space: &Space) {
    /// The server fails a pending start within four rounds of 5 s.
    const OUTAGE: Duration = Duration::from_secs(22);

    nomad.set_policy("namespace \"*\" { policy = \"deny\" }");
    let began = Instant::now();
    wait_for("the end of the outage", 2 * OUTAGE, || {
        let shown = ann.client.get(&space.path("")).json();
        assert_eq!(shown["state"], "unreachable", "{shown}");
        (began.elapsed() > OUTAGE && shown["reason"].as_str()?.contains("container runtime")).then_some(())
    });
    nomad.set_policy(example("hcl"));
}

fn a_restart_by_nomad_is_explained(ann: &Person, nomad: &Nomad, space: &Space) {
    let allocation = ann.sh(&space.name, "printf $NOMAD_ALLOC_ID");
    let sleeper = ann.sleeper(&space.name, "600");
    nomad.admin.post(&format!("/v1/client/allocation/{allocation}/restart"), &json!({})).expect(200);
    sleeper.expect_error(6, "lost its container");
    wait_until("the reason", || {
        show(ann, &space.name)["reason"].as_str().is_some_and(|reason| reason.starts_with("it runs in a new container"))
    });

    ann.knot(&["restart", &space.name, "--wait"]).expect(0);
    assert_eq!(show(ann, &space.name)["reason"], Value::Null);
}

fn a_lost_volume_is_explained(ann: &Person, nomad: &Nomad, space: &Space) {
    ann.knot(&["stop", &space.name, "--wait"]).expect(0);
    let id = volume(nomad, space).unwrap()["ID"].take();
    nomad.admin.delete(&format!("/v1/volume/host/{}?namespace=spaces", id.as_str().unwrap())).expect(200);
    ann.knot(&["start", &space.name, "--wait"]).expect_error(0, "got an empty one");
}

fn a_cancelled_drain_runs_no_two_containers(Team { ann, admin, .. }: &Team, nomad: &Nomad) {
    let script = "echo begin >> /log/runs; trap 'sleep 7; echo end >> /log/runs; exit' TERM; sleep 9999 & wait";
    let job =
        json!({"image": IMAGE, "volumes": ["log:/log"], "command": ["sh", "-c", script], "stop_signal": "SIGTERM"});
    let volumes = json!({"volumes": "volumes:\n  log: {}"});
    let slow = Space::create(ann, "slow", &template(admin, "slow", &job, &volumes), &json!({}));
    slow.start(ann, None);

    let allocation = format!("/v1/allocation/{}?namespace=spaces", ann.sh("slow", "printf $NOMAD_ALLOC_ID"));
    let drain = format!("/v1/node/{}/drain", volume(nomad, &slow).unwrap()["NodeID"].as_str().unwrap());
    nomad.admin.post(&drain, &json!({"DrainSpec": {"Deadline": -1}})).expect(200);
    wait_until("the stop", || nomad.admin.get(&allocation).json()["DesiredStatus"] == "stop");
    nomad.admin.post(&drain, &json!({"DrainSpec": null, "MarkEligible": true})).expect(200);

    wait_until("the new container", || {
        show(ann, "slow")["reason"].as_str().is_some_and(|reason| reason.starts_with("it runs in a new container"))
    });
    assert_eq!(ann.sh("slow", "cat /log/runs"), "begin\nend\nbegin\n");
}

fn volume(nomad: &Nomad, space: &Space) -> Option<Value> {
    nomad.list("volumes?type=host&").into_iter().find(|volume| volume["Name"].as_str().unwrap().contains(&space.id))
}

/// The name of the node that has the space's volume.
fn home(nomad: &Nomad, space: &Space) -> String {
    let node_id = volume(nomad, space).unwrap()["NodeID"].take();
    let node = nomad.list("nodes?").into_iter().find(|node| node["ID"] == node_id).unwrap();
    node["Name"].as_str().unwrap().to_owned()
}

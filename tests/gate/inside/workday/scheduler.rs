//! What only Nomad does.

use std::fs;

use serde_json::json;
use support::wait_until;

use super::team::{IMAGE, Runtime, Team, example, show, template};
use crate::inside::fixture::{HOST, Space, spawn};

pub(super) fn a_job_file_runs_and_follows_a_drain(Team { ann, bob, admin, runtime, .. }: &mut Team) {
    fs::write(ann.home.join("job.yaml"), example("yaml").replace("alpine:3", IMAGE)).unwrap();
    spawn(
        ann.command(support::knot()).env("KNOT_TOKEN", admin.token().unwrap()).args(["template", "apply", "job.yaml"]),
    )
    .expect(0);
    let created =
        ann.knot(&["create", "file", "--template", "scheduled", "--field", "branch=a\"\nb", "--start", "--wait"]);
    let Runtime::Nomad(nomad) = runtime else { return created.expect_error(6, "has Nomad") };
    let nomad = &*nomad;
    created.expect(0);
    assert_eq!(ann.sh("file", "echo \"$BRANCH\" | tee /root/note"), "a\"\nb\n");
    ann.knot(&["stop", "file", "--wait"]).expect(0);
    ann.knot(&["start", "file", "--wait"]).expect(0);

    let place = || bob.knot(&["exec", "web", "--", "sh", "-c", "printf $NOMAD_ALLOC_ID"]).finish().stdout;
    let before = String::from_utf8(place()).unwrap();
    let drain = |allocation: &str| {
        let node = nomad.admin.get(&format!("/v1/allocation/{allocation}")).json()["NodeID"].take();
        let path = format!("/v1/node/{}", node.as_str().unwrap());
        nomad.admin.post(&format!("{path}/drain"), &json!({"DrainSpec": {"Deadline": -1}})).expect(200);
        move || nomad.admin.post(&format!("{path}/drain"), &json!({"MarkEligible": true})).expect(200)
    };
    let undo = drain(&before);
    wait_until("the space has moved", || Some(place()).is_some_and(|now| !now.is_empty() && now != before.as_bytes()));
    undo();
    // A space with a volume waits for its node.
    let has_note = || ann.knot(&["exec", "file", "--", "test", "-s", "/root/note"]).finish().code == Some(0);
    wait_until("the space has its volume", has_note);
    // The first drain may have left the same reason, since a command works before the record says so.
    wait_until("the space runs", || show(ann, "file")["state"] == "running");
    let undo = drain(&ann.sh("file", "printf $NOMAD_ALLOC_ID"));
    wait_until("the reason", || {
        show(ann, "file")["reason"].as_str().is_some_and(|it| it.contains("its volumes are on the node"))
    });
    assert_eq!(show(ann, "file")["state"], "starting");
    undo();
    wait_until("the space has its volume again", has_note);
    wait_until("the cause", || show(ann, "file")["reason"].as_str().is_some_and(|it| it.contains("drained its node")));

    let id = show(ann, "file")["space_id"].as_str().unwrap().to_owned();
    let is_listed = |route: &str| json!(nomad.list(route)).to_string().contains(&id);
    assert!(is_listed("jobs?") && is_listed("volumes?type=host&"));
    ann.knot(&["delete", "file"]).expect(0);
    wait_until("nothing is left", || !is_listed("jobs?") && !is_listed("volumes?type=host&"));
}

pub(super) fn nomads_refusals_reach_the_user(Team { ann, admin, runtime, servers, .. }: &mut Team) {
    let Runtime::Nomad(nomad) = runtime else { return };
    let elsewhere = "job \"a\" {\n namespace = \"default\"\n task \"b\" { driver = \"docker\" }\n}";
    for (name, job, more, words) in [
        ("huge", json!({"memory": "9000G"}), json!({}), "memory is exhausted"),
        ("wrong", json!({}), json!({"platform": "nomad", "job": "job {"}), "did not parse the job"),
        ("foreign", json!({}), json!({"platform": "nomad", "job": elsewhere}), "Permission denied"),
        ("mighty", json!({"privileged": true}), json!({}), "privileged mode is disabled"),
    ] {
        let space = Space::create(ann, name, &template(admin, name, &job, &more), &json!({}));
        ann.knot(&["start", name, "--wait"]).expect_error(1, words);
        assert!(nomad.list(&format!("jobs?prefix=knot-{}&", space.id)).iter().all(|job| job["Status"] == "dead"));
    }

    let with_token = servers[HOST].setup.variables.clone();
    servers[HOST].kill();
    servers[HOST].configure(|setup| setup.variables.retain(|(name, _)| *name != "KNOT_NOMAD_TOKEN"));
    servers[HOST].restart();
    wait_until("the missing token", || {
        show(ann, "web")["reason"].as_str().is_some_and(|it| it.contains("check `token`"))
    });
    assert_eq!(show(ann, "web")["state"], "unreachable");

    servers[HOST].kill();
    servers[HOST].configure(|setup| setup.variables = with_token);
    servers[HOST].restart();
    wait_until("the space runs again", || show(ann, "web")["state"] == "running");
}

//! What one user does in a space.

use std::fs;
use std::io::Write as _;

use serde_json::json;
use steps::leaves::fixture::TIMEOUT;
use support::{wait_for, wait_until};

use super::team::{Team, show, template};
use crate::inside::fixture::{A_WHILE, HOST, Space, noise, spawn};

/// Its two spaces idle while the other parts run.
pub(super) fn traffic_and_postponements_move_an_idle_stop(Team { ann, admin, .. }: &mut Team) {
    let template_id = template(admin, "brief", &json!({}), &json!({"idle_timeout": 1}));
    let stop_after = |space: &Space, time: i64| {
        let announced = || ann.client.get(&space.path("")).json()["auto_stop"]["at"].as_i64();
        wait_for("a later stop", TIMEOUT, || announced().filter(|at| *at > time))
    };
    let [kept, idle] = ["kept", "idle"].map(|name| Space::create(ann, name, &template_id, &json!({})));
    ann.knot(&["postpone", "kept"]).expect_error(6, "none is planned");
    kept.start(ann, None);
    let first = stop_after(&kept, 0);
    ann.knot(&["postpone", "kept", "--by", "2d"]).expect_error(1, "24 hours");
    ann.knot(&["postpone", "kept", "--by", "2h"]).expect(0);
    assert_eq!((stop_after(&kept, first + 60_000) - first + 30_000) / 60_000, 120);

    idle.start(ann, None);
    let first = stop_after(&idle, 0);
    let busy = ann.knot(&["exec", "idle", "--", "sh", "-c", "while echo; do sleep 1; done"]);
    stop_after(&idle, first + 5_000);
    drop(busy);

    // A request that gets no answer counts too. This service echoes only the first byte.
    ann.sh("idle", "setsid nc -ll -p 9 -e /bin/sh -c 'head -c 1; sleep 600' >/dev/null 2>&1 &");
    let (_forward, address) = crate::inside::ports::forward(ann, "idle", 9);
    let mut connection = crate::inside::ports::connect(address);
    crate::inside::ports::echo(&mut connection, b"?");
    connection.write_all(b"a slow query").unwrap();
    stop_after(&idle, stop_after(&idle, 0) + 20_000);
}

pub(super) fn an_idle_space_has_stopped(Team { ann, .. }: &mut Team) {
    let (_log, path) = (
        ann.knot(&["logs", "idle", "--follow"]),
        format!("/api/spaces/{}", show(ann, "idle")["space_id"].as_str().unwrap()),
    );
    wait_for("the idle stop", 3 * TIMEOUT, || {
        std::thread::sleep(A_WHILE);
        (ann.client.get(&path).json()["state"] == "stopped").then_some(())
    });
    assert_eq!(show(ann, "idle")["reason"], "it was stopped because of its template's idle timeout");
    assert_eq!(show(ann, "kept")["state"], "running");
}

pub(super) fn commands_logs_and_ports_work(Team { ann, .. }: &mut Team) {
    let (mut command, data) =
        (ann.knot(&["exec", "web", "--", "sh", "-c", "cat; echo bad >&2; exit 7"]), noise(2 << 20));
    command.stdin().write_all(&data).unwrap();
    let finished = command.finish();
    assert!(finished.code == Some(7) && finished.stderr == "bad\n" && finished.stdout == data, "{}", finished.stderr);
    // The command exits while its reader is behind.
    let slowly = r#""$0" space exec web -- head -c 12000000 /dev/zero < /dev/null | (sleep 2; wc -c)"#;
    assert_eq!(spawn(ann.command("sh").args(["-c", slowly]).arg(support::knot())).expect(0), "12000000\n");
    let log = ann.knot(&["logs", "web"]).finish();
    assert_eq!((log.code, &log.stdout[..], &log.stderr[..]), (Some(0), &b"one\n"[..], "two\n"));
    let following = ann.knot(&["logs", "web", "--follow"]);
    ann.sh("web", "echo three > /proc/1/fd/1");
    following.wait_for("three");
    assert_eq!(ann.knot(&["logs", "web", "--tail", "1"]).expect(0), "three\n");
    let (_forward, address) = crate::inside::ports::forward(ann, "web", 7);
    crate::inside::ports::echo(&mut crate::inside::ports::connect(address), b"hello");
    let published = show(ann, "web")["ports"].take();
    assert!(published[0]["container_port"] == 7 && published[1].is_null(), "{published}");
}

pub(super) fn copies_belong_to_the_user_and_outlive_a_restart(Team { ann, bob, .. }: &mut Team) {
    fs::create_dir_all(ann.home.join("tree/deep")).unwrap();
    fs::write(ann.home.join("tree/deep/data"), noise(1 << 20)).unwrap();
    bob.knot(&["cp", "tree", "web:/tmp"]).expect(0);
    assert_eq!(bob.sh("web", "stat -c %u:%g /tmp/tree /tmp/tree/deep/data"), "1500:1500\n1500:1500\n");
    bob.knot(&["cp", "web:/none", "none"]).expect_error(5, "no file or folder /none");
    bob.knot(&["cp", "tree", "web:/none/tree"]).expect_error(5, "no file or folder /none/");
    ann.sh("web", "ln -s /dev /devices");
    if ann.knot(&["cp", "tree", "web:/devices/shm"]).finish().code == Some(0) {
        ann.sh("web", "test -f /dev/shm/tree/deep/data");
    }

    ann.knot(&["cp", "tree", "web:/home/renamed"]).expect(0);
    ann.knot(&["edit", "web", "--name", "other"]).expect(0);
    ann.knot(&["restart", "other", "--wait"]).expect(0);
    ann.knot(&["edit", "other", "--name", "web"]).expect(0);
    ann.knot(&["cp", "web:/home/renamed", "back"]).expect(0);
    ann.knot(&["cp", "web:/home/renamed/deep/data", "back"]).expect(0);
    assert!(
        ["back/deep/data", "back/data"].iter().all(|name| fs::read(ann.home.join(name)).unwrap() == noise(1 << 20))
    );
}

pub(super) fn a_shell_has_the_environment_of_the_image(Team { ann, bob, .. }: &mut Team) {
    for (person, name) in [(ann, "root"), (bob, "dev")] {
        let mut shell = person.knot(&["shell", "web"]);
        shell.stdin().write_all(b"echo $(go) $USER $SHELL $LANG\n").unwrap();
        assert_eq!(shell.expect(0), format!("compiled {name} /bin/sh C.UTF-8\n"));
    }
}

pub(super) fn a_terminal_resumes_through_another_server(Team { ann, web, servers, .. }: &mut Team) {
    let session = ["shell", "web", "--session", "work"];
    let mut first = ann.knot(&session);
    let job =
        b"kept=7; echo $(stty size) be''fore; until [ -e /tmp/go ]; do sleep 0.1; done; echo mean''while; rm /tmp/go\n";
    first.stdin().write_all(job).unwrap();
    first.wait_for("24 80 before");
    drop(first);
    ann.sh("web", "touch /tmp/go; while [ -e /tmp/go ]; do sleep 0.1; done");
    let second = ann.at(&servers[HOST], web).knot(&session);
    second.wait_for("before\r\nmeanwhile");
    let mut third = ann.knot(&session);
    second.expect_error(1, "resumed in another window");
    third.stdin().write_all(b"exit $kept\n").unwrap();
    third.expect(7);
}

pub(super) fn a_failure_has_its_reason_and_last_lines(Team { ann, admin, .. }: &mut Team) {
    // Nomad attaches its collector of logs only after the start.
    let job = json!({"command": ["sh", "-c", "echo last words; sleep 4; exit 3"]});
    let space = Space::create(ann, "broken", &template(admin, "broken", &job, &json!({})), &json!({}));
    ann.knot(&["start", "broken"]).expect(0);
    wait_until("the failure", || ann.client.get(&space.path("")).json()["state"] == "failed");
    let failure = show(ann, "broken")["last_failure"].take();
    assert!(
        failure["reason"].as_str().unwrap().contains("status 3") && failure["last_lines"] == json!(["last words"]),
        "{failure}"
    );
}

//! Disconnects, stalls and crashes.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};

use serde_json::json;
use steps::keys::{NEW, reload_keys};
use support::cluster::{JOIN_TIMEOUT, wait_for_status};
use support::podman::Podman;
use support::{Server, wait_until};

use super::fixture::{A_WHILE, ENTRY, HOST, Person, Space, World};
use super::ports;

/// Each `sleep 80N` ends with a hangup, and each `sleep 81N` escapes it in another way.
const FAMILY: &str = "(env -i sleep 801 &)
sleep 802 &
setsid sleep 811 &
(trap '' HUP; exec sleep 812) > /dev/null 2>&1 &
exec env -i sleep 803";

pub(super) fn disconnect(by: &Person, space: &Space, podman: &Podman) {
    let count = |words: &str| space.processes(podman).lines().filter(|line| line.contains(words)).count();
    by.sh(&space.name, "sleep 700 > /dev/null 2>&1 &");
    let other = by.sleeper(&space.name, "701");
    let mut cut = by.knot(&["exec", &space.name, "--", "sh", "-c", "cat && touch /tmp/complete # reader"]);
    cut.stdin().write_all(b"a part").unwrap();
    cut.wait_for("a part");
    drop(cut);
    wait_until("the reader has ended", || count("# reader") == 0);
    by.sh(&space.name, "test ! -e /tmp/complete");
    let family = by.knot(&["exec", &space.name, "--", "sh", "-c", FAMILY]);
    wait_until("all have started", || {
        let processes = space.processes(podman);
        [801, 802, 803, 811, 812]
            .iter()
            .all(|number| processes.lines().any(|line| line.starts_with(&format!("sleep {number}"))))
    });
    drop(family);
    wait_until("all have ended", || count("sleep 80") == 0);
    assert_eq!((count("sleep 700"), count("sleep 701")), (1, 1), "other streams keep their processes");
    drop(other);
    wait_until("the other has ended", || count("sleep 701") == 0);
    assert_eq!(count("sleep 81"), 2, "detached processes run on");
}

pub(super) fn a_disconnect_hangs_up_as_ssh_does(World { ann, web, podman, servers, .. }: &mut World) {
    disconnect(ann, web, podman);
    let descriptors = |server: &Server| fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().count();
    let (processes, before) = (web.processes(podman).lines().count(), servers.iter().map(descriptors).sum::<usize>());
    for _ in 0..12 {
        let (mut socket, _) = ann.open(web, &json!({"type": "exec", "command": ["true"]}));
        assert_eq!(socket.event(), json!({"type": "exit", "code": 0}));
    }
    wait_until("nothing is left", || {
        // Other activity opens a few files too.
        web.processes(podman).lines().count() <= processes
            && servers.iter().map(descriptors).sum::<usize>() < before + 8
    });
}

pub(super) fn a_stalled_reader_blocks_the_writer(World { ann, web, podman, .. }: &mut World) {
    let flood = "while head -c 1048576 /dev/zero; do echo >> /tmp/megabytes; done # flood";
    let (mut socket, _) = ann.open(web, &json!({"type": "exec", "command": ["sh", "-c", flood]}));
    let mut last = 0;
    wait_until("the writer blocks", || {
        std::thread::sleep(A_WHILE);
        socket.send(&json!({"type": "eof"}));
        let now: usize = ann.sh("web", "cat /tmp/megabytes | wc -l").trim().parse().unwrap();
        // Most of what fits is in the buffers of the kernel's sockets.
        assert!(now < 64, "{now} MB are buffered");
        std::mem::replace(&mut last, now) == now && now > 0
    });
    drop(socket);
    wait_until("the writer ends", || !web.processes(podman).contains("# flood"));
}

pub(super) fn a_command_ends_after_a_restart_of_the_runtime(World { ann, web, podman, .. }: &mut World) {
    let sleeper = ann.sleeper("web", "996");
    podman.stop_service();
    assert_ne!(sleeper.finish().code, Some(0));
    podman.start_service();
    wait_until("the command ends", || !web.processes(podman).contains("sleep 996"));
    wait_until("the runtime is found", || ann.knot(&["exec", "web", "--", "true"]).finish().code == Some(0));
}

pub(super) fn streams_outlast_the_session_between_two_servers(World { ann, servers, web, .. }: &mut World) {
    let mut command = ann.knot(&["exec", "web", "--", "cat"]);
    let (_forward, address) = ports::forward(ann, "web", 7);
    let mut connection = ports::connect(address);
    let mut check = |word: &str| {
        command.stdin().write_all(word.as_bytes()).unwrap();
        command.wait_for(word);
        ports::echo(&mut connection, word.as_bytes());
    };
    check("begun ");

    let old = servers[HOST].setup.cluster.as_ref().unwrap().keys[0].clone();
    for keys in [&[&old, NEW][..], &[NEW, &old], &[NEW]] {
        for server in servers.iter_mut() {
            reload_keys(server, keys);
        }
    }
    check("rotated ");

    servers[HOST].while_suspended(|| {
        wait_for_status(&servers[ENTRY], "n1", "failed", JOIN_TIMEOUT);
    });
    check("resumed");
    assert_eq!(command.expect(0), "begun rotated resumed");
    web.wait_until(ann, "running");
}

pub(super) fn streams_end_with_the_hosting_server(World { ann, web, podman, servers, .. }: &mut World) {
    let sleeper = ann.sleeper("web", "995");
    let parent = ann.knot(&["exec", "web", "--", "sh", "-c", "sleep $((990 + 3)) & echo begun; cat # parent"]);
    parent.wait_for("begun");
    let (_forward, address) = ports::forward(ann, "web", 7);
    let mut connection = ports::connect(address);
    ports::echo(&mut connection, b"before");
    servers[HOST].kill();
    assert_eq!(connection.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset, "a cut is no normal end");
    sleeper.expect_error(3, "the connection to the space's server was lost");
    ann.knot(&["logs", "web"]).expect_error(3, "the space's server");
    assert!(web.processes(podman).contains("sleep 995"));
    wait_until("a command ends with its input", || !web.processes(podman).contains("# parent"));
    assert!(web.processes(podman).contains("sleep 993"));
    servers[HOST].restart();
    wait_until("the abandoned command ends", || !web.processes(podman).contains("sleep 995"));
    assert!(web.processes(podman).contains("sleep 700"), "what a finished command has left running stays");

    wait_until("the servers are connected", || ann.knot(&["logs", "web"]).finish().code == Some(0));
    let sleeper = ann.sleeper("web", "994");
    assert!(servers[ENTRY].stop().success());
    sleeper.expect_error(3, "the server is shutting down");
    wait_until("the command ends", || !web.processes(podman).contains("sleep 994"));
}

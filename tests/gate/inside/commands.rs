//! `knot space logs`, `exec` and `shell`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use serde_json::json;
use support::podman::BUSYBOX;
use support::wait_until;
use tokio_tungstenite::tungstenite::Message;

use super::fixture::{ABROAD, HOST, Space, World, noise, spawn, template};
use super::ports;

pub(super) fn logs_are_read_and_followed(World { ann, .. }: &mut World) {
    let following = ann.knot(&["logs", "web", "--follow"]);
    following.wait_for("one\ntwo\n");
    let all = ann.knot(&["logs", "web"]).finish();
    assert_eq!((all.code, &all.stdout[..], &all.stderr[..]), (Some(0), &b"one\n"[..], "two\n"));
    ann.sh("web", "echo three > /proc/1/fd/1");
    following.wait_for("three");
    let last = ann.knot(&["logs", "web", "--tail", "1"]).finish();
    assert_eq!((&last.stdout[..], &last.stderr[..]), (&b"three\n"[..], ""));
    ann.sh("web", "for piece in f ou 'r\n' fi ve; do printf \"$piece\"; sleep 0.1; done > /proc/1/fd/1");
    following.wait_for("five");
    assert_eq!(ann.knot(&["logs", "web", "--tail", "2"]).expect(0), "four\nfive");
    assert_eq!(ann.knot(&["logs", "web", "--tail", "99"]).expect(0), "one\nthree\nfour\nfive");
    let rest = ann.knot(&["logs", "web", "--tail", "1", "--follow"]);
    rest.wait_for("five");
    ann.sh("web", "echo ' six' > /proc/1/fd/1");
    rest.wait_for("six");
    assert_eq!(rest.text(), "five six\n");
}

pub(super) fn a_follower_gets_the_last_lines_of_a_container(World { ann, servers, job, .. }: &mut World) {
    let script = "until [ -e /tmp/go ]; do sleep 0.1; done; seq 30000; exit 1";
    let job = json!({"image": job["image"], "command": ["/bin/sh", "-c", script]});
    let space = Space::create(ann, "ending", &template(&servers[0].client(), "ending", &job, &json!({})), &json!({}));
    space.start(ann, Some("n1"));
    let (_, first) = ann.open(&space, &json!({"type": "logs", "follow": true}));
    assert_eq!(first["type"], "ready", "an empty log can be followed");
    let following = ann.knot(&["logs", "ending", "--follow"]);
    ann.sh("ending", "echo begun > /proc/1/fd/1");
    following.wait_for("begun");
    // The container may end before the command has reported its code.
    ann.knot(&["exec", "ending", "--", "touch", "/tmp/go"]).finish();
    let lines: Vec<String> = (1..=30_000).map(|number| format!("{number}\n")).collect();
    assert!(following.expect(0) == format!("begun\n{}", lines.concat()));
    assert_eq!(ann.knot(&["logs", "ending", "--follow", "--tail", "100"]).expect(0), lines[29_900..].concat());
}

pub(super) fn a_command_has_input_two_outputs_and_an_exit_code(World { ann, servers, web, .. }: &mut World) {
    let data = noise(3 << 20);
    for person in [ann.clone(), ann.at(&servers[HOST], web), ann.at(&servers[ABROAD], web)] {
        let mut command = person.knot(&["exec", "web", "--", "sh", "-c", "cat; echo \"$0\" >&2; exit 7", "-a $b"]);
        command.stdin().write_all(&data).unwrap();
        let finished = command.finish();
        assert_eq!((finished.code, &finished.stderr[..]), (Some(7), "-a $b\n"));
        assert!(finished.stdout == data);
    }
    ann.knot(&["exec", "web", "--", "no-such-program"]).expect_error(127, "no-such-program");
    let listed = ann.knot(&["exec", "web", "--", "/bin/ps", "-o", "pid,ppid,args"]).expect(0);
    assert_eq!(listed.matches("pid,ppid,args").count(), 1, "`pgrep -f` would find more than it should: {listed}");
    let group = "trap '' USR1; kill -USR1 0; kill -0 -$$ && echo leads; exit 5";
    assert_eq!(ann.knot(&["exec", "web", "--", "sh", "-c", group]).expect(5), "leads\n");
    assert!(ann.knot(&["exec", "web", "--", "/bin/env"]).expect(0).lines().any(|line| line == "node.kind=single"));
    // These bytes begin a frame in the runtime's other format.
    let raw = ann.knot(&["exec", "web", "--tty", "--", "sh", "-c", r"sleep 0.2; printf '\1\0\0\0\77\0\0\0end'"]);
    assert_eq!(raw.expect(0), "\x01\0\0\0?\0\0\0end");
    let mut script = ann.knot(&["shell", "web"]);
    script.stdin().write_all(b"tty; exit 4").unwrap();
    assert_eq!(script.expect(4), "not a tty\n");
}

/// Podman drops the output that is on its way when it cannot deliver input.
pub(super) fn unread_input_does_not_cut_the_output(World { ann, .. }: &mut World) {
    let script = r#"yes | "$0" space exec web -- head -c 3000000 /dev/zero | (sleep 0.3; wc -c)"#;
    for _ in 0..3 {
        let finished = spawn(ann.command("sh").args(["-c", script]).arg(support::knot())).finish();
        assert_eq!((String::from_utf8_lossy(&finished.stdout).trim(), &finished.stderr[..]), ("3000000", ""));
    }
    let mut early = ann.knot(&["exec", "web", "--", "true"]);
    early.stdin().write_all(b"never read").unwrap();
    early.expect(0);
}

pub(super) fn a_shell_has_a_terminal_that_follows_the_window(World { ann, podman, .. }: &mut World) {
    let session = format!(
        "tty > tty; stty rows 30 cols 100; stty -g > before; '{}' space shell web; echo code=$?; stty -g > after",
        support::knot().display()
    );
    let mut terminal = spawn(ann.command("script").args(["-qefc", &session, "/dev/null"]).env("TERM", "vt100"));
    terminal.wait_for("# ");
    terminal.stdin().write_all(b"echo \"$TERM $(stty size)\"\r").unwrap();
    terminal.wait_for("vt100 30 100");
    // Ctrl-P recalls that line, and would be held back if it began Podman's sequence for detaching.
    let typed = terminal.text().matches("$(stty size)").count();
    terminal.stdin().write_all(b"\x10").unwrap();
    wait_until("the recalled line", || terminal.text().matches("$(stty size)").count() > typed);
    let watch =
        b"\x15until [ \"$(stty size)\" = '41 132' ]; do sleep 0.1; done; sh -c 'echo re''sized; exec sleep 999'\r";
    terminal.stdin().write_all(watch).unwrap();
    let tty = fs::read_to_string(ann.home.join("tty")).unwrap();
    podman.with_paused_monitors(|| {
        for change in [["rows", "41"], ["cols", "132"]] {
            spawn(Command::new("stty").args(["-F", tty.trim()]).args(change)).expect(0);
            // This takes longer than the resize, so both sizes end up in the monitor's queue.
            ann.sh("web", "true");
        }
    });
    terminal.wait_for("resized");
    // Ctrl-C goes to the program in the space, and the shell prompts again.
    let prompts = terminal.text().matches("# ").count();
    terminal.stdin().write_all(b"\x03").unwrap();
    wait_until("a prompt", || terminal.text().matches("# ").count() > prompts);
    terminal.stdin().write_all(b"exit 3\r").unwrap();
    terminal.wait_for("code=3");
    terminal.expect(0);
    assert_eq!(fs::read(ann.home.join("before")).unwrap(), fs::read(ann.home.join("after")).unwrap());
}

pub(super) fn a_terminal_that_resumes_on_a_busy_host_keeps_its_size(World { ann, podman, .. }: &mut World) {
    let session = ["shell", "web", "--session", "busy"];
    let mut first = ann.knot(&session);
    first.stdin().write_all(b"echo $(stty size) be''fore\n").unwrap();
    first.wait_for("24 80 before");
    drop(first);

    let mut second = None;
    podman.with_paused_monitors(|| {
        let resumed = ann.knot(&session);
        resumed.wait_for("before");
        // This takes longer than the redraw, so both of its sizes end up in the monitor's queue.
        ann.sh("web", "sleep 0.2");
        second = Some(resumed);
    });

    let mut second = second.unwrap();
    second.stdin().write_all(b"until sleep 0.1; [ \"$(stty size)\" = '24 80' ]; do :; done; exit 7\n").unwrap();
    second.expect(7);
}

pub(super) fn bad_messages_get_a_clear_error(World { ann, web, template_id, .. }: &mut World) {
    for (open, reason, words) in [
        (json!({"type": "dance"}), "invalid", "unknown variant `dance`"),
        (json!({"type": "logs", "folow": true}), "invalid", "unknown field `folow`"),
        (json!({"type": "exec", "command": []}), "invalid", "the command is empty"),
        (json!({"type": "exec", "command": ["a\0b"]}), "invalid", "no zero byte"),
        (json!({"type": "shell", "terminal": {"columns": 0, "rows": 1}}), "invalid", "at least one column"),
        (json!({"type": "forward", "port": 0}), "invalid", "between 1 and 65535"),
        (json!({"type": "forward", "port": 9}), "failed", "nothing listens on port 9"),
        (json!({"type": "download", "path": "/none"}), "not_found", "no file or folder /none"),
    ] {
        let (mut socket, mut event) = ann.open(web, &open);
        if event["type"] == "ready" {
            event = socket.event();
        }
        assert!(event["reason"] == reason && event["message"].as_str().unwrap().contains(words), "{open}: {event}");
    }
    let mut socket = ann.socket(web);
    socket.0.send(Message::binary(&b"ls"[..])).unwrap();
    assert_eq!(socket.event()["message"], "the first message must be text");
    let (mut socket, _) = ann.open(web, &json!({"type": "logs", "follow": true}));
    socket.0.send(Message::binary(vec![0; (256 << 10) + 1])).unwrap();
    assert_eq!(socket.event()["message"], "a message has more than 262144 bytes");
    ann.client.get(&web.path("/stream")).expect_error(426, "only accepts WebSockets");
    Space::create(ann, "new", template_id, &json!({}));
    ann.knot(&["shell", "new"]).expect_error(6, "never been started");
    ann.knot(&["shell", "none"]).expect_error(5, "no space is named none");
}

pub(super) fn an_image_needs_no_shell(World { ann, podman, servers, .. }: &mut World) {
    let root = ann.home.join("bare");
    fs::create_dir(&root).unwrap();
    fs::copy(BUSYBOX, root.join("busybox-only")).unwrap();
    podman.import(&root, "localhost/bare:1");
    let command = ["/busybox-only", "nc", "-ll", "-p", "7", "-e", "/busybox-only", "cat"];
    let job = json!({"image": "localhost/bare:1", "command": command});
    let limit = json!({"max_uptime": 14, "max_uptime_unit": "minute"});
    let bare = Space::create(ann, "bare", &template(&servers[0].client(), "bare", &job, &limit), &json!({}));
    bare.start(ann, Some("n1"));
    assert_eq!(ann.knot(&["exec", "bare", "--", "/busybox-only", "echo", "12"]).expect(0), "12\n");
    ann.knot(&["shell", "bare"]).expect_error(1, "the image has no /bin/sh");
    if rustix::process::geteuid().is_root() {
        let (_forward, address) = ports::forward(ann, "bare", 7);
        ports::echo(&mut ports::connect(address), b"no program helps");
        let sleeper = ann.knot(&["exec", "bare", "--", "/busybox-only", "sleep", "999"]);
        wait_until("the command runs", || bare.processes(podman).contains("sleep 999"));
        drop(sleeper);
        wait_until("the command ends", || !bare.processes(podman).contains("sleep 999"));
    }
}

/// Uses the space of [`an_image_needs_no_shell`], whose template has a maximum uptime.
pub(super) fn a_terminal_is_warned_of_an_auto_stop(World { ann, .. }: &mut World) {
    let terminal = ann.knot(&["exec", "bare", "--tty", "--", "/busybox-only", "sleep", "900"]);
    terminal.wait_for("minutes because of its template's maximum uptime");
    assert!(terminal.text().starts_with("knot: this space stops in "), "{}", terminal.text());
}

pub(super) fn input_that_would_block_is_awaited_and_unreadable_input_fails(World { ann, .. }: &mut World) {
    let cat = |input: Stdio| {
        let mut command = ann.command(support::knot());
        command.args(["space", "exec", "web", "--", "cat"]).stdin(input);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let (reader, mut writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&reader, true).unwrap();
    writer.write_all(b"1").unwrap();
    let mut running = cat(reader.into());
    running.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    writer.write_all(b"2").unwrap();
    drop(writer);
    assert_eq!(running.wait_with_output().unwrap().stdout, b"2");

    let folder = cat(fs::File::open("/").unwrap().into()).wait_with_output().unwrap();
    assert!(!folder.status.success() && String::from_utf8_lossy(&folder.stderr).contains("cannot read standard input"));
}

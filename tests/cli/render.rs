//! `knot render` against real servers.

mod language;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

use serde_json::json;
use steps::mirror::{PATIENCE, start};
use steps::operate::Shell;
use steps::render::{Background, put, read};
use support::cluster::wait_until_equal;
use support::{Server, Setup, TOKEN, process, wait_for};

use crate::documents::mirror::api_token;

const VALUE: &str = "{{ doc('c', 'k').v }}";

/// A shell on the server's machine, with the template `t`.
fn with_template(server: &Server, template: &str) -> Shell {
    let shell = Shell::on(server);
    fs::write(shell.path("t"), template).unwrap();
    shell
}

fn options(servers: &[Server]) -> String {
    let urls: Vec<String> = servers.iter().map(|server| server.setup.url()).collect();
    format!("--server {} --token {TOKEN}", urls.join(","))
}

#[track_caller]
fn wait_for_file(shell: &Shell, name: &str, text: &str) {
    wait_for(&format!("{name} is {text:?}"), PATIENCE, || (read(shell, name) == text).then_some(()));
}

/// Reads a process id from the file `name`, and waits until that process has ended.
fn wait_for_end_of(shell: &Shell, name: &str) {
    let pid = read(shell, name).trim().parse().unwrap();
    wait_for("the process has ended", PATIENCE, || process::has_ended(pid).then_some(()));
}

#[test]
fn the_file_is_replaced_only_if_it_differs_and_keeps_its_mode_owner_and_link() {
    let server = Server::start(Setup::alone());
    let shell = with_template(&server, VALUE);
    let render = "knot render t --out link --exec 'cat link >> seen'";
    put(&server, "k", &json!({"v": "$(touch owned)"}));
    fs::create_dir(shell.path("real")).unwrap();
    symlink("real/out", shell.path("link")).unwrap();
    shell.expect(&format!("umask 027; {render}"), 0, "link written");
    let out = shell.path("real/out");
    let first = fs::metadata(&out).unwrap();
    assert_eq!(first.mode() & 0o777, 0o640);
    shell.expect(&format!("{render} --json"), 0, r#"{"changed":false,"file":"link"}"#);
    assert_eq!(fs::metadata(&out).unwrap().ino(), first.ino());

    fs::set_permissions(&out, Permissions::from_mode(0o440)).unwrap();
    // Only root may do this.
    let _ = chown(&out, Some(12), Some(34));
    let (before, reader) = (fs::metadata(&out).unwrap(), File::open(&out).unwrap());
    put(&server, "k", &json!({"v": 2}));
    shell.run(render);
    let after = fs::metadata(&out).unwrap();
    assert_eq!((after.mode(), after.uid(), after.gid()), (before.mode(), before.uid(), before.gid()));
    assert_eq!(std::io::read_to_string(reader).unwrap(), "$(touch owned)", "an open file does not change");
    assert_eq!([read(&shell, "seen"), shell.run("ls -A real")], ["$(touch owned)2", "out\n"]);
    assert!(shell.path("link").is_symlink() && !shell.path("owned").exists());

    shell.expect("knot render t --out t", 2, "it is the template");
    shell.expect("knot render t --out real", 2, "not a regular file");
    shell.expect("knot render t --out none/out", 2, "its folder does not exist");
    shell.expect("knot render t --watch", 2, "--out");
}

#[test]
fn a_failed_command_stays_owed_and_a_slow_one_is_stopped() {
    let server = Server::start(Setup::alone());
    let shell = with_template(&server, "text");
    shell.expect("knot render t --out out --exec 'exit 7'", 1, "the command failed (exit status: 7)");
    let slow = "--exec 'trap \"\" TERM; sleep 600 & echo $! > pid; wait'";
    shell.expect(&format!("knot render t --out out {slow} --exec-timeout 3s"), 1, "did not end within 3s");
    wait_for_end_of(&shell, "pid");
    for signal in ["TERM", "INT"] {
        let line = format!("knot render t --out out --watch --exec 'sleep 600 & echo $! > {signal}; wait'");
        let mut watch = Background::start(&shell, &line);
        wait_for("the command runs", PATIENCE, || read(&shell, signal).find('\n'));
        watch.signal(signal);
        assert_eq!(watch.exit_code(), Some(0));
        wait_for_end_of(&shell, signal);
    }
    for _ in 0..2 {
        shell.expect("knot render t --out out --exec 'echo ran >> runs'", 0, "out unchanged");
    }
    assert_eq!(read(&shell, "runs"), "ran\n");
}

#[test]
fn a_watch_retries_its_command_and_never_overlaps_it() {
    let server = Server::start(Setup::alone());
    let shell = with_template(&server, VALUE);
    put(&server, "k", &json!({"v": "first"}));
    shell.run("mkfifo gate");
    let command = "test -e allowed && { cat out >> seen; cat gate; cat out >> seen; }";
    let watch =
        Background::start(&shell, &format!("knot render t -o out --watch --exec '{command}' --exec-timeout 5m"));
    watch.wait_for_log("retrying in 1s");
    shell.run("touch allowed");
    wait_for_file(&shell, "seen", "first");
    // The command is waiting, so this burst leads to one more run.
    (0..=20).for_each(|number| put(&server, "k", &json!({"v": number})));
    fs::write(shell.path("gate"), "").unwrap();
    wait_for_file(&shell, "seen", "firstfirst20");
    fs::write(shell.path("gate"), "").unwrap();
    wait_for_file(&shell, "seen", "firstfirst2020");
    wait_for("no child is left", PATIENCE, || (!process::has_children(watch.child.id())).then_some(()));
}

#[test]
fn a_watch_follows_what_the_template_uses_and_keeps_the_last_good_file() {
    let server = Server::start(Setup::alone());
    let shell = with_template(&server, "{{ doc('c', doc('c', 'choice').key).v }}");
    let watch = Background::start(&shell, "knot render t --out out --watch --exec 'cat out >> seen'");
    watch.wait_for_log("t:1:");
    assert!(!shell.path("out").exists());
    put(&server, "a", &json!({"v": "a1"}));
    put(&server, "choice", &json!({"key": "a"}));
    wait_for_file(&shell, "seen", "a1");
    // The output stays the same, so the command does not run.
    put(&server, "a", &json!({"v": "a1", "other": 1}));
    put(&server, "b", &json!({"v": "b1"}));
    put(&server, "choice", &json!({"key": "b"}));
    wait_for_file(&shell, "seen", "a1b1");
    let logged = watch.log().matches("warning").count();
    put(&server, "b", &json!({}));
    wait_for("it warns", PATIENCE, || (watch.log().matches("warning").count() > logged).then_some(()));
    assert_eq!(read(&shell, "out"), "b1");
    put(&server, "b", &json!({"v": "b2"}));
    wait_for_file(&shell, "seen", "a1b1b2");

    fs::write(shell.path("t"), "{% if").unwrap();
    watch.signal("HUP");
    watch.wait_for_log("keeping the previous template");
    fs::write(shell.path("t"), "new").unwrap();
    watch.signal("HUP");
    wait_for_file(&shell, "seen", "a1b1b2new");
}

#[test]
fn changes_that_never_pause_are_rendered() {
    let server = Server::start(Setup::alone());
    let shell = with_template(&server, "{{ doc('c', 'k').v > 0 }}");
    put(&server, "k", &json!({"v": 0}));
    let _watch = Background::start(&shell, "knot render t --out out --watch --delay 500ms");
    wait_for_file(&shell, "out", "false");
    let mut numbers = 1..;
    wait_for("it renders", PATIENCE, || {
        put(&server, "k", &json!({"v": numbers.next()}));
        (read(&shell, "out") == "true").then_some(())
    });
}

#[test]
fn a_watch_outlasts_failovers_an_outage_and_an_empty_new_server() {
    let mut servers = start(["au"; 3]);
    let shell = Shell::new();
    fs::write(shell.path("t"), "[{{ docs('c') | map(attribute='key') | join }}]").unwrap();
    put(&servers[0], "a", &json!({}));
    wait_until_equal(&servers, PATIENCE);
    let render = format!("knot render t --out out {}", options(&servers));
    let watch = Background::start(&shell, &format!("{render} --watch --exec 'cat out >> seen'"));
    wait_for_file(&shell, "seen", "[a]");
    servers[0].kill();
    put(&servers[2], "b", &json!({}));
    wait_for_file(&shell, "seen", "[a][ab]");
    wait_until_equal(&servers[1..], PATIENCE);
    servers[1..].iter_mut().for_each(Server::kill);
    shell.expect(&render, 3, "cannot reach");

    let blank = Server::start(Setup { name: "new".to_owned(), ..servers[0].setup.clone() });
    watch.wait_for_log("it has not met its cluster");
    shell.expect(&render, 1, "it has not met its cluster");
    drop(blank);
    servers[1..].iter_mut().for_each(Server::restart);
    put(&servers[1], "c", &json!({}));
    wait_for_file(&shell, "seen", "[a][ab][abc]");
}

#[test]
fn a_watch_waits_for_its_server_refuses_damage_and_ends_without_access() {
    let mut server = Server::start(Setup::alone());
    let shell = with_template(&server, "{{ docs('c') | length }}");
    let (token, revoke) = api_token(&server);
    for key in ["ann", "bob"] {
        put(&server, key, &json!({"text": format!("this is {key}")}));
    }
    assert!(server.stop().success());
    let mut watch = Background::start(&shell, &format!("knot render t --out out --watch --token {token}"));
    watch.wait_for_log("cannot reach");
    support::erase(&server.data_dir(), "this is ann");
    server.restart();
    watch.wait_for_log("cannot give a complete result");
    assert!(!shell.path("out").exists());
    // The server refuses the write until it has given the damaged version up.
    let rewrite = || server.client().put("/api/documents/c/ann", &json!({})).status < 300;
    wait_for("the document is written again", PATIENCE, || rewrite().then_some(()));
    wait_for_file(&shell, "out", "2");
    revoke();
    assert_eq!(watch.exit_code(), Some(4));
    assert_eq!(read(&shell, "out"), "2");
}

#[test]
fn a_render_shows_the_write_of_the_command_before_it_or_fails() {
    let [mut a, mut b] = start(["au"; 2]);
    let shell = Shell::new();
    fs::write(shell.path("t"), "{{ docs('c') | length }}").unwrap();
    put(&a, "first", &json!({}));
    wait_until_equal([&a, &b], PATIENCE);
    let options = format!("--server {},{} --token {TOKEN}", a.setup.url(), b.setup.url());
    b.kill();
    shell.run(&format!("knot doc put c/second {{}} {options}"));
    a.kill();
    b.restart();
    shell.expect(&format!("knot render t {options}"), 1, "");
    a.restart();
    let watch =
        Background::start(&shell, &format!("knot render t --out out --watch --exec 'cat out >> seen' {options}"));
    wait_for_file(&shell, "seen", "2");
    drop(watch);
}

#[test]
fn a_file_that_fails_the_check_never_replaces_the_good_one() {
    let server = Server::start(Setup::alone());
    let shell = with_template(&server, VALUE);
    let render =
        r#"knot render t --out out --check 'cd / && grep -q good "$1" && grep -q good' --exec 'cat out >> seen'"#;
    put(&server, "k", &json!({"v": "good"}));
    shell.expect(render, 0, "out written");
    put(&server, "k", &json!({"v": "bad"}));
    shell.expect(render, 1, "did not pass --check");
    shell.expect("knot render t --out out --check 'sleep 99' --exec-timeout 100ms", 1, "does not mention");
    assert!(!shell.run("ls -A").contains(".knot-"));
    let watch = Background::start(&shell, &format!("{render} --watch"));
    watch.wait_for_log("did not pass --check");
    assert_eq!(read(&shell, "out"), "good");
    put(&server, "k", &json!({"v": ", good again"}));
    wait_for_file(&shell, "seen", "good, good again");
}

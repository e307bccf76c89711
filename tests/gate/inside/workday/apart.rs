//! What keeps users apart.

use std::fs;
use std::io::Write as _;

use serde_json::json;
use steps::leaves::fixture::create;
use support::wait_until;

use super::team::{Runtime, Team, show, template};
use crate::inside::fixture::{ENTRY, HOST, Person, Space, spawn};

pub(super) fn a_bare_name_changes_no_space_of_another_user(Team { ann, admin, servers, .. }: &mut Team) {
    let manager = Person::new(&servers[ENTRY], admin.token().unwrap().to_owned(), &ann.home);
    for command in
        [&["delete", "broken"][..], &["stop", "broken"], &["transfer", "broken", "bob"], &["cp", "tree", "broken:/"]]
    {
        manager.knot(command).expect_error(5, "write ann/broken");
    }
    let line = format!("'{}' space delete ann/broken", support::knot().display());
    for (answer, code) in [("n\n", 2), ("y\n", 0)] {
        assert_eq!(show(&manager, "broken")["state"], "failed");
        let mut terminal = spawn(manager.command("script").args(["-qefc", &line, "/dev/null"]));
        terminal.wait_for("Delete the space ann/broken and its volumes?");
        terminal.stdin().write_all(answer.as_bytes()).unwrap();
        terminal.expect(code);
    }
}

pub(super) fn users_do_not_reach_each_other(Team { ann, bob, runtime, .. }: &mut Team) {
    let address = ann.sh("web", "hostname -i");
    let fetch = format!("wget -q -Y off -O - http://{}/", address.split_whitespace().last().unwrap());
    assert!(ann.sh(if matches!(runtime, Runtime::Nomad(_)) { "web" } else { "kept" }, &fetch).starts_with("GET /"));
    assert_eq!(bob.sh("web", &format!("timeout 3 {fetch}; true")), "");
}

pub(super) fn a_former_member_cannot_start_a_space(Team { bob, admin, .. }: &mut Team) {
    let group = create(admin, "groups", "group_id", &json!({"name": "production"}));
    let account = format!("/api/users/{}", show(bob, "web")["user_id"].as_str().unwrap());
    admin.put(&account, &json!({"groups": [group]})).expect(200);
    let space =
        Space::create(bob, "deploy", &template(admin, "deploy", &json!({}), &json!({"groups": [group]})), &json!({}));
    admin.put(&account, &json!({"groups": []})).expect(200);
    for client in [&bob.client, admin] {
        client.post(&space.path("/start"), &json!({})).expect_error(403, "none of its template's groups");
    }
}

pub(super) fn a_template_switches_ways_off(Team { bob, admin, .. }: &mut Team) {
    let knot = |words: &[&str]| {
        spawn(bob.command(support::knot()).env("KNOT_TOKEN", admin.token().unwrap()).args(words)).expect(0)
    };
    let apply = |text: &str| {
        fs::write(bob.home.join("plain.toml"), text).unwrap();
        knot(&["template", "apply", "plain.toml"])
    };
    let usual = knot(&["template", "export", "plain"]);
    assert!(apply(&usual).contains("unchanged"));
    for (key, command) in [
        ("with_terminal", &["shell", "web"][..]),
        ("with_ssh", &["ssh-proxy", "web.bob.knot"]),
        ("with_run_command", &["exec", "web", "--", "true"]),
    ] {
        assert!(apply(&usual.replace(&format!("{key} = true"), &format!("{key} = false"))).contains(key));
        assert!(knot(&["template", "export", "plain"]).contains(&format!("{key} = false")));
        bob.knot(command).expect_error(4, key);
    }
    apply(&usual);
    // The CLI of an earlier release sends this for the same file.
    let path = format!("/api/templates/{}", show(bob, "web")["template_id"].as_str().unwrap());
    let mut earlier = admin.get(&path).json();
    earlier
        .as_object_mut()
        .unwrap()
        .retain(|key, _| key != "template_id" && key != "with_own_ports" && !key.starts_with("idle_"));
    earlier["with_run_command"] = json!(false);
    admin.put(&path, &earlier).expect(200);
    bob.sh("web", "true");
}

/// Each `sleep 90N` of Bob's is found in another way.
pub(super) fn work_outlives_a_connection_but_not_the_right(Team { ann, bob, servers, .. }: &mut Team) {
    let sleepers = || {
        let listed = ann.knot(&[
            "exec",
            "web",
            "--",
            "sh",
            "-c",
            "ps -o args | sed -n 's/^sleep \\(90.\\)$/\\1/p' | sort | xargs",
        ]);
        String::from_utf8(listed.finish().stdout).unwrap()
    };
    ann.knot(&["access", "web", "--guests", "allow"]).expect(0);
    ann.sh("web", "sleep 900 > /dev/null 2>&1 &");
    bob.sh("ann/web", "(trap '' HUP; env -i setsid /bin/sh -c 'exec sleep 901' & wait) > /dev/null 2>&1 &");
    let mut shell = bob.knot(&["exec", "ann/web", "--tty", "--", "sh", "-i"]);
    shell
        .stdin()
        .write_all(b"(trap '' HUP; exec sleep 902) & (setsid su -c 'exec sleep 903' dev &); sleep 904\n")
        .unwrap();
    wait_until("all run", || sleepers() == "900 901 902 903 904\n");
    drop(shell);
    wait_until("the foreground job ends", || sleepers() == "900 901 902 903\n");
    servers[HOST].kill();
    servers[HOST].restart();
    wait_until("the rest runs on", || sleepers() == "900 901 902 903\n");
    ann.knot(&["unshare", "web"]).expect(0);
    wait_until("only the owner's runs", || sleepers() == "900\n");
}

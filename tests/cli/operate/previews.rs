//! A preview reports what the real run then does.

use serde_json::{Value, json};
use steps::operate::Shell;
use support::{START_TIMEOUT, Server, Setup, free_port, wait_for};

/// A start that is not refused would never end.
const START: &str = "timeout 60 knot server";
const CHECK: &str = "knot server --check";

#[test]
fn check_refuses_what_a_start_refuses() {
    let mut server = Server::start(Setup::cluster(&["au"]).remove(0));
    let shell = Shell::on(&server);
    let same_port = format!("KNOT_CLUSTER_BIND_ADDR={}", server.address());
    let cases = [(same_port.as_str(), 1, "change `bind_addr`"), ("KNOT_LOG_FILTER=a=b=c", 2, "KNOT_LOG_FILTER")];
    for (variable, code, words) in cases {
        shell.expect(&format!("{variable} {CHECK}"), code, words);
    }
    server.stop();
    for (variable, code, words) in cases {
        shell.expect(&format!("{variable} {CHECK}"), code, words);
        shell.expect(&format!("{variable} {START}"), code, words);
    }
    shell.run("ln -s unmounted a; mkdir -p b c/cert.pem; touch b/segments");
    for (folder, line) in ["a", "b", "c"].into_iter().flat_map(|folder| [(folder, CHECK), (folder, START)]) {
        shell.expect(&format!("KNOT_TLS_USE_TLS=true KNOT_DATA_DIR={folder} {line}"), 1, "error");
    }
}

#[test]
fn check_refuses_a_leaf_on_the_data_of_a_server() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    shell.run(r#"echo '{"name": "php", "job": "image: php"}' | knot template apply -"#);
    // The template is only in the journal.
    server.kill();
    server.configure(|setup| {
        setup.extra = format!("[server.origin]\nserver = 'http://127.0.0.1:{}'\ntoken = 't'\n", free_port())
    });
    for line in [CHECK, START] {
        shell.expect(line, 1, "which a leaf would delete");
    }
}

#[test]
fn check_gives_the_warnings_of_the_next_start() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    server.client().put("/api/zones/au/documents/d/x", &json!({})).expect(201);
    let hidden = "no longer serves the documents of zone au";
    shell.expect(&format!("KNOT_ZONE=gb {CHECK}"), 0, hidden);
    server.stop();
    assert!(!shell.run(CHECK).contains("warning"));
    shell.expect(&format!("KNOT_NAME=n2 {CHECK}"), 0, "another name");
    shell.run(&format!("rm {:?}", server.data_dir().join("node.key")));
    server.configure(|setup| setup.zone = "gb".to_owned());
    let report = shell.run(CHECK);
    server.restart();
    for words in [hidden, "node.key has changed"] {
        assert!(report.contains(words), "{report}");
        wait_for(words, START_TIMEOUT, || server.log().contains(words).then_some(()));
    }
    server.stop();
    shell.expect(CHECK, 0, "documents of zone au are in the data folder");
}

#[test]
fn a_template_check_names_the_change_or_the_refusal() {
    let server = Server::start(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    let templates = || server.client().get("/api/templates").json();
    for (template, code, planned, done) in [
        (json!({"name": "php", "job": "image: php"}), 0, "would create", "created the template php"),
        (json!({"name": "php", "job": "image: php"}), 0, "would change nothing", "is unchanged"),
        (json!({"name": "php", "description": "new"}), 0, "would change the template php: description", "changed"),
        (json!({"name": "PHP", "job": "image: php"}), 6, "template name", "template name"),
    ] {
        let (before, apply) = (templates(), format!("echo '{template}' | knot template apply -"));
        shell.expect(&format!("{apply} --check"), code, planned);
        assert_eq!(templates(), before);
        shell.expect(&apply, code, done);
    }
}

#[test]
fn a_dry_run_of_a_delete_needs_the_right_to_delete() {
    let server = Server::start(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    shell.run("knot doc put things/a {}; knot group create staff");
    shell.expect("knot doc delete things --prefix a --dry-run", 0, "1 to delete");
    shell.expect("knot doc delete things --prefix a --yes", 0, "1 deleted");
    for flag in ["--dry-run", "--yes"] {
        shell.expect(&format!("knot doc delete knot.groups --prefix '' {flag}"), 4, "error");
    }
}

#[test]
fn a_forced_init_lists_the_settings_that_change() {
    let shell = Shell::new();
    shell.run(
        "knot init --name n1 --zone au --new-cluster --listen 127.0.0.1:3000; sed -i 's/^#history/history/' knot.toml",
    );
    shell.expect("cp knot.toml copy; knot init --config copy --force", 0, "warning: server.history is no longer set");
    let report: Value = shell.run("knot init --force --name n1 --zone gb --url http://a --json").parse().unwrap();
    let changes = json!([
        "server.cluster.key is no longer set; it was a secret",
        "server.history is no longer set; it was \"30d\"",
        "server.url is now \"http://a\"; it was not set",
        "server.zone is now \"gb\"; it was \"au\"",
    ]);
    assert_eq!(report["changes"], changes);
    shell.expect("echo 'broken = ' > knot.toml; knot init --force", 0, "none of its settings are kept");
}

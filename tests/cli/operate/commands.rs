//! What all commands share: values that begin with a dash, closed pipes, and the choice of a token.

use std::fs;
use std::process::Stdio;

use serde_json::json;
use steps::operate::Shell;
use support::{START_TIMEOUT, Server, Setup, free_port, wait_for};

const LOG_IN: &str = "echo 'correct horse battery' | knot login ann --password-stdin";

fn closed() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

fn with_user() -> (Server, Shell) {
    let extra = "[server.accounts]\nreveal_tokens = true\n".to_owned();
    let server = Server::start(Setup { extra, ..Setup::new("n1", "au") });
    let shell = Shell::on(&server);
    shell.run("echo 'correct horse battery' | knot user create ann --admin --password-stdin");
    shell.run(LOG_IN);
    (server, shell)
}

#[test]
fn tokens_keys_and_names_may_begin_with_a_dash() {
    for token in ["-RIiu-YrkRCRn3efg0nnVAy08EOHeohlFB3y0w4SofU=", "--Iiu-YrkRCRn3efg0nnVAy08EOHeohlFB3y0w4SofU"] {
        let server = Server::start(Setup { token: Some(token.to_owned()), ..Setup::new("n1", "-au") });
        let (shell, at) = (Shell::new(), format!("--server {} --token {token}", server.setup.url()));
        shell.run(&format!("echo '{{}}' | knot doc put -c1/-k - --zone -au {at}"));
        server.client().get("/api/zones/-au/documents/-c1/-k").expect(200);
        shell.expect(&format!("knot doc list {at} --prefix -k --zone -au -- -c1"), 0, "-k");
        shell.expect(&format!("knot doc list -c1 --zone -au --after -a {at}"), 0, "-k");
    }
    let (shell, key) = (Shell::new(), "-123456789abcdefghijklmnopqrstuV");
    shell.run(&format!("knot init --name -a --zone -b --key {key} --listen 127.0.0.1:{}", free_port()));
    // No server runs, so only the file changes.
    shell.expect(&format!("knot cluster keys add {}", key.replace('V', "W")), 3, "was updated");
}

#[test]
fn an_option_is_never_taken_for_a_value() {
    let shell = Shell::new();
    for line in [
        "doc import x.csv --collection --dry-run",
        "doc import x.csv --collection --dryrun",
        "doc delete things --yes --prefix --dry-run",
        "doc get a/b --token --json",
        "doc watch -json",
        "doc watch -x",
    ] {
        shell.expect(&format!("knot {line} --server http://127.0.0.1:{}", free_port()), 2, "error:");
    }
}

#[test]
fn a_closed_pipe_changes_neither_the_work_nor_the_exit_code() {
    let (server, shell) = with_user();
    let rows: String = (0..600).map(|id| format!("{{\"id\":{id}}}\nbroken\n")).collect();
    fs::write(shell.path("rows.jsonl"), rows).unwrap();
    for (line, code) in [
        ("knot doc import rows.jsonl", 1),
        ("KNOT_DATA_DIR=other knot server --check", 1),
        ("knot doc put a/b {} --replicas 1 --timeout 1", 1),
        ("knot doc get a/absent", 5),
        ("knot token create lost", 1),
        ("knot backup create -", 1),
        ("knot doc export rows", 0),
        ("knot doc watch rows", 0),
        ("KNOT_MISSPELLED=1 knot doc list rows", 0),
    ] {
        assert_eq!(
            shell.command(line).stdout(closed()).stderr(closed()).status().unwrap().code(),
            Some(code),
            "{line}"
        );
    }
    server.client().get("/api/documents/rows/599").expect(200);
    #[cfg(target_os = "linux")]
    shell.expect("knot doc get a/b > /dev/full", 1, "cannot write");
}

#[test]
fn a_server_outlives_the_reader_of_its_log() {
    let server = Server::prepare(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    let mut command = shell.command("KNOT_SPACES_RUNTIME=none exec knot server");
    let mut child = command.stdout(closed()).stderr(closed()).spawn().unwrap();
    let is_serving = wait_for("the server serves or ends", START_TIMEOUT, || {
        let is_ready = shell.command("knot doc put a/b {}").output().unwrap().status.success();
        (is_ready || child.try_wait().unwrap().is_some()).then_some(is_ready)
    });
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(is_serving);
}

#[test]
fn an_ended_login_does_not_hide_the_admin_token() {
    let (server, shell) = with_user();
    let wrong = "echo 'wrong horse battery' | knot token create t --revealable --password-stdin 2>&1";
    assert!(!shell.expect(wrong, 4, "password").contains("admin.token"), "a wrong password ends no login");
    let session = shell.run("cut -d'\"' -f4 .config/knot/sessions.json");
    let ann = server.client().with_token(Some(session.trim()));
    ann.request("POST", "/api/auth/logout", &[], None).expect(200);
    shell.expect("knot backup create saved", 0, "the saved login has ended");
    shell.run("knot doc put a/b '{\"n\": 1}'");
    assert_eq!(server.client().get("/api/documents/a/b").json(), json!({"n": 1}));
    shell.expect(&format!("knot doc get a/b --token {}", session.trim()), 4, "authentication required");
    shell.expect("knot doc get a/b --data-dir elsewhere", 4, "knot login");
}

#[test]
fn commands_follow_the_latest_login_only_on_a_machine_without_a_server() {
    let (server, shell) = (Server::start(Setup::alone()), Shell::new());
    Shell::on(&server).run("echo 'correct horse battery' | knot user create ann --admin --password-stdin");
    fs::write(shell.path("knot.toml"), format!("[server]\nlisten = '127.0.0.1:{}'\ndata_dir = 'data'", free_port()))
        .unwrap();
    let log_in = format!("{LOG_IN} --server {}", server.setup.url());
    shell.run(&format!("{log_in}; knot doc put c/k {{}}"));
    server.client().get("/api/documents/c/k").expect(200);
    shell.expect("knot doc get c/k --token another", 3, "KNOT_SERVER");
    shell.expect("knot logout; knot doc get c/k", 3, "logged out");
    shell.expect(&format!("mkdir data; touch data/node.key; {log_in}"), 0, "use another server");
    shell.expect("knot doc get c/k", 3, "cannot reach");
    // A leaf counts before its first start has created the folder.
    let connect = format!("knot leaf connect {} --user ann --password-stdin", server.setup.url());
    shell.run(&format!("rm -r data; knot doc get c/k; echo 'correct horse battery' | {connect}"));
    shell.expect("knot doc get c/k", 3, "cannot reach");
}

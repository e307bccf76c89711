//! The command line decodes the responses of today's, earlier and later servers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use support::accounts::PASSWORD;
use support::releases::{self, Commit};
use support::{START_TIMEOUT, Server, Setup, cluster, wait_for};

const TEMPLATE: &str = "name: php\njob: |\n  image: php:8.3\n";

/// Commands that every release answers, each with a text of its output.
const READS: &[(&str, &str)] = &[
    ("ping", "zone au"),
    ("cluster status", "queue orphans"),
    ("cluster members", "n1"),
    ("cluster timeline", "alive"),
    ("cluster keys list", "primary"),
    ("cluster quarantine list", "HASH"),
    ("user list", "web@example.org"),
    ("user show ann", "web@example.org"),
    ("role list", "Developer"),
    ("role show Developer", "Use Spaces"),
    ("role permissions", "Manage Users"),
    ("group list", "web"),
    ("token list", "phone"),
    ("template list", "php"),
    ("template export php", "php:8.3"),
    ("space list", "site"),
    ("space show site", "stopped"),
    ("audit", "user.create"),
];
/// Commands whose routes release 4524b05 lacks.
const READS_SINCE_4847FD2: &[(&str, &str)] = &[
    ("cluster unplaced list", "nothing is unplaced"),
    ("cluster damaged list", "nothing is damaged"),
    ("leaf list", "NAME"),
    ("wait --in-sync --timeout 60s", "in sync"),
];

/// Today's command line, with a home folder of its own.
struct Operator {
    home: tempfile::TempDir,
    url: String,
}

impl Operator {
    fn at(url: String) -> Self {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("php.yaml"), TEMPLATE).unwrap();
        Self { home, url }
    }

    /// Returns the exit code, and stdout followed by stderr. Standard input holds the password.
    fn try_run(&self, line: &str) -> (i32, String) {
        let mut command = Command::new(support::knot());
        command.args(line.split(' ')).args(["--server", &self.url]).current_dir(self.home.path());
        command.env_clear().env("HOME", self.home.path());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Most commands never read it.
        let _ = writeln!(child.stdin.take().unwrap(), "{PASSWORD}");
        let output = child.wait_with_output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        let (code, output) = self.try_run(line);
        assert_eq!(code, 0, "knot {line}\n{output}");
        output
    }

    #[track_caller]
    fn expect(&self, line: &str, words: &str) {
        let output = self.run(line);
        assert!(output.contains(words), "knot {line} does not print `{words}`:\n{output}");
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    /// Creates the administrator `ann` and logs in.
    fn log_in(server: &Server) -> Self {
        let (operator, token) = (Self::at(server.setup.url()), server.client().token().unwrap().to_owned());
        operator.run(&format!("user create ann --admin --email web@example.org --token {token}"));
        operator.run("login ann");
        operator
    }
}

fn run_commands(binary: Option<PathBuf>, reads: &[&[(&str, &str)]]) {
    let setups = Setup::cluster(&["au", "gb"]).into_iter().map(|setup| Setup { binary: binary.clone(), ..setup });
    let servers = cluster::start(setups.collect());
    let operator = Operator::log_in(&servers[0]);
    let use_spaces = operator.json("role permissions")["permissions"].as_array().unwrap().clone();
    let use_spaces = &use_spaces.iter().find(|permission| permission["name"] == "Use Spaces").unwrap()["id"];
    operator.run(&format!("role create Developer --allow {use_spaces}"));
    for write in
        ["group create web", "token create phone", "template apply php.yaml", "space create site --template php"]
    {
        operator.run(write);
    }
    for (line, words) in reads.concat() {
        operator.expect(line, words);
        operator.json(line);
    }
    // A seed that refused the first connection is a problem until the stream is open.
    wait_for("the cluster is healthy", START_TIMEOUT, || {
        operator.try_run("status").1.starts_with("healthy: 2 servers alive as seen by n0").then_some(())
    });
    // `--json` adds no field that the release lacks.
    let names = |object: Value| object.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    for (line, path) in [("cluster status", "/api/cluster/status"), ("cluster members", "/api/cluster")] {
        assert_eq!(names(operator.json(line)), names(servers[0].client().get(path).json()), "{line}");
    }
}

#[test]
fn commands_read_todays_server() {
    run_commands(None, &[READS, READS_SINCE_4847FD2]);
}

#[test]
fn commands_read_earlier_releases() {
    releases::with_each(.., "commands against an earlier release", |release| match release.commit {
        Commit::C4524b05 => run_commands(Some(release.binary.clone()), &[READS]),
        Commit::C4847fd2 | Commit::C51b150e7 => {
            run_commands(Some(release.binary.clone()), &[READS, READS_SINCE_4847FD2])
        }
    });
}

/// Release 4847fd2 sends neither `fetched` nor `agreed_ms_ago`.
#[test]
fn commands_read_a_leaf_of_an_earlier_release() {
    releases::with_each(Commit::C4847fd2.., "commands against an earlier leaf", |old| {
        let origin = Server::start(Setup::new("n0", "au"));
        let token = Operator::log_in(&origin).run("token create laptop --scope leaf");
        let extra = format!("\n[server.origin]\nserver = '{}'\ntoken = '{}'\n", origin.setup.url(), token.trim());
        let leaf = Server::start(Setup { extra, binary: Some(old.binary.clone()), ..Setup::new("leaf", "leaf") });
        let (operator, token) = (Operator::at(leaf.setup.url()), leaf.client().token().unwrap().to_owned());
        operator.expect(&format!("wait --in-sync --timeout 60s --token {token}"), "in sync");
        for line in ["leaf status", "status"] {
            let output = operator.run(&format!("{line} --token {token}"));
            assert!(output.contains("online") && !output.contains("not fetched"), "{output}");
        }
        operator.expect(&format!("leaf refused --token {token}"), "NUMBER");
    });
}

/// Gives the responses in order, one for each connection.
fn later_server(responses: &[&Value]) -> Operator {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let operator = Operator::at(format!("http://{}", listener.local_addr().unwrap()));
    let responses: Vec<String> = responses.iter().map(ToString::to_string).collect();
    std::thread::spawn(move || {
        for body in responses {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            let head = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let lengths = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let length = lengths.last().unwrap_or(0);
            stream.read_exact(&mut vec![0; length]).unwrap();
            write!(stream.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
        }
    });
    operator
}

#[test]
fn unknown_fields_and_states_of_members_are_tolerated_and_printed() {
    let members = json!({
        "data": [{"id": "2", "name": "n2", "status": "draining", "rack": 7}],
        "stalled": [{"id": "2", "name": "n2", "reason": "throttled"}],
        "quorum": true,
    });
    let status = json!({"name": "n1", "history": {"archived": 3}, "members": {"draining": 1}});
    let operator = later_server(&[&members, &members, &status, &members]);
    operator.expect("cluster members", "draining");
    assert_eq!(operator.json("cluster members"), members);
    let (code, output) = operator.try_run("status");
    assert!(code == 1 && output.starts_with("problem: n2 is alive, but replication with it is stalled\n"), "{output}");
}

#[test]
fn an_element_of_a_list_keeps_its_unknown_fields() {
    let space = json!({"space_id": "1", "name": "site", "state": "hibernating", "gpus": 2});
    let user = json!({"user_id": "1", "username": "ann", "pronouns": "she"});
    let (spaces, users) = (json!({"spaces": [space]}), json!({"users": [user]}));
    let operator = later_server(&[&spaces, &spaces, &users]);
    operator.expect("space list", "hibernating");
    assert_eq!(operator.json("space show site"), space);
    assert_eq!(operator.json("user show ann"), user);
}

#[test]
fn a_response_of_the_wrong_type_is_an_error() {
    let (code, output) = later_server(&[&json!({"data": "none"})]).try_run("cluster members");
    assert!(code == 1 && output.contains("does not answer like a knot server"), "{output}");
}

#[test]
fn the_status_has_its_released_names_beside_the_new_ones() {
    let operator = later_server(&[&json!({"disk_full": true}), &json!({"data": []})]);
    let status: Value = serde_json::from_str(&operator.try_run("status --json").1).unwrap();
    assert_eq!([&status["healthy"], &status["well"]], [false; 2]);
    let finding = &status["findings"][0];
    assert_eq!([&finding["message"], &finding["says"]], ["the disk is full: this server rejects writes"; 2]);
}

#[test]
fn a_network_check_with_an_unknown_cause_is_shown() {
    let problem = json!({"cause": "cable_cut", "servers": [], "summary": "a cable is cut", "evidence": [], "remedy": "splice it"});
    let report = json!({"format": 1, "verdict": "degraded", "pairs": [], "problems": [problem], "hops": 3});
    let operator = later_server(&[&report, &report]);
    let (code, output) = operator.try_run("netcheck");
    assert!(code == 1 && output.starts_with("problem: a cable is cut\nnext: splice it\n"), "{output}");
    assert_eq!(operator.try_run("netcheck --json"), (1, format!("{report}\n")));
}

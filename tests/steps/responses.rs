//! What the tests in `responses` share across tiers.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;
use support::accounts::PASSWORD;
use support::{START_TIMEOUT, Server, Setup, cluster, wait_for};

const TEMPLATE: &str = "name: php\njob: |\n  image: php:8.3\n";

/// Commands that every release answers, each with a text of its output.
pub const READS: &[(&str, &str)] = &[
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
pub const READS_SINCE_4847FD2: &[(&str, &str)] = &[
    ("cluster unplaced list", "nothing is unplaced"),
    ("cluster damaged list", "nothing is damaged"),
    ("leaf list", "NAME"),
    ("wait --in-sync --timeout 60s", "in sync"),
];

/// Today's command line, with a home folder of its own.
pub struct Operator {
    pub home: tempfile::TempDir,
    pub url: String,
}

impl Operator {
    pub fn at(url: String) -> Self {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("php.yaml"), TEMPLATE).unwrap();
        Self { home, url }
    }

    /// Returns the exit code, and stdout followed by stderr. Standard input holds the password.
    pub fn try_run(&self, line: &str) -> (i32, String) {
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
    pub fn run(&self, line: &str) -> String {
        let (code, output) = self.try_run(line);
        assert_eq!(code, 0, "knot {line}\n{output}");
        output
    }

    #[track_caller]
    pub fn expect(&self, line: &str, words: &str) {
        let output = self.run(line);
        assert!(output.contains(words), "knot {line} does not print `{words}`:\n{output}");
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    /// Creates the administrator `ann` and logs in.
    pub fn log_in(server: &Server) -> Self {
        let (operator, token) = (Self::at(server.setup.url()), server.client().token().unwrap().to_owned());
        operator.run(&format!("user create ann --admin --email web@example.org --token {token}"));
        operator.run("login ann");
        operator
    }
}

pub fn run_commands(binary: Option<PathBuf>, reads: &[&[(&str, &str)]]) {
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

//! What the tests in `backup` share across tiers.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use support::Server;

pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `knot --json` in a working folder of its own.
pub struct JsonCli(pub tempfile::TempDir);

impl JsonCli {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn run(&self, server: &Server, line: &str) -> Output {
        let (line, input) = line
            .split_once(" < ")
            .map_or((line, Stdio::null()), |(line, file)| (line, fs::File::open(self.path(file)).unwrap().into()));
        let mut command = Command::new(support::knot());
        command.env_clear().env("KNOT_CONFIG", server.config()).env("HOME", self.0.path());
        command.args(line.split(' ')).arg("--json").current_dir(self.0.path()).stdin(input).output().unwrap()
    }

    pub fn ok(&self, server: &Server, line: &str) -> Value {
        let output = self.run(server, line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Expects success with `words` on standard error.
    pub fn warns(&self, server: &Server, line: &str, words: &str) -> Value {
        let output = self.run(server, line);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains(words), "{line}: {}: {text}", output.status);
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    pub fn fails(&self, server: &Server, line: &str, code: i32, words: &str) {
        let output = self.run(server, line);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(code) && text.contains(words), "{line}: {}: {text}", output.status);
    }
}

//! What the tests in `render` share across tiers.

use std::fs::{self, File};
use std::process::{Child, Command};

use serde_json::Value;
use support::{Server, wait_for};

use crate::mirror::PATIENCE;
use crate::operate::Shell;

const MANUAL: &str = include_str!("../../docs/develop/render.md");

/// A process that gets SIGTERM on drop. Its output goes to a file, which a failed test prints.
pub struct Background<'a> {
    pub child: Child,
    pub shell: &'a Shell,
    pub log: String,
}

impl<'a> Background<'a> {
    pub fn start(shell: &'a Shell, line: &str) -> Self {
        let log = format!("{}.log", &blake3::hash(line.as_bytes()).to_hex()[..8]);
        let file = File::create(shell.path(&log)).unwrap();
        let child = shell.command(&format!("exec {line}")).stdout(file.try_clone().unwrap()).stderr(file).spawn();
        Self { child: child.unwrap(), shell, log }
    }

    pub fn log(&self) -> String {
        read(self.shell, &self.log)
    }

    pub fn wait_for_log(&self, words: &str) {
        wait_for(&format!("the log has `{words}`"), PATIENCE, || self.log().find(words));
    }

    pub fn signal(&self, name: &str) {
        Command::new("kill").args([format!("-{name}"), self.child.id().to_string()]).status().unwrap();
    }

    pub fn exit_code(&mut self) -> Option<i32> {
        wait_for("the process has ended", PATIENCE, || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for Background<'_> {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.signal("TERM");
            let _ = self.child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- {} ---\n{}", self.log, self.log());
        }
    }
}

/// The code blocks of the manual with this label, in order.
pub fn blocks(label: &str) -> Vec<&'static str> {
    MANUAL.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(label)?.strip_prefix('\n')).collect()
}

pub fn put(server: &Server, key: &str, value: &Value) {
    let reply = server.client().put(&format!("/api/documents/c/{key}"), value);
    assert!(reply.status < 300, "{reply:?}");
}

pub fn read(shell: &Shell, name: &str) -> String {
    fs::read_to_string(shell.path(name)).unwrap_or_default()
}

pub fn render(shell: &Shell, template: impl AsRef<[u8]>, code: i32, words: &str) -> String {
    fs::write(shell.path("t"), template).unwrap();
    shell.expect("knot render t", code, words)
}

//! What the tests in `leaves` share across tiers.

pub mod fixture;

use serde_json::Value;
use support::Server;
use tempfile::TempDir;

/// Values by key.
pub fn refused(leaf: &Server) -> Value {
    let list = leaf.client().get("/api/leaf/refused").expect(200).json();
    list["data"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| (entry["key"].as_str().unwrap(), entry["value"].clone()))
        .collect()
}

pub fn back_up(server: &mut Server) -> TempDir {
    let backup = tempfile::tempdir().unwrap();
    assert!(server.stop().success());
    support::copy_folder(&server.data_dir(), backup.path());
    server.restart();
    backup
}

pub fn restore(server: &mut Server, backup: &TempDir) {
    server.kill();
    support::copy_folder(backup.path(), &server.data_dir());
    server.restart();
}

/// Restarts the leaf with one word of its configuration replaced.
pub fn reconfigure(leaf: &mut Server, old: &str, new: &str) {
    leaf.kill();
    leaf.configure(|setup| setup.extra = setup.extra.replace(old, new));
    leaf.restart();
}

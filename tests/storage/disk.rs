//! Locked and damaged data folders.

mod damage;

use std::fs;
use std::process::Command;

use serde_json::json;
use support::{Server, Setup, free_port};

#[test]
fn locked_folder_error_names_the_process() {
    let server = Server::start(Setup::new("n1", "au"));
    let (port, other) = (free_port(), server.config().with_file_name("other.toml"));
    let config =
        fs::read_to_string(server.config()).unwrap().replace(&server.setup.port.to_string(), &port.to_string());
    fs::write(&other, config).unwrap();
    let output = Command::new(support::knot()).args(["server", "--config"]).arg(&other).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{message}");
    for words in ["in use by another knot server", &server.pid().to_string(), server.data_dir().to_str().unwrap()] {
        assert!(message.contains(words), "{words:?} is not in {message}");
    }
    server.client().put("/api/documents/users/ann", &json!({"still": "here"})).expect(201);
}

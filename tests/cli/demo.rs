//! `knot demo`, in a folder with shell metacharacters.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::{Client, wait_for};

const DEMO_TIMEOUT: Duration = Duration::from_secs(90);

/// Concurrent demos race for ports.
pub(crate) fn lock_ports() -> MutexGuard<'static, ()> {
    static PORTS: Mutex<()> = Mutex::new(());
    PORTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Terminates on drop, so that no servers leak.
struct Demo(Child);

impl Demo {
    fn spawn(arguments: &[&str], folder: &Path) -> Self {
        let mut command = Command::new(support::knot());
        command.arg("demo").args(arguments).current_dir(folder);
        Self(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    fn signal(&self, name: &str) {
        assert!(Command::new("kill").args([format!("-{name}"), self.0.id().to_string()]).status().unwrap().success());
    }

    fn up(&mut self) -> Value {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
    }

    fn end(&mut self) -> Option<i32> {
        wait_for("the demo ends", DEMO_TIMEOUT, || self.0.try_wait().unwrap()).code()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            self.signal("TERM");
            let _ = self.0.wait();
        }
    }
}

fn clients(info: &Value) -> Vec<Client> {
    let token = std::fs::read_to_string(info["token_file"].as_str().unwrap()).unwrap();
    let address = |server: &Value| -> SocketAddr {
        server["url"].as_str().unwrap().strip_prefix("http://").unwrap().parse().unwrap()
    };
    info["servers"].as_array().unwrap().iter().map(|s| Client::new(address(s), Some(token.trim()))).collect()
}

fn assert_gone(info: &Value) {
    for client in clients(info) {
        assert!(client.try_request("GET", "/livez", &[], None).is_err(), "a server outlives its demo");
    }
}

#[test]
fn demo_stops_its_servers_keeps_data_and_locks_its_folder() {
    let _ports = lock_ports();
    let folder = tempfile::tempdir().unwrap();
    let hard = "it's a \"folder\" $HOME";
    let mut first = Demo::spawn(&["--nodes", "2", "--dir", hard, "--json"], folder.path());
    let info = first.up();
    assert_eq!(info["servers"].as_array().unwrap().len(), 2);
    for (server, zone) in info["servers"].as_array().unwrap().iter().zip(["au", "gb"]) {
        assert!(server["zone"] == zone && server["shown_after_ms"].is_number(), "{server}");
    }
    let config = std::fs::read(info["servers"][0]["config"].as_str().unwrap()).unwrap();
    clients(&info)[1].put("/api/documents/users/ann?w=1", &json!({"name": "Ann"})).expect(201);
    let (url, link) = (info["servers"][0]["url"].as_str().unwrap(), info["setup_url"].as_str().unwrap());
    let code = link.strip_prefix(&format!("{url}/setup?code=")).unwrap();
    let account = json!({"code": code, "username": "ann", "password": "correct horse battery"}).to_string();
    let set_up = clients(&info)[0].with_token(None).request("POST", "/api/auth/setup", &[], Some(account.as_bytes()));
    assert!(set_up.json()["token"].is_string(), "{set_up:?}");

    let second = Command::new(support::knot())
        .args(["demo", "--nodes", "1", "--for", "1s", "--dir", hard])
        .current_dir(folder.path())
        .output()
        .unwrap();
    let refusal = String::from_utf8_lossy(&second.stderr);
    assert!(second.status.code() == Some(1) && refusal.contains("already; name another --dir"), "{refusal}");
    assert_eq!(std::fs::read(info["servers"][0]["config"].as_str().unwrap()).unwrap(), config);

    // Simulates closing the terminal.
    first.signal("HUP");
    assert_eq!(first.end(), Some(0));
    assert_gone(&info);

    let began = Instant::now();
    let mut again = Demo::spawn(&["--nodes", "2", "--dir", hard, "--json", "--for", "2s"], folder.path());
    let info = again.up();
    assert_eq!(info["setup_url"], Value::Null);
    assert_eq!(clients(&info)[0].get("/api/documents/users/ann").expect(200).json(), json!({"name": "Ann"}));
    assert_eq!(again.end(), Some(0));
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_gone(&info);
}

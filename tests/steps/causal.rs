//! What the tests in `causal` share across tiers.

use serde_json::{Value, json};
use support::accounts::PASSWORD;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_equal};
use support::{Client, Reply, Server, Setup};

pub const HEADER: &str = "knot-causal";
pub const FORM: [(&str, &str); 2] =
    [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "same-origin")];

pub fn start<const N: usize>(zones: [&str; N], history: &str) -> [Server; N] {
    let mut setups = Setup::cluster(&zones);
    for setup in &mut setups {
        setup.variables.push(("KNOT_HISTORY", history.to_owned()));
    }
    cluster::start(setups).try_into().unwrap()
}

/// Runs `write` while `behind` is down, then leaves only `behind` running.
pub fn missed_by<T>(behind: &mut Server, ahead: &mut Server, write: impl FnOnce(&Server) -> T) -> T {
    wait_until_equal([&*behind, &*ahead], SPREAD_TIMEOUT);
    behind.kill();
    let written = write(ahead);
    ahead.kill();
    behind.restart();
    written
}

pub fn token(reply: &Reply) -> String {
    let token = reply.header(HEADER).unwrap_or_else(|| panic!("no token: {reply:?}"));
    assert!(token.len() <= 1_000, "{} bytes", token.len());
    token.to_owned()
}

pub fn get(client: &Client, path: &str, token: &str) -> Reply {
    client.request("GET", path, &[(HEADER, token)], None)
}

pub fn send(client: &Client, method: &str, path: &str, token: &str, body: &Value) -> Reply {
    client.request(method, path, &[(HEADER, token)], Some(body.to_string().as_bytes()))
}

/// Returns the response to the login.
pub fn create_and_log_in(admin: &Client) -> Reply {
    let ann = json!({"username": "ann", "password": PASSWORD, "roles": ["0".repeat(32)]});
    send(admin, "POST", "/api/users", "", &ann).expect(201);
    send(&admin.with_token(None), "POST", "/api/auth", "", &json!({"email": "ann", "password": PASSWORD})).expect(200)
}

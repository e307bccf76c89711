//! What the tests in `laptop` share across tiers.

use std::time::Duration;

use serde_json::{Value, json};
use support::accounts::PASSWORD;
use support::{Client, Reply, Server, Setup, wait_for};

pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Use Spaces, Read Documents, Use API Tokens.
const PERMISSIONS: [u16; 3] = [7, 1001, 1003];

pub fn create(client: &Client, path: &str, body: &Value, field: &str) -> String {
    client.post(path, body).expect(201).json()[field].as_str().unwrap().to_owned()
}

pub fn try_login(server: &Server, name: &str, password: &str) -> Reply {
    let body = json!({"email": format!("{name}@example.org"), "password": password});
    server.client().with_token(None).post("/api/auth", &body)
}

pub fn login(server: &Server, name: &str) -> Client {
    server.client().with_token(try_login(server, name, PASSWORD).expect(200).json()["token"].as_str())
}

/// Returns the user's id and a token without scopes.
pub fn user(server: &Server, name: &str) -> (String, String) {
    let role = create(&server.client(), "/api/roles", &json!({"name": name, "permissions": PERMISSIONS}), "role_id");
    let email = format!("{name}@example.org");
    let body = json!({"username": name, "email": email, "password": PASSWORD, "roles": [role], "zone": "au"});
    let id = create(&server.client(), "/api/users", &body, "user_id");
    (id, create(&login(server, name), "/api/tokens", &json!({"name": "Leaf Test"}), "token"))
}

pub fn leaf_of(url: &str, token: &str, more: &str) -> Setup {
    let mut setup = Setup::new("laptop", "au");
    setup.extra += &format!("[server.origin]\nserver = {url:?}\ntoken = {token:?}\n{more}\n");
    setup.variables.push(("NO_PROXY", "127.0.0.1".to_owned()));
    setup
}

pub fn wait_until(client: &Client, path: &str, pointer: &str, wanted: impl Into<Value>) -> Value {
    let wanted = wanted.into();
    wait_for(&format!("{pointer} of {path} is {wanted}"), TIMEOUT, || {
        Some(client.get(path).json()).filter(|found| found.pointer(pointer) == Some(&wanted))
    })
}

pub fn synced(leaf: Server) -> Server {
    wait_until(&leaf.client(), "/api/leaf", "/synced", true);
    leaf
}

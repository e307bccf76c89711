//! Creates users and roles through the API, and logs in.

use std::time::Duration;

use serde_json::json;

use super::{Client, Reply, Server, Setup, wait_for};

/// The password of every user that these functions create.
pub const PASSWORD: &str = "correct horse battery";
/// The id of the built-in role.
pub const ADMINISTRATOR: &str = "00000000000000000000000000000000";

/// A standalone server on which logins are fast.
pub fn standalone() -> Server {
    Server::start(Setup::new("n0", "au"))
}

/// Like [`standalone`], with a chosen name. Also returns a client that has the admin token.
pub fn standalone_with_client(name: &str) -> (Server, Client) {
    let server = Server::start(Setup::new(name, "au"));
    let client = server.client();
    (server, client)
}

/// Returns the user's id. The e-mail address is `{name}@example.org`.
pub fn create_user(client: &Client, name: &str, roles: &[&str]) -> String {
    let body = json!({"username": name, "email": format!("{name}@example.org"), "password": PASSWORD, "roles": roles});
    client.post("/api/users", &body).expect(201).json()["user_id"].as_str().unwrap().to_owned()
}

/// The user has no e-mail address.
pub fn create_administrator(client: &Client, name: &str) {
    client.post("/api/users", &json!({"username": name, "password": PASSWORD, "roles": [ADMINISTRATOR]})).expect(201);
}

/// Returns the role's id.
pub fn create_role(client: &Client, name: &str, permissions: &[u16]) -> String {
    let body = json!({"name": name, "permissions": permissions});
    client.post("/api/roles", &body).expect(201).json()["role_id"].as_str().unwrap().to_owned()
}

/// Returns a client with the new session.
pub fn log_in(client: &Client, name: &str) -> Client {
    client.with_token(try_log_in(client, name).expect(200).json()["token"].as_str())
}

/// Like [`log_in`], for a user that may not have reached this server yet.
pub fn wait_for_login(client: &Client, name: &str, timeout: Duration) -> Client {
    let accepted = || Some(try_log_in(client, name)).filter(|reply| reply.status == 200);
    client.with_token(wait_for(&format!("{name} logs in"), timeout, accepted).json()["token"].as_str())
}

pub fn try_log_in(client: &Client, name: &str) -> Reply {
    client.post("/api/auth", &json!({"email": name, "password": PASSWORD}))
}

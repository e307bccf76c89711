//! What a server needs before it takes users whom its operator does not know.

mod changes;
mod factors;
mod limits;
mod logins;
mod signup;

use serde_json::json;
use steps::leaves::fixture::create;
use support::{Client, Reply, Server, Setup};

fn start(variables: &[(&'static str, &str)]) -> Server {
    let mut setup = Setup::new("n0", "au");
    setup.variables.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
    Server::start(setup)
}

/// Creates the role `app`, with the grant `write:todos/{user_id}:`.
fn create_app_role(admin: &Client) -> String {
    let grant = json!({"collection": "todos", "prefix": "{user_id}:", "access": "write"});
    create(admin, "roles", "role_id", &json!({"name": "app", "grants": [grant]}))
}

fn post_form(client: &Client, path: &str, form: &str) -> Reply {
    let headers = [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "same-origin")];
    client.request("POST", path, &headers, Some(form.as_bytes()))
}

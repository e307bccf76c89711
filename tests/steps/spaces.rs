//! What the tests in `spaces` share across tiers.

use serde_json::{Value, json};
use support::accounts::{PASSWORD, wait_for_login};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::podman::{BUSYBOX, IMAGE};
use support::{Client, Reply, Server, Setup, wait_for};

pub const USE_SPACES: u16 = 7;
const TRANSFER_SPACES: u16 = 10;
const SHARE_SPACES: u16 = 11;

pub fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Takes (zone, runtime) pairs.
pub fn servers(zones: &[(&str, &str)]) -> Vec<Server> {
    let names: Vec<&str> = zones.iter().map(|(zone, _)| *zone).collect();
    let mut setups = Setup::cluster(&names);
    for (setup, (_, runtime)) in setups.iter_mut().zip(zones) {
        setup.variables.push(("KNOT_SPACES_RUNTIME", (*runtime).to_owned()));
    }
    cluster::start(setups)
}

pub fn user(client: &Client, name: &str, facts: &Value) -> (String, Client) {
    let permissions = [USE_SPACES, TRANSFER_SPACES, SHARE_SPACES];
    let role = json!({"name": format!("of {name}"), "permissions": permissions});
    let role = text(&client.post("/api/roles", &role).expect(201).json()["role_id"]);
    let mut body = json!({"username": name, "password": PASSWORD, "roles": [role]});
    body.as_object_mut().unwrap().extend(facts.as_object().unwrap().clone());
    let id = text(&client.post("/api/users", &body).expect(201).json()["user_id"]);
    (id, wait_for_login(&client.with_token(None), name, SPREAD_TIMEOUT))
}

pub fn template(client: &Client, name: &str, more: &Value) -> String {
    let job = format!(
        "image: {IMAGE}\nnetwork: none\nvolumes:\n  - ${{{{ .space.id }}}}-home:/home\ncommand:\n  - {BUSYBOX}\n  - sh\n  - -c\n  - \"trap 'exit 0' TERM; echo ${{{{ .custom.word }}}} >> /home/words; while true; do {BUSYBOX} sleep 0.1; done\"\n"
    );
    let mut body = json!({
        "name": name, "platform": "container", "job": job, "volumes": "volumes:\n  ${{ .space.id }}-home: {}\n",
        "custom_fields": [{"name": "word", "description": "What to write"}],
    });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    text(&client.post("/api/templates", &body).expect(201).json()["template_id"])
}

pub fn create_space(client: &Client, name: &str, template: &str, more: &Value) -> String {
    let mut body = json!({"name": name, "template_id": template});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let made = || Some(client.post("/api/spaces", &body)).filter(|reply| reply.status == 201);
    text(&wait_for("a space of a template that this server hears of", SPREAD_TIMEOUT, made).json()["space_id"])
}

pub fn space(client: &Client, id: &str) -> Value {
    client.get(&format!("/api/spaces/{id}")).expect(200).json()
}

pub fn act(client: &Client, id: &str, what: &str, body: &Value) -> Reply {
    client.post(&format!("/api/spaces/{id}/{what}"), body)
}

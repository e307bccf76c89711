//! What an operator does before the first step: users, their tokens, an index, the empty ledgers and some secrets.

use std::collections::BTreeSet;

use knot_engine::documents::Edit;
use knot_engine::{EditRequest, Instant};
use serde_json::{Value, json};

use super::{Client, logins, rights, shelves, text};
use crate::blackbox::{Request, path};
use crate::scenario::Target;
use crate::swarm::history::marks::{self, LIST};
use crate::swarm::history::secrets::{self, Audience, PASSWORD_HASH, Secret};
use crate::swarm::scenario::{COLLECTIONS, JOBS, LEDGERS, Mistake, NEW_LEDGER, Verb};
use crate::swarm::site::Order;

pub(super) const PASSWORD: &str = "correct horse battery";

#[derive(Clone, Debug, Default)]
pub(super) struct User {
    pub(super) id: String,
    pub(super) role: String,
    /// Empty in a run without secrets, like the template.
    pub(super) group: String,
    pub(super) template: String,
    pub(super) session: String,
    pub(super) token: String,
    /// Of the API token and of the leaves' tokens.
    pub(super) token_ids: Vec<String>,
    email: String,
}

pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let (swarm, has_secrets) = (&client.swarm, client.swarm.has_step(Verb::concerns_secrets));
    if has_secrets {
        create_secrets(client).await?;
    }
    for number in swarm.users() {
        let user = create_user(client, number, has_secrets).await?;
        client.users.get().push(user);
        let token = create_token(client, number, &[]).await?;
        client.users.get()[number].token = token;
    }
    for leaf in swarm.leaves() {
        connect(client, leaf).await?;
    }
    if swarm.settings.indexed {
        let fields = if swarm.settings.earlier.is_empty() { &[LIST, "modified()"][..] } else { &[LIST] };
        send(client, "PUT", &format!("/api/collections/{LEDGERS}"), json!({ "indexes": fields })).await?;
    }
    if swarm.has_step(|verb| verb == Verb::Stock) {
        shelves::set_up(client).await?;
    }
    let steps = swarm.steps.iter().filter(|step| step.collection == LEDGERS && step.action != Verb::Follow);
    let ledgers: BTreeSet<Target> = steps.filter(|it| !it.key.starts_with(NEW_LEDGER)).map(|it| it.target()).collect();
    for ledger in &ledgers {
        client.insist(swarm.holders(ledger)[0], &Request::json("PUT", &path(ledger), &json!({ LIST: [] }))).await?;
    }
    if swarm.settings.counters_created {
        Box::pin(create_counters(client, &ledgers)).await?;
    }
    Box::pin(logins::set_up(client)).await
}

async fn create_counters(client: &Client, ledgers: &BTreeSet<Target>) -> Result<(), String> {
    let increments =
        client.swarm.steps.iter().filter(|it| it.action == Verb::Increment && ledgers.contains(&it.target()));
    let counters: BTreeSet<_> = increments.map(|step| (step.target(), marks::increment(step.mark).0)).collect();
    for (ledger, pointer) in counters {
        let request = Request::edit(&ledger, EditRequest::new(ledger.id(), Edit::Increment { pointer, by: 0 }));
        client.insist(client.swarm.holders(&ledger)[0], &request).await?;
    }
    Ok(())
}

/// Gives a leaf a new token, as `knot leaf connect` does.
pub(super) async fn connect(client: &Client, leaf: usize) -> Result<(), String> {
    let (swarm, servers) = (&client.swarm, client.swarm.servers().collect::<Vec<_>>());
    let is_first = swarm.leaves().next() == Some(leaf);
    let token = create_token(client, swarm.owner(leaf).unwrap_or_default(), &["leaf"]).await?;
    let built_in = COLLECTIONS.into_iter().chain(["todos", "app.*"]).map(str::to_owned);
    let mut collections: Vec<String> = built_in.chain(swarm.settings.collections.iter().cloned()).collect();
    collections.retain(|name| name != JOBS || is_first || !swarm.has_mistake(Mistake::CollectionIgnored));
    collections.retain(|name| name != "todos" || !swarm.has_mistake(Mistake::NotesIgnored));
    if !(is_first && swarm.has_mistake(Mistake::LeafIsMember)) {
        client
            .site
            .0
            .carry_out(Order::Connect { leaf, origin: servers[leaf % servers.len()], token, collections })
            .await;
    }
    Ok(())
}

async fn create_user(client: &Client, number: usize, has_secrets: bool) -> Result<User, String> {
    let own = || secret(client, Audience::User(number));
    let mut user = User { email: format!("{}@example.org", own()), ..User::default() };
    let mut role = json!({ "name": own(), "permissions": rights::permissions(client, true, true) });
    if client.swarm.settings.grants {
        role["grants"] = rights::grants(client, &[]);
    }
    user.role = create(client, "role", role).await?;
    let mut groups = Vec::new();
    if has_secrets {
        let (name, job) = (own(), "image: a\nenvironment:\n  - KEY=${{ .var.key }}");
        user.group = create(client, "group", json!({ "name": name })).await?;
        let template = json!({ "name": secret(client, Audience::Team(number)), "job": job, "groups": [name] });
        user.template = create(client, "template", template).await?;
        groups.push(&user.group);
    }
    let mut body = json!({ "username": format!("user{number}"), "roles": [user.role], "groups": groups });
    (body["email"], body["password"]) = (json!(user.email), json!(PASSWORD));
    user.id = create(client, "user", body).await?;
    Ok(user)
}

/// Logs in first, because a restore ends all sessions.
async fn create_token(client: &Client, user: usize, scopes: &[&str]) -> Result<String, String> {
    let login = json!({ "email": client.user(user).email, "password": PASSWORD });
    let session = text(&send(client, "POST", "/api/auth", login).await?["token"]);
    let mut token = json!({ "name": "program", "scopes": scopes });
    if client.swarm.settings.grants {
        token["grants"] = rights::grants(client, &[]);
    }
    let created = client.insist(first(client), &Request::json("POST", "/api/tokens", &token).by(&session)).await?;
    let user = &mut client.users.get()[user];
    user.session = session;
    user.token_ids.push(text(&created["token_id"]));
    Ok(text(&created["token"]))
}

/// No leaf may ever receive these.
async fn create_secrets(client: &Client) -> Result<(), String> {
    let hidden = || secret(client, Audience::Nobody);
    create(client, "templatevar", json!({ "name": "key", "value": hidden(), "protected": true })).await?;
    create(client, "template", json!({ "name": hidden(), "job": "image: a", "zones": ["!leaf"] })).await?;
    let zone = &client.swarm.stage.nodes[first(client)].zone;
    for path in [format!("/api/zones/{zone}/documents/{JOBS}/zoned"), "/api/documents/unselected/one".to_owned()] {
        send(client, "PUT", &path, json!({ "text": hidden() })).await?;
    }
    client.history.get().secrets.insert(PASSWORD_HASH, of_set_up(Audience::Nobody));
    Ok(())
}

fn secret(client: &Client, audience: Audience) -> String {
    let secrets = &mut client.history.get().secrets;
    let number = secrets.keys().next_back().copied().unwrap_or(PASSWORD_HASH) + 1;
    secrets.insert(number, of_set_up(audience));
    secrets::text(number)
}

const fn of_set_up(audience: Audience) -> Secret {
    Secret { audience, since: Instant::ZERO, answered: None, author: None }
}

pub(super) async fn create(client: &Client, kind: &str, body: Value) -> Result<String, String> {
    Ok(text(&send(client, "POST", &format!("/api/{kind}s"), body).await?[format!("{kind}_id")]))
}

pub(super) async fn send(client: &Client, method: &'static str, path: &str, body: Value) -> Result<Value, String> {
    client.insist(first(client), &Request::json(method, path, &body)).await
}

fn first(client: &Client) -> usize {
    client.swarm.servers().next().unwrap_or_default()
}

//! What an operator does before the first step: users, their tokens, an index, the empty ledgers and some secrets.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again; *shelves* have a
//! schema and a quota. The step `stock` writes to a shelf.
//!
//! A *secret* is a numbered text that only its *audience* may see. The setup puts secrets into names and documents, and
//! a checker later looks for them in what users and leaves have received.

use std::collections::BTreeSet;

use knot_engine::documents::Edit;
use knot_engine::{EditRequest, Instant};
use serde_json::{Value, json};

use super::{Client, access, credentials, logins, prices, revocations, rights, shelves, text};
use crate::harness::site::Order;
use crate::harness::{Request, path};
use crate::scenario::Target;
use crate::scenario::bugs::PlantedBug;
use crate::swarm::history::credentials::{LeafToken, Lifetime};
use crate::swarm::history::marks::{self, LIST};
use crate::swarm::history::secrets::{self, Audience, PASSWORD_HASH, Secret};
use crate::swarm::scenario::{COLLECTIONS, JOBS, LEDGERS, NEW_LEDGER, Verb};

pub(super) const PASSWORD: &str = "correct horse battery";

/// The ids and credentials of a test user. Each user has a role of its own.
#[derive(Clone, Debug, Default)]
pub(super) struct User {
    pub(super) id: String,
    pub(super) role: String,
    /// The ids of the group and of its template are empty in a run without secrets.
    pub(super) group: String,
    pub(super) template: String,
    pub(super) session: String,
    pub(super) token: String,
    /// The id of the user's API token, and then those of its leaves' tokens.
    pub(super) token_ids: Vec<String>,
    /// The texts of the tokens of the user's leaves.
    pub(super) leaf_tokens: Vec<String>,
    pub(super) email: String,
}

pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let swarm = &client.swarm;
    if swarm.has_step(Verb::concerns_secrets) {
        create_secrets(client).await?;
    }

    for number in swarm.users() {
        let user = create_user(client, number).await?;
        client.users.lock().push(user);
        let token = create_token(client, number, &[], None).await?;
        client.users.lock()[number].token = token;
    }
    for leaf in swarm.leaves() {
        connect(client, leaf, Connection::default()).await?;
    }

    if swarm.settings.indexed {
        let fields = if swarm.has_earlier_release() { &[LIST][..] } else { &[LIST, "modified()"] };
        send(client, "PUT", &format!("/api/collections/{LEDGERS}"), json!({ "indexes": fields })).await?;
    }
    if swarm.has_step(|verb| verb == Verb::Stock) {
        shelves::set_up(client).await?;
    }
    if swarm.has_step(|verb| verb == Verb::Import) {
        prices::set_up(client).await?;
    }
    create_ledgers(client).await?;
    Box::pin(credentials::set_up(client)).await?;
    Box::pin(revocations::set_up(client)).await?;
    Box::pin(access::set_up(client)).await?;
    Box::pin(logins::set_up(client)).await
}

/// Creates each ledger that a step names, unless the steps are meant to create it.
async fn create_ledgers(client: &Client) -> Result<(), String> {
    let swarm = &client.swarm;
    let steps = swarm.steps.iter().filter(|step| step.collection == LEDGERS && step.action != Verb::Follow);
    let ledgers: BTreeSet<Target> =
        steps.filter(|step| !step.key.starts_with(NEW_LEDGER)).map(|step| step.target()).collect();

    for ledger in &ledgers {
        let request = Request::json("PUT", &path(ledger), &json!({ LIST: [] }));
        client.send_with_retries(swarm.holders(ledger)[0], &request).await?;
    }
    if swarm.settings.counters_created {
        Box::pin(create_counters(client, &ledgers)).await?;
    }
    Ok(())
}

/// Creates each counter that a step increments, with the value 0.
async fn create_counters(client: &Client, ledgers: &BTreeSet<Target>) -> Result<(), String> {
    let increments =
        client.swarm.steps.iter().filter(|step| step.action == Verb::Increment && ledgers.contains(&step.target()));
    let counters: BTreeSet<_> = increments.map(|step| (step.target(), marks::increment(step.mark).0)).collect();
    for (ledger, pointer) in counters {
        let request = Request::edit(&ledger, EditRequest::new(ledger.id(), Edit::Increment { pointer, by: 0 }));
        client.send_with_retries(client.swarm.holders(&ledger)[0], &request).await?;
    }
    Ok(())
}

/// How a leaf's configuration differs from the usual one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Connection {
    /// The token expires after this time.
    pub(super) ttl_s: Option<u64>,
    pub(super) omits_jobs: bool,
}

/// Gives a leaf a new token, as `knot leaf connect` does.
pub(super) async fn connect(client: &Client, leaf: usize, connection: Connection) -> Result<(), String> {
    let Connection { ttl_s, omits_jobs } = connection;
    let swarm = &client.swarm;
    let user = swarm.owner(leaf).unwrap_or_default();
    let sent = client.now();
    let token = create_token(client, user, &["leaf"], ttl_s).await?;

    client.users.lock()[user].leaf_tokens.push(token.clone());

    let answered = client.now();
    if let Some(previous) = client.history.lock().credentials.leaf_token(leaf) {
        previous.replaced = Some(answered);
    }
    if let Some(ttl_s) = ttl_s {
        let lifetime = Lifetime { issuer: swarm.first_server(), sent, answered, ttl_s };
        client.history.lock().credentials.leaf_tokens.push(LeafToken {
            leaf,
            user,
            lifetime,
            installed: None,
            replaced: None,
        });
    }

    // Without a leaf's configuration, the machine starts as a member.
    let is_first = swarm.leaves().next() == Some(leaf);
    if is_first && swarm.has_planted_bug(PlantedBug::LeafIsMember) {
        return Ok(());
    }

    let mut collections: Vec<String> = COLLECTIONS.into_iter().chain(["todos", "app.*"]).map(str::to_owned).collect();
    collections.extend_from_slice(&swarm.settings.collections);

    // The planted bugs leave out a collection that the checkers expect the leaf to sync.
    if omits_jobs || (!is_first && swarm.has_planted_bug(PlantedBug::CollectionIgnored)) {
        collections.retain(|name| name != JOBS);
    }
    if swarm.has_planted_bug(PlantedBug::NotesIgnored) {
        collections.retain(|name| name != "todos");
    }

    let servers: Vec<usize> = swarm.servers().filter(|server| !swarm.starts_late(*server)).collect();
    let origin = servers[leaf % servers.len()];
    client.carry_out(Order::Connect { leaf, origin, token, collections }).await;
    Ok(())
}

/// Creates a user with its role, group and template. Their names and the user's address are secrets, so that the
/// checker notices if another user's leaf receives them.
async fn create_user(client: &Client, number: usize) -> Result<User, String> {
    let own_secret = || new_secret(client, Audience::User(number));
    let mut user = User { email: format!("{}@example.org", own_secret()), ..User::default() };

    let mut role = json!({ "name": own_secret(), "permissions": rights::initial_permissions(client) });
    if client.swarm.settings.grants {
        role["grants"] = rights::role_grants(client, &[]);
    }
    user.role = create(client, "role", role).await?;

    let mut groups = Vec::new();
    if client.swarm.has_step(Verb::concerns_secrets) {
        let name = own_secret();
        let job = "image: a\nenvironment:\n  - KEY=${{ .var.key }}";
        user.group = create(client, "group", json!({ "name": name })).await?;
        let template = json!({ "name": new_secret(client, Audience::Team(number)), "job": job, "groups": [name] });
        user.template = create(client, "template", template).await?;
        groups.push(&user.group);
    }

    let mut body = json!({ "username": format!("user{number}"), "roles": [user.role], "groups": groups });
    body["email"] = json!(user.email);
    body["password"] = json!(PASSWORD);
    user.id = create(client, "user", body).await?;
    Ok(user)
}

/// Creates a token of the user, and returns its text.
async fn create_token(client: &Client, user: usize, scopes: &[&str], ttl_s: Option<u64>) -> Result<String, String> {
    // A restore ends all sessions, so the user logs in again each time.
    let login = json!({ "email": client.user(user).email, "password": PASSWORD });
    let session = text(&send(client, "POST", "/api/auth", login).await?["token"]);

    let mut token = json!({ "name": "program", "scopes": scopes });
    if let Some(ttl_s) = ttl_s {
        token["expires_in_s"] = ttl_s.into();
    }
    if client.swarm.settings.grants {
        token["grants"] = rights::token_grants(client, &[]);
    }
    let request = Request::json("POST", "/api/tokens", &token).by(&session);
    let created = client.send_with_retries(client.swarm.first_server(), &request).await?;

    let user = &mut client.users.lock()[user];
    user.session = session;
    user.token_ids.push(text(&created["token_id"]));
    Ok(text(&created["token"]))
}

/// Logs a user in again if the server refuses their session, as it does after a block. Returns whether it has done so.
pub(super) async fn renew_session(client: &Client, node: usize, number: usize) -> bool {
    let User { session, email, .. } = client.user(number);
    if client.send(node, &Request::get(logins::WHO_AM_I).by(&session)).await.is_ok() {
        return false;
    }

    let login = Request::json("POST", "/api/auth", &json!({ "email": email, "password": PASSWORD }));
    let Ok(answer) = client.send(node, &login).await else { return false };
    client.users.lock()[number].session = text(&answer["token"]);
    true
}

/// Writes the secrets that no leaf may ever receive.
async fn create_secrets(client: &Client) -> Result<(), String> {
    let hidden = || new_secret(client, Audience::Nobody);
    create(client, "templatevar", json!({ "name": "key", "value": hidden(), "protected": true })).await?;
    create(client, "template", json!({ "name": hidden(), "job": "image: a", "zones": ["!leaf"] })).await?;

    let zone = &client.swarm.scenario.nodes[client.swarm.first_server()].zone;
    for path in [format!("/api/zones/{zone}/documents/{JOBS}/zoned"), "/api/documents/unselected/one".to_owned()] {
        send(client, "PUT", &path, json!({ "text": hidden() })).await?;
    }

    client.history.lock().secrets.insert(PASSWORD_HASH, initial_secret(Audience::Nobody));
    Ok(())
}

/// Records a new secret of the setup, and returns its text.
fn new_secret(client: &Client, audience: Audience) -> String {
    let secrets = &mut client.history.lock().secrets;
    // The number `PASSWORD_HASH` stands for any password hash. Steps use lower numbers, and the setup higher ones.
    let number = secrets.keys().next_back().copied().unwrap_or(PASSWORD_HASH) + 1;
    secrets.insert(number, initial_secret(audience));
    secrets::text(number)
}

const fn initial_secret(audience: Audience) -> Secret {
    Secret { audience, since: Instant::ZERO, answered: None, author: None }
}

/// Creates a record of a kind such as `user` or `role`, and returns its id.
pub(super) async fn create(client: &Client, kind: &str, body: Value) -> Result<String, String> {
    let created = send(client, "POST", &format!("/api/{kind}s"), body).await?;
    Ok(text(&created[format!("{kind}_id")]))
}

/// Sends a request to the first server as the administrator, with retries.
pub(super) async fn send(client: &Client, method: &'static str, path: &str, body: Value) -> Result<Value, String> {
    client.send_with_retries(client.swarm.first_server(), &Request::json(method, path, &body)).await
}

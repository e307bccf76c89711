//! What an operator does before the first request: a user, its tokens, an index and the empty ledgers.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_server::accounts::Permission::{EditDocuments, ReadDocuments, UseTokens};
use serde_json::{Value, json};

use super::{Client, text};
use crate::scenario::Target;
use crate::servers::{Request, Transport, path};
use crate::swarm::history::marks::LIST;
use crate::swarm::scenario::{COLLECTIONS, LEDGERS};

const EMAIL: &str = "ann@example.org";
const PASSWORD: &str = "correct horse battery";
const TRIES: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A leaf's `[server.origin]`.
#[derive(Debug)]
pub(crate) struct Origin {
    pub(crate) server: usize,
    pub(crate) token: String,
    pub(crate) collections: &'static [&'static str],
}

/// Returns the user's API token.
pub(super) async fn set_up<R: Transport>(
    client: &Client<R>,
    connect: impl Fn(usize, &Origin),
) -> Result<String, String> {
    let servers: Vec<usize> = client.swarm.servers().collect();
    let post = async |path: &str, body: Value| insist(client, servers[0], Request::json("POST", path, &body)).await;
    let permissions = [ReadDocuments, EditDocuments, UseTokens].map(|permission| permission.id());
    let role = post("/api/roles", json!({ "name": "writer", "permissions": permissions })).await?;
    let user = json!({ "username": "ann", "email": EMAIL, "password": PASSWORD, "roles": [role["role_id"]] });
    post("/api/users", user).await?;
    let session = text(&post("/api/auth", json!({ "email": EMAIL, "password": PASSWORD })).await?["token"]);
    let token = async |name: String, scopes: &[&str]| {
        let request = Request::json("POST", "/api/tokens", &json!({ "name": name, "scopes": scopes }));
        insist(client, servers[0], request.by(&session)).await.map(|created| text(&created["token"]))
    };
    for leaf in client.swarm.leaves() {
        let token = token(format!("leaf {leaf}"), &["leaf"]).await?;
        connect(leaf, &Origin { server: servers[leaf % servers.len()], token, collections: &COLLECTIONS });
    }
    let user_token = token("program".to_owned(), &[]).await?;
    if client.swarm.workload.indexed {
        let settings = Request::json("PUT", &format!("/api/collections/{LEDGERS}"), &json!({ "indexes": [LIST] }));
        insist(client, servers[0], settings).await?;
    }
    let steps = client.swarm.workload.requests.iter();
    let ledgers: BTreeSet<Target> = steps.filter(|step| step.collection == LEDGERS).map(|step| step.target()).collect();
    for ledger in &ledgers {
        insist(client, client.swarm.holders(ledger)[0], Request::json("PUT", &path(ledger), &json!({ LIST: [] })))
            .await?;
    }
    Ok(user_token)
}

/// The server may still be starting.
async fn insist<R: Transport>(client: &Client<R>, node: usize, request: Request) -> Result<Value, String> {
    let mut outcome = client.send(node, &request).await;
    for _ in 0..TRIES {
        if outcome.is_ok() {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        outcome = client.send(node, &request).await;
    }
    outcome.map_err(|why| format!("n{node} answers {request:?} with {why}"))
}

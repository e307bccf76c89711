//! Visitors get tokens and sessions that expire within seconds, and go on using them.
//!
//! The visitors' rights never change, so only the expiry can end their access.

use std::time::Duration;

use knot_server::accounts::Permission::{ReadDocuments, UseTokens};
use serde_json::json;

use super::logins::{WHO_AM_I, begin_sign_on};
use super::set_up::{PASSWORD, create};
use super::{Client, text};
use crate::harness::Request;
use crate::swarm::history::credentials::{CredentialAnswer, CredentialUse, Lifetime};
use crate::swarm::scenario::{SESSION_S, Step, VISITOR, Verb};

const EMAIL: &str = "visitor@example.org";
const LISTENS_FOR: Duration = Duration::from_secs(9);

/// Creates the visitors' role, and the user who owns the tokens.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    if !client.swarm.has_step(|verb| verb == Verb::Issue) {
        return Ok(());
    }

    let role =
        create(client, "role", json!({ "name": VISITOR, "permissions": [ReadDocuments.id(), UseTokens.id()] })).await?;
    create(client, "user", json!({ "username": VISITOR, "email": EMAIL, "password": PASSWORD, "roles": [role] }))
        .await?;
    Ok(())
}

/// Carries out a step. It skips the use of a credential that was not issued. `id` is the step's index.
pub(super) async fn act(client: &Client, id: usize, step: Step) {
    if step.action == Verb::Issue {
        if let Some(issued) = issue(client, id, &step).await {
            client.history.lock().credentials.issued.insert(step.key, issued);
        }
        return;
    }

    let sent = client.now();
    let used = if client.swarm.is_leaf(step.node) {
        ask_leaf(client, step.node).await
    } else {
        use_on_server(client, &step).await
    };
    if let Some((lifetime, answer)) = used {
        client.history.lock().credentials.uses.push(CredentialUse {
            step,
            lifetime,
            sent,
            ended: client.now(),
            answer,
        });
    }
}

/// Returns the text and the lifetime of a new token or session.
async fn issue(client: &Client, id: usize, step: &Step) -> Option<(String, Lifetime)> {
    let request = match step.ttl_s {
        Some(ttl_s) => {
            let login = Request::json("POST", "/api/auth", &json!({ "email": EMAIL, "password": PASSWORD }));
            let session = text(&client.send(step.node, &login).await.ok()?["token"]);
            Request::json("POST", "/api/tokens", &json!({ "name": step.key, "expires_in_s": ttl_s })).by(&session)
        }
        // Each session has a user of its own, so that no other login changes that user.
        None => {
            let name = format!("{VISITOR}{id}");
            begin_sign_on(client, step.node, &json!({ "sub": name, "preferred_username": name, "groups": [VISITOR] }))
                .await?
        }
    };

    let sent = client.now();
    let created = client.send(step.node, &request).await.ok()?;
    let lifetime = Lifetime { issuer: step.node, sent, answered: client.now(), ttl_s: step.ttl_s.unwrap_or(SESSION_S) };
    Some((created["token"].as_str()?.to_owned(), lifetime))
}

async fn use_on_server(client: &Client, step: &Step) -> Option<(Lifetime, CredentialAnswer)> {
    let (secret, lifetime) = client.history.lock().credentials.issued.get(&step.key).cloned()?;
    let answer = if step.action == Verb::Listen {
        listen(client, step.node, &secret).await
    } else {
        present(client, step.node, &secret).await
    };
    Some((lifetime, answer?))
}

async fn present(client: &Client, node: usize, secret: &str) -> Option<CredentialAnswer> {
    match client.ask(node, &Request::get(WHO_AM_I).by(secret)).await.ok()?.status {
        200 => Some(CredentialAnswer::Accepted),
        401 => Some(CredentialAnswer::Refused),
        _ => None,
    }
}

async fn listen(client: &Client, node: usize, secret: &str) -> Option<CredentialAnswer> {
    let leaves_at = client.now() + LISTENS_FOR;
    let request = Request::get("/api/changes?collection=ledgers&since=now").by(secret);
    let heard = request.listen(&client.site, node, LISTENS_FOR).await?;

    // A server also ends the feed of a reader that lags, but then says so.
    if heard.text.contains("event: reset") {
        return None;
    }
    Some(if client.now() < leaves_at { CredentialAnswer::FeedClosed } else { CredentialAnswer::FeedOpen })
}

/// Reads the status of a leaf whose token expires.
async fn ask_leaf(client: &Client, leaf: usize) -> Option<(Lifetime, CredentialAnswer)> {
    let lifetime = installed_token(client, leaf)?;
    let status = client.get(leaf, "/api/leaf").await.ok()?;
    if installed_token(client, leaf)? != lifetime {
        return None;
    }

    if status["problem"]["code"] == "token_expired" {
        return Some((lifetime, CredentialAnswer::LeafExpired));
    }
    (status["connected"] == true).then_some((lifetime, CredentialAnswer::LeafConnected))
}

fn installed_token(client: &Client, leaf: usize) -> Option<Lifetime> {
    let mut history = client.history.lock();
    let token = history.credentials.leaf_token(leaf)?;
    token.installed.map(|_| token.lifetime)
}

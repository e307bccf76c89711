//! Administrators create, change and delete users, revoke tokens and demote each other.
//!
//! A step's key is the name of a user. Its *mark* is any number, which selects one of the users that have asked for
//! that name, or one of their tokens. The mark without its last digit selects the field to change.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::administration::{RETRY_INTERVAL, call, create, creation, record, select};
use super::logins::WHO_AM_I;
use super::set_up::PASSWORD;
use super::{Client, text};
use crate::harness::{Request, TOKEN, rows};
use crate::swarm::history::administration::{
    ADMIN_ROLE, AccountsView, Call, USER_FIELDS, Views, is_administrator, requested_name,
};
use crate::swarm::scenario::{ACCOUNTS, Step, Verb};

/// Carries out a step. It skips one whose user or token no earlier step has created.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest belong to other workloads")]
pub(super) async fn act(client: &Client, step: &Step) {
    match step.action {
        Verb::CreateAdmin => create_administrator(client, step).await,
        Verb::CreateUser => {
            let user = json!({ "username": step.key, "password": PASSWORD });
            create(client, step, "user", TOKEN, user).await;
        }
        Verb::ChangeUser => {
            let field = select(step.mark / 10, &USER_FIELDS);
            let change = json!({ field: format!("v{}", step.mark) });
            edit_user(client, step, Verb::CreateUser, "PUT", change).await;
        }
        Verb::DeleteUser => edit_user(client, step, Verb::CreateUser, "DELETE", json!({})).await,
        Verb::Demote => edit_user(client, step, Verb::CreateAdmin, "PUT", json!({ "roles": [] })).await,
        Verb::CreateToken => create_token(client, step).await,
        Verb::UseToken => {
            let Some(token) = creation(client, step, Verb::CreateToken) else { return };
            record(client, step, &token.id, &request_with(&token), Value::Null).await;
        }
        Verb::RevokeToken => {
            let Some(Call { id, .. }) = creation(client, step, Verb::CreateToken) else { return };
            call(client, step, &id, "DELETE", &format!("/api/tokens/{id}"), json!({})).await;
        }
        _ => unreachable!("{step:?} concerns no account"),
    }
}

/// Retries until the faults end, because the tokens and the demotions need this user.
async fn create_administrator(client: &Client, step: &Step) {
    let user = json!({ "username": step.key, "password": PASSWORD, "roles": [ADMIN_ROLE] });
    while client.now() < client.swarm.scenario.quiet_at() {
        if create(client, step, "user", TOKEN, user.clone()).await || find_lost_id(client, step).await {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether the step's user exists. If a call without a response can have created it, that call gets its id.
async fn find_lost_id(client: &Client, step: &Step) -> bool {
    let Ok(list) = client.get(step.node, "/api/users").await else { return false };
    let Some(user) = rows(&list["users"]).find(|user| user["username"] == step.key) else { return false };

    let calls = &mut client.history.lock().administration.calls;
    if let Some(lost) = calls.iter_mut().rfind(|call| call.step == *step && call.answered.is_none()) {
        lost.id = text(&user["user_id"]);
    }
    true
}

async fn edit_user(client: &Client, step: &Step, created_by: Verb, method: &'static str, body: Value) {
    let Some(Call { id, .. }) = creation(client, step, created_by) else { return };
    call(client, step, &id, method, &format!("/api/users/{id}"), body).await;
}

async fn create_token(client: &Client, step: &Step) {
    let login = Request::json("POST", "/api/auth", &json!({ "email": step.key, "password": PASSWORD }));
    let Ok(session) = client.send(step.node, &login).await else { return };
    create(client, step, "token", &text(&session["token"]), json!({ "name": "t" })).await;
}

/// A request with the token that this call has created.
fn request_with(token: &Call) -> Request {
    Request::get(WHO_AM_I).by(&text(&token.response["token"]))
}

/// Lists the users on each server, and tries the revoked tokens there.
pub(super) async fn read(client: &Client) -> Views<AccountsView> {
    let mut views = Views::new();
    for node in client.swarm.living_servers() {
        views.insert(node, read_view(client, node).await);
    }
    views
}

async fn read_view(client: &Client, node: usize) -> Result<AccountsView, String> {
    let steps = client.swarm.steps.iter().filter(|step| step.collection == ACCOUNTS);
    let names: BTreeSet<&str> = steps.map(|step| step.key.as_str()).collect();
    let list = client.get(node, "/api/users").await?;
    let users = rows(&list["users"])
        .filter(|user| names.contains(requested_name(user)) || is_administrator(user))
        .cloned()
        .collect();

    let mut accepted_tokens = BTreeSet::new();
    for token in revoked_tokens(client) {
        if client.ask(node, &request_with(&token)).await?.status == 200 {
            accepted_tokens.insert(token.id);
        }
    }
    Ok(AccountsView { users, accepted_tokens })
}

fn revoked_tokens(client: &Client) -> Vec<Call> {
    let administration = &client.history.lock().administration;
    let tokens = administration.calls_to(Verb::CreateToken);
    tokens.filter(|token| administration.first_accepted(Verb::RevokeToken, &token.id).is_some()).cloned().collect()
}

//! A user logs in on their own leaf, online or offline.

use serde_json::json;

use super::logins::WHO_AM_I;
use super::set_up::PASSWORD;
use super::{Client, status};
use crate::harness::Request;
use crate::swarm::history::leaf_logins::LeafLogin;

/// Records nothing if a response is missing.
pub(super) async fn log_in(client: &Client, leaf: usize) {
    if let Ok(login) = try_log_in(client, leaf).await {
        client.history.lock().leaf_logins.push(login);
    }
}

async fn try_log_in(client: &Client, leaf: usize) -> Result<LeafLogin, String> {
    let sent = client.now();
    let state = client.get(leaf, "/api/leaf").await?;
    let agreed = if state["synced"] == true { status::last_agreement(&state, sent) } else { None };

    let mut resumed = None;
    if let Some((login, session)) = earlier_session(client, leaf) {
        resumed = Some((login, client.ask(leaf, &Request::get(WHO_AM_I).by(&session)).await?.status));
    }

    let email = client.user(client.swarm.owner(leaf).unwrap_or_default()).email;
    let login = Request::json("POST", "/api/auth", &json!({ "email": email, "password": PASSWORD }));
    let answer = client.ask(leaf, &login).await?;
    Ok(LeafLogin {
        leaf,
        sent,
        answered: client.now(),
        agreed,
        is_signed_out: state["state"] == "signed_out",
        resumed,
        status: answer.status,
        session: answer.body["token"].as_str().map(str::to_owned),
    })
}

/// Takes turns between the leaf's first and latest session. Also returns the index of its login.
fn earlier_session(client: &Client, leaf: usize) -> Option<(usize, String)> {
    let logins = &client.history.lock().leaf_logins;
    let own = logins.iter().enumerate().filter(|(_, login)| login.leaf == leaf);
    let mut sessions = own.filter_map(|(index, login)| Some((index, login.session.clone()?)));
    if logins.len().is_multiple_of(3) { sessions.next_back() } else { sessions.next() }
}

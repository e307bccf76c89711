//! The administrator: changes rights and grants, and notes when all servers show the change.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_server::accounts::Permission::{self, EditDocuments, ReadDocuments, UseSpaces, UseTokens};
use serde_json::{Value, json};

use super::logins::WHO_AM_I;
use super::set_up::{PASSWORD, User, renew_session};
use super::{Client, shelves, text};
use crate::harness::{Request, rows};
use crate::scenario::bugs::PlantedBug;
use crate::swarm::history::secrets::{RightsChange, Setting};
use crate::swarm::scenario::{COLLECTIONS, Grant, Right, SHELVES, Step, Verb};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const OTHER_PASSWORD: &str = "another horse battery";
const UNAUTHORIZED: u16 = 401;

/// Sends a change of rights. While the faults last, it then polls the servers until all of them show the change.
pub(super) async fn change(client: &Client, step: &Step) {
    let setting = requested_setting(step);
    let index = send(client, step.node, step.user, &setting).await;

    while client.now() < client.swarm.scenario.quiet_at() {
        if is_everywhere(client, step.user, &setting).await {
            client.history.lock().rights[index].known = Some(client.now());
            if matches!(setting, Setting::Active(true)) {
                renew_session(client, step.node, step.user).await;
            }
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn requested_setting(step: &Step) -> Setting {
    let has_right = step.action == Verb::Return;
    match step.right {
        None if step.action == Verb::Grant => Setting::RoleGrants(step.grants.clone()),
        None if step.action == Verb::Share => Setting::Shares(step.grants.clone()),
        None => Setting::TokenGrants(step.grants.clone()),
        Some(Right::Group) => Setting::InGroup(has_right),
        Some(Right::Account) => Setting::Active(has_right),
        Some(Right::Password) => Setting::Password(has_right),
        Some(Right::Sessions) => Setting::Sessions(has_right),
        Some(Right::LeafTokens) => Setting::LeafTokens(has_right),
        Some(Right::Edit) => Setting::Permissions { reads: true, edits: has_right },
        Some(Right::Read) => Setting::Permissions { reads: has_right, edits: has_right },
    }
}

/// Sends each user's last setting of each kind again if a server does not show it. Returns whether it has sent any.
pub(super) async fn repeat_lost(client: &Client) -> bool {
    let mut last: Vec<(usize, Setting)> = Vec::new();
    for RightsChange { user, setting, .. } in &client.history.lock().rights {
        last.retain(|(other, earlier)| other != user || !earlier.is_same_kind(setting));
        last.push((*user, setting.clone()));
    }

    let mut has_repeated = false;
    for (user, setting) in last {
        if !is_everywhere(client, user, &setting).await {
            has_repeated = true;
            // The giver may lack the grant for a share, but a revocation always works.
            let setting = if matches!(setting, Setting::Shares(_)) { Setting::Shares(Vec::new()) } else { setting };
            send(client, client.swarm.first_server(), user, &setting).await;
        } else if matches!(setting, Setting::Active(true)) {
            has_repeated |= renew_session(client, client.swarm.first_server(), user).await;
        }
    }
    has_repeated
}

/// The permissions that the setup gives to a user's role, as JSON.
pub(super) fn initial_permissions(client: &Client) -> Value {
    permissions(client, vec![ReadDocuments, EditDocuments])
}

/// The permissions of a role as JSON. In a run with grants, those take the place of `on_documents`.
fn permissions(client: &Client, mut on_documents: Vec<Permission>) -> Value {
    if client.swarm.settings.grants {
        on_documents.clear();
    }
    on_documents.into_iter().chain([UseSpaces, UseTokens]).map(|permission| permission.id()).collect()
}

/// Like [`token_grants`], but with the quota of the shelves.
pub(super) fn role_grants(client: &Client, grants: &[Grant]) -> Value {
    let with_quota =
        |grant: &Value| if grant["collection"] == SHELVES { shelves::grant_with_quota() } else { grant.clone() };
    rows(&token_grants(client, grants)).map(with_quota).collect()
}

/// `grants` as JSON, plus write access to the collections of the other workloads.
pub(super) fn token_grants(client: &Client, grants: &[Grant]) -> Value {
    let others = COLLECTIONS.into_iter().chain(client.swarm.settings.collections.iter().map(String::as_str));
    let others = others.map(|name| json!({ "collection": name, "prefix": "", "access": "write" }));
    others.chain(grants.iter().map(grant)).collect()
}

pub(super) fn grant(grant: &Grant) -> Value {
    let mut json = json!({ "collection": grant.pattern, "prefix": grant.prefix, "access": grant.access() });
    if grant.shares {
        json["share"] = true.into();
    }
    json
}

/// Sends the requests for a setting, and records the change. Returns its index in the history.
async fn send(client: &Client, node: usize, user: usize, setting: &Setting) -> usize {
    let change = RightsChange { user, setting: setting.clone(), sent: client.now(), ended: None, known: None };
    let index = {
        let rights = &mut client.history.lock().rights;
        rights.push(change);
        rights.len() - 1
    };

    if !client.swarm.has_planted_bug(PlantedBug::RightsKept) {
        for request in requests_for(client, node, user, setting).await {
            // Only the servers' answers to reads tell whether it has taken effect.
            drop(client.ask(node, &request).await);
        }
    }

    client.history.lock().rights[index].ended = Some(client.now());
    index
}

async fn requests_for(client: &Client, node: usize, user: usize, setting: &Setting) -> Vec<Request> {
    let ApiField { path, field, value } = ApiField::new(client, user, setting);
    let put = |path: &str| Request::json("PUT", path, &json!({ field: value }));
    match setting {
        Setting::TokenGrants(_) => {
            let owner = client.user(user);
            owner.token_ids.iter().map(|id| put(&format!("{path}/{id}")).by(&owner.session)).collect()
        }
        Setting::Shares(_) => {
            let shown = client.get(node, &path).await.unwrap_or_default();
            share_requests(client, user, &shown[field], &value)
        }
        Setting::Sessions(_) => vec![Request::empty("DELETE", &format!("{path}/{field}"))],
        Setting::LeafTokens(_) => {
            rows(&value).map(|id| Request::empty("DELETE", &format!("{path}/{}", text(id)))).collect()
        }
        Setting::RoleGrants(_)
        | Setting::Permissions { .. }
        | Setting::InGroup(_)
        | Setting::Active(_)
        | Setting::Password(_) => vec![put(&path)],
    }
}

/// The requests that turn the user's `current` shares into the `wanted` ones.
fn share_requests(client: &Client, user: usize, current: &Value, wanted: &Value) -> Vec<Request> {
    // The administrator revokes shares.
    let mut requests = Vec::new();
    let kept = normalize_all(wanted);
    for share in rows(current).filter(|share| !kept.contains(&normalize(share))) {
        requests.push(Request::json("DELETE", &format!("/api/shares/{}", text(&share["share_id"])), &json!({})));
    }

    // The giver creates them.
    let giver = client.user(client.swarm.giver_of(user));
    for mut share in rows(wanted).cloned() {
        share["user"] = client.user(user).id.into();
        requests.push(Request::json("POST", "/api/shares", &share).by(&giver.session));
    }
    requests
}

/// Whether all servers show the setting.
async fn is_everywhere(client: &Client, user: usize, setting: &Setting) -> bool {
    // This planted bug sends no change, and lets the checker believe that it has taken effect.
    if client.swarm.has_planted_bug(PlantedBug::RightsKept) {
        return true;
    }

    for server in client.swarm.servers() {
        if !is_shown(client, server, user, setting).await {
            return false;
        }
    }
    true
}

/// No route shows a password or a credential, so this tries them.
async fn is_shown(client: &Client, server: usize, user: usize, setting: &Setting) -> bool {
    let ApiField { path, field, value } = ApiField::new(client, user, setting);
    let has_value = |record: &Value| normalize_all(&record[field]) == normalize_all(&value);
    let User { email, session, leaf_tokens, .. } = client.user(user);
    match setting {
        Setting::Password(_) => {
            let login = Request::json("POST", "/api/auth", &json!({ "email": email, field: value }));
            client.send(server, &login).await.is_ok()
        }
        Setting::Sessions(_) => are_refused(client, server, &[session]).await,
        Setting::LeafTokens(_) => are_refused(client, server, &leaf_tokens).await,
        Setting::TokenGrants(_) => {
            let tokens = client.send(server, &Request::get(&path).by(&session)).await;
            tokens.is_ok_and(|tokens| rows(&tokens).all(has_value))
        }
        Setting::RoleGrants(_)
        | Setting::Shares(_)
        | Setting::Permissions { .. }
        | Setting::InGroup(_)
        | Setting::Active(_) => client.get(server, &path).await.is_ok_and(|record| has_value(&record)),
    }
}

async fn are_refused(client: &Client, server: usize, credentials: &[String]) -> bool {
    for credential in credentials {
        let answer = client.ask(server, &Request::get(WHO_AM_I).by(credential)).await;
        if !answer.is_ok_and(|answer| answer.status == UNAUTHORIZED) {
            return false;
        }
    }
    true
}

/// The elements of an array, or a single value, in a form that ignores their order.
fn normalize_all(value: &Value) -> BTreeSet<String> {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().map(normalize).collect()
}

/// Reduces a grant or a share to the fields that decide about access. Any other value stays whole.
fn normalize(value: &Value) -> String {
    match value["access"].as_str() {
        Some(access) => format!("{access} {} {} {}", value["share"], value["collection"], text(&value["prefix"])),
        None => value.to_string(),
    }
}

/// The route and the field of the API that hold a setting, and the setting's value there.
struct ApiField {
    path: String,
    field: &'static str,
    value: Value,
}

impl ApiField {
    fn new(client: &Client, user: usize, setting: &Setting) -> Self {
        let giver = client.user(client.swarm.giver_of(user));
        let user = client.user(user);
        let role = format!("/api/roles/{}", user.role);
        let account = format!("/api/users/{}", user.id);

        match setting {
            Setting::RoleGrants(own) => Self { path: role, field: "grants", value: role_grants(client, own) },
            Setting::TokenGrants(own) => {
                Self { path: "/api/tokens".to_owned(), field: "grants", value: token_grants(client, own) }
            }
            Setting::Shares(shares) => {
                let shares = shares.iter().map(|share| {
                    let prefix = share.prefix.replace("{user_id}", &giver.id);
                    grant(&Grant { prefix, ..share.clone() })
                });
                Self { path: format!("/api/shares?user_id={}", user.id), field: "received", value: shares.collect() }
            }
            Setting::Permissions { reads, edits } => {
                let on_documents = [reads.then_some(ReadDocuments), edits.then_some(EditDocuments)];
                let value = permissions(client, on_documents.into_iter().flatten().collect());
                Self { path: role, field: "permissions", value }
            }
            Setting::InGroup(true) => Self { path: account, field: "groups", value: json!([user.group]) },
            Setting::InGroup(false) => Self { path: account, field: "groups", value: json!([]) },
            Setting::Active(is_active) => Self { path: account, field: "active", value: json!(is_active) },
            Setting::Password(true) => Self { path: account, field: "password", value: json!(PASSWORD) },
            Setting::Password(false) => Self { path: account, field: "password", value: json!(OTHER_PASSWORD) },
            Setting::Sessions(_) => Self { path: account, field: "sessions", value: Value::Null },
            Setting::LeafTokens(_) => {
                Self { path: "/api/tokens".to_owned(), field: "token_id", value: json!(user.token_ids[1..]) }
            }
        }
    }
}

//! The administrator: changes rights and grants, and notes when all servers show the change.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_server::accounts::Permission::{EditDocuments, ReadDocuments, UseSpaces, UseTokens};
use serde_json::{Value, json};

use super::{Client, text};
use crate::blackbox::{Request, rows};
use crate::swarm::history::secrets::{RightsChange, Setting};
use crate::swarm::scenario::{COLLECTIONS, Grant, Mistake, Right, Step, Verb};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn change(client: &Client, step: &Step) {
    let has = step.action == Verb::Return;
    let setting = match step.right {
        None if step.action == Verb::Grant => Setting::RoleGrants(step.grants.clone()),
        None if step.action == Verb::Share => Setting::Shares(step.grants.clone()),
        None => Setting::TokenGrants(step.grants.clone()),
        Some(Right::Group) => Setting::InGroup(has),
        Some(Right::Account) => Setting::Active(has),
        Some(Right::Edit) => Setting::Permissions { reads: true, edits: has },
        Some(Right::Read) => Setting::Permissions { reads: has, edits: has },
    };
    let index = send(client, step.node, step.user, &setting).await;
    while client.now() < client.swarm.stage.quiet_at() {
        if is_everywhere(client, step.user, &setting).await {
            client.history.get().rights[index].known = Some(client.now());
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sends each last setting again that a server does not show. Returns whether there was one.
pub(super) async fn repeat_lost(client: &Client) -> bool {
    let mut last: Vec<(usize, Setting)> = Vec::new();
    for RightsChange { user, setting, .. } in &client.history.get().rights {
        last.retain(|(other, earlier)| other != user || !earlier.is_same_kind(setting));
        last.push((*user, setting.clone()));
    }
    let mut has_repeated = false;
    for (user, setting) in last {
        if !is_everywhere(client, user, &setting).await {
            has_repeated = true;
            // The giver may lack the grant for a share, but a revocation always works.
            let setting = if matches!(setting, Setting::Shares(_)) { Setting::Shares(Vec::new()) } else { setting };
            send(client, client.swarm.servers().next().unwrap_or_default(), user, &setting).await;
        }
    }
    has_repeated
}

pub(super) fn permissions(client: &Client, reads: bool, edits: bool) -> Value {
    let documents = [reads.then_some(ReadDocuments), edits.then_some(EditDocuments)];
    let documents = documents.into_iter().flatten().filter(|_| !client.swarm.settings.grants);
    documents.chain([UseSpaces, UseTokens]).map(|permission| permission.id()).collect()
}

/// `grants` as JSON, plus write access to the collections of the other workloads.
pub(super) fn grants(client: &Client, grants: &[Grant]) -> Value {
    let others = COLLECTIONS.into_iter().chain(client.swarm.settings.collections.iter().map(String::as_str));
    let others = others.map(|name| json!({ "collection": name, "prefix": "", "access": "write" }));
    others.chain(grants.iter().map(grant)).collect()
}

fn grant(grant: &Grant) -> Value {
    let mut json = json!({ "collection": grant.pattern, "prefix": grant.prefix, "access": grant.access() });
    if grant.shares {
        json["share"] = true.into();
    }
    json
}

/// The administrator revokes the shares that the server shows and `wanted` lacks, and the giver creates the others.
async fn share_requests(client: &Client, node: usize, number: usize, path: &str, wanted: &Value) -> Vec<Request> {
    let shown = client.get(node, path).await.unwrap_or_default();
    let surplus = rows(&shown["received"]).filter(|share| !parts(wanted).contains(&part(share)));
    let revoke =
        |share: &Value| Request::json("DELETE", &format!("/api/shares/{}", text(&share["share_id"])), &json!({}));
    let giver = client.user(client.swarm.giver_of(number));
    let create = |share: &Value| {
        let mut share = share.clone();
        share["user"] = client.user(number).id.into();
        Request::json("POST", "/api/shares", &share).by(&giver.session)
    };
    surplus.map(revoke).chain(rows(wanted).map(create)).collect()
}

fn parts(value: &Value) -> BTreeSet<String> {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().map(part).collect()
}

/// Of a grant or a share, only what decides about access.
fn part(part: &Value) -> String {
    match part["access"].as_str() {
        Some(access) => format!("{access} {} {} {}", part["share"], part["collection"], text(&part["prefix"])),
        None => part.to_string(),
    }
}

/// Returns the change's index in the history.
async fn send(client: &Client, node: usize, number: usize, setting: &Setting) -> usize {
    let change = RightsChange { user: number, setting: setting.clone(), sent: client.now(), ended: None, known: None };
    let index = {
        let rights = &mut client.history.get().rights;
        rights.push(change);
        rights.len() - 1
    };
    let (user, (path, field, value)) = (client.user(number), place(client, number, setting));
    let put = |path: &str| Request::json("PUT", path, &json!({ field: value }));
    let requests = match setting {
        _ if client.swarm.has_mistake(Mistake::RightsKept) => Vec::new(),
        Setting::TokenGrants(_) => {
            user.token_ids.iter().map(|id| put(&format!("{path}/{id}")).by(&user.session)).collect()
        }
        Setting::Shares(_) => share_requests(client, node, number, &path, &value).await,
        Setting::RoleGrants(_) | Setting::Permissions { .. } | Setting::InGroup(_) | Setting::Active(_) => {
            vec![put(&path)]
        }
    };
    for request in requests {
        // Only the servers' answers to reads tell whether it has taken effect.
        drop(client.ask(node, &request).await);
    }
    client.history.get().rights[index].ended = Some(client.now());
    index
}

async fn is_everywhere(client: &Client, user: usize, setting: &Setting) -> bool {
    let ((path, field, value), is_tokens) = (place(client, user, setting), matches!(setting, Setting::TokenGrants(_)));
    let request = if is_tokens { Request::get(&path).by(&client.user(user).session) } else { Request::get(&path) };
    for server in client.swarm.servers().filter(|_| !client.swarm.has_mistake(Mistake::RightsKept)) {
        let Ok(body) = client.send(server, &request).await else { return false };
        let records = if is_tokens { rows(&body).collect() } else { vec![&body] };
        if records.into_iter().any(|record| parts(&record[field]) != parts(&value)) {
            return false;
        }
    }
    true
}

/// The path and the field that hold a setting, and its value there.
fn place(client: &Client, user: usize, setting: &Setting) -> (String, &'static str, Value) {
    let (giver, user) = (client.user(client.swarm.giver_of(user)), client.user(user));
    let (role, account) = (format!("/api/roles/{}", user.role), format!("/api/users/{}", user.id));
    match setting {
        Setting::RoleGrants(own) => (role, "grants", grants(client, own)),
        Setting::TokenGrants(own) => ("/api/tokens".to_owned(), "grants", grants(client, own)),
        Setting::Shares(shares) => {
            let share = |it: &Grant| grant(&Grant { prefix: it.prefix.replace("{user_id}", &giver.id), ..it.clone() });
            (format!("/api/shares?user_id={}", user.id), "received", shares.iter().map(share).collect())
        }
        Setting::Permissions { reads, edits } => (role, "permissions", permissions(client, *reads, *edits)),
        Setting::InGroup(is_in) => (account, "groups", json!(is_in.then_some(&user.group).as_slice())),
        Setting::Active(is_active) => (account, "active", json!(is_active)),
    }
}

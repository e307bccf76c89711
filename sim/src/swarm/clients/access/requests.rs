//! Turns an [`AccessRequest`] into HTTP.

use knot_server::accounts::Permission;
use serde_json::{Value, json};

use crate::harness::Request;
use crate::swarm::clients::rights::grant;
use crate::swarm::clients::writes::MERGE_PATCH;
use crate::swarm::history::access::{Access, Call};
use crate::swarm::scenario::Grant;
use crate::swarm::scenario::access::{AccessRequest, Capability, DESKS, KEYS, Record, Route, TokenScope, USERS};

/// Returns `None` if the call names a record or credential that does not exist.
pub(super) fn build(access: &Access, call: &Call) -> Option<Request> {
    let request = without_credential(access, call)?;
    match call.credential {
        Some(mark) => Some(request.by(access.credentials.get(&mark)?)),
        None => Some(request),
    }
}

fn without_credential(access: &Access, call: &Call) -> Option<Request> {
    let put = |record: Record, body: Value| Some(Request::json("PUT", &record_path(access, record)?, &body));
    let post = |path: &str, body: Value| Some(Request::json("POST", path, &body));
    let new_name = |record: Record| {
        let field = if matches!(record, Record::User(_)) { "username" } else { "name" };
        (field, json!(format!("renamed{}", call.mark)))
    };
    // The mark serves as a die.
    let put_right = |record: Record, mut body: Value| {
        if call.mark.is_multiple_of(3) {
            let (field, name) = new_name(record);
            body[field] = name;
        }
        put(record, body)
    };

    match call.request {
        AccessRequest::SetMembership { user, of, on } => {
            put_right(Record::User(user), json!({ list_name(&format!("{}s", kind(of)), on): [access.ids.get(&of)?] }))
        }
        AccessRequest::SetRoles { user, ref roles } => {
            let ids = roles.iter().map(|role| &access.ids[&Record::Role(*role)]).chain([&access.common_role]);
            put(Record::User(user), json!({ "roles": ids.collect::<Vec<_>>() }))
        }
        AccessRequest::SetActive { user, on } => put(Record::User(user), json!({ "active": on })),
        AccessRequest::SetPermission { role, permission, on } => {
            put_right(Record::Role(role), json!({ list_name("permissions", on): [permission_id(permission)] }))
        }
        AccessRequest::SetGrant { of, ref grant, on } => put_right(with_grants(access, of)?, grant_change(grant, on)),
        AccessRequest::SetGrants { of, ref grants } => put(with_grants(access, of)?, json!({ "grants": list(grants) })),
        AccessRequest::SetScopes { token, ref scopes } => put(Record::Token(token), json!({ "scopes": names(scopes) })),
        AccessRequest::Rename { record } => {
            let (field, name) = new_name(record);
            put(record, json!({ field: name }))
        }
        AccessRequest::Delete { record } => Some(Request::empty("DELETE", &record_path(access, record)?)),
        AccessRequest::LogIn { user, password: number } => {
            post("/api/auth", json!({ "email": email(user), "password": password(number) }))
        }
        AccessRequest::LogOut {} => post("/api/auth/logout", json!({})),
        AccessRequest::EndSessions { user } => {
            Some(Request::empty("DELETE", &format!("{}/sessions", record_path(access, Record::User(user))?)))
        }
        AccessRequest::SetPassword { user, password: new, present } => {
            let mut body = json!({ "password": password(new) });
            if call.credential.and_then(|credential| access.owner(credential)) == Some(user) {
                body["current_password"] = password(present).into();
            }
            put(Record::User(user), body)
        }
        AccessRequest::CreateToken { ref scopes, ref grants } => {
            let mut body = json!({ "name": "program", "scopes": names(scopes) });
            if let Some(grants) = grants {
                body["grants"] = list(grants);
            }
            post("/api/tokens", body)
        }
        AccessRequest::Share { with, grant: ref shared } => {
            let mut body = grant(shared);
            body[kind(with)] = access.ids.get(&with)?.as_str().into();
            post("/api/shares", body)
        }
        AccessRequest::Invite {} => post("/api/invitations", json!({ "note": "guest", "roles": [], "groups": [] })),
        AccessRequest::SignUp { invitation } => {
            let (name, code) = (format!("guest{}", call.mark), access.invitations.get(&invitation)?);
            post("/api/auth/signup", json!({ "username": name, "password": password(0), "invitation": code }))
        }
        AccessRequest::Try { route, desk, key } => attempt(access, route, desk, key),
        AccessRequest::ViewCluster {} => Some(Request::get("/api/cluster")),
    }
}

/// The field that adds to a list, or removes from it.
fn list_name(list: &str, on: bool) -> String {
    format!("{}_{list}", if on { "add" } else { "remove" })
}

fn attempt(access: &Access, route: Route, desk: usize, key: usize) -> Option<Request> {
    let document = document_path(access, desk, key);
    let collection = DESKS[desk];
    Some(match route {
        Route::Get => Request::get(&document),
        Route::FirstVersion => Request::get(&format!("{document}?at={}", access.first_versions.get(&(desk, key))?)),
        Route::History => Request::get(&format!("{document}/history")),
        Route::Patch => Request::json("PATCH", &document, &json!({})).with("content-type", MERGE_PATCH),
        Route::List => Request::get(&format!("/api/documents/{collection}?values=false")),
        Route::Pages => Request::get(&format!("/api/documents/{collection}?values=false&limit=1")),
        Route::Query => Request::get(&format!("/api/documents/{collection}?where=version.eq.2&order=version.desc")),
        Route::Feed => Request::get(&format!("/api/changes?collection={collection}&values=true")),
        Route::Bulk => bulk(access, desk, &json!({})),
    })
}

/// Merges the value into each document of a desk.
pub(super) fn bulk(access: &Access, desk: usize, value: &Value) -> Request {
    let lines = KEYS.map(|key| json!({ "key": stored_key(access, key), "value": value }));
    Request::json_lines("POST", &format!("/api/documents/{}?mode=merge", DESKS[desk]), &lines)
}

/// Returns the record unless it is a token without grants. Its first grants would follow other rules.
fn with_grants(access: &Access, record: Record) -> Option<Record> {
    let Record::Token(mark) = record else { return Some(record) };
    matches!(access.creation(mark)?.request, AccessRequest::CreateToken { grants: Some(_), .. }).then_some(record)
}

fn grant_change(wanted: &Grant, on: bool) -> Value {
    let mut others = Vec::new();
    for (writes, shares) in [(false, false), (false, true), (true, false), (true, true)] {
        others.push(Grant { writes, shares, ..wanted.clone() });
    }

    let added: Vec<Grant> = others.extract_if(.., |other| on && other == wanted).collect();
    json!({ "add_grants": list(&added), "remove_grants": list(&others) })
}

fn list(grants: &[Grant]) -> Value {
    grants.iter().map(grant).collect()
}

fn names(scopes: &[TokenScope]) -> Value {
    let name = |scope: &TokenScope| match scope {
        TokenScope::Read => "read".to_owned(),
        TokenScope::Desk(desk) => format!("documents:{}", DESKS[*desk]),
    };
    scopes.iter().map(name).collect()
}

fn permission_id(capability: Capability) -> u16 {
    let permission = match capability {
        Capability::ReadDocuments => Permission::ReadDocuments,
        Capability::EditDocuments => Permission::EditDocuments,
        Capability::ViewCluster => Permission::ClusterInfo,
        Capability::ManageUsers => Permission::ManageUsers,
        Capability::ManageRoles => Permission::ManageRoles,
    };
    permission.id()
}

pub(super) const fn kind(record: Record) -> &'static str {
    match record {
        Record::User(_) => "user",
        Record::Role(_) => "role",
        Record::Group(_) => "group",
        Record::Token(_) => "token",
        Record::Share(_) => "share",
        Record::Invitation(_) => "invitation",
    }
}

fn record_path(access: &Access, record: Record) -> Option<String> {
    Some(format!("/api/{}s/{}", kind(record), access.ids.get(&record)?))
}

pub(super) fn document_path(access: &Access, desk: usize, key: usize) -> String {
    format!("/api/documents/{}/{}", DESKS[desk], stored_key(access, KEYS[key]))
}

/// Replaces a prefix such as `u1:` with the id of that user.
pub(super) fn stored_key(access: &Access, key: &str) -> String {
    let with_id = |user: usize| {
        let rest = key.strip_prefix(&format!("u{user}:"))?;
        Some(format!("{}:{rest}", access.ids[&Record::User(user)]))
    };
    (0..USERS).find_map(with_id).unwrap_or_else(|| key.to_owned())
}

pub(super) fn email(user: usize) -> String {
    format!("member{user}@example.org")
}

pub(super) fn password(number: u32) -> String {
    format!("password number {number}")
}

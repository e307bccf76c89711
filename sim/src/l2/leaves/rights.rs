//! The administrator: creates users and secrets, then withdraws rights and returns some.

use knot_engine::Instant;
use knot_server::accounts::Permission::{EditDocuments, ReadDocuments, UseSpaces, UseTokens};
use serde_json::{Value, json};

use super::canaries::{self, Canaries};
use super::faults::{AWAY, CALM_MS, LEAVES, SERVERS, origin};
use super::{Cluster, Sabotage};
use crate::draw::Draw;
use crate::l2::cluster::{is_success, text};
use crate::servers::{HTTP_PORT, Request};
use crate::shared::Shared;

const PASSWORD: &str = "correct horse battery";
/// A leaf holds these exactly while its user may see them.
pub(super) const IN_DOCUMENT: &str = "canary-readable-document";
pub(super) const IN_TEMPLATE: &str = "canary-team-template";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    Group,
    Edit,
    /// Editing too.
    Read,
    /// All rights: the user is deactivated.
    Account,
}

#[derive(Debug)]
pub(super) struct User {
    pub(super) leaf: usize,
    id: String,
    role: String,
    group: String,
    template: String,
    /// With the time when all servers knew.
    pub(super) lost: Option<(Right, Instant)>,
}

impl User {
    pub(super) fn has(&self, right: Right) -> bool {
        let covers = |lost| lost == right || lost == Right::Account || (lost, right) == (Right::Read, Right::Edit);
        !self.lost.is_some_and(|(lost, _)| covers(lost))
    }
}

pub(super) async fn set_up(cluster: &Cluster, canaries: &Shared<Canaries>) -> Result<Vec<User>, String> {
    let forbid = |except: Option<usize>, canary: &str| {
        let leaves = LEAVES.filter(|leaf| Some(*leaf) != except);
        canaries.get().forbidden.extend(leaves.map(|leaf| (leaf, canary.to_owned())));
        canary.to_owned()
    };
    let create = async |kind: &str, body: Value| {
        cluster.send("POST", &format!("/api/{kind}s"), body).await.map(|body| text(&body[format!("{kind}_id")]))
    };
    forbid(None, "$argon2");
    create("templatevar", json!({ "name": "key", "value": forbid(None, "canary-protected"), "protected": true }))
        .await?;
    create("template", json!({ "name": forbid(None, "canary-no-leaf"), "job": "image: a", "zones": ["!leaf"] }))
        .await?;
    for (path, value) in [
        ("/api/zones/gb/documents/notes/zoned", forbid(None, "canary-zone")),
        ("/api/documents/unselected/one", forbid(None, "canary-unselected")),
        ("/api/documents/notes/k0", IN_DOCUMENT.to_owned()),
    ] {
        cluster.send("PUT", path, json!({ "text": value })).await?;
    }
    let mut users = Vec::new();
    for leaf in LEAVES {
        let own = |what: &str| forbid(Some(leaf), &format!("canary-{what}-{leaf}"));
        let role = create("role", json!({ "name": own("role"), "permissions": permissions(None) })).await?;
        let group = create("group", json!({ "name": own("group") })).await?;
        let job = "image: a\nenvironment:\n  - KEY=${{ .var.key }}";
        let template =
            create("template", json!({ "name": own("team-template"), "job": job, "groups": [own("group")] })).await?;
        let login = json!({ "email": own("mail") + "@example.org", "password": PASSWORD });
        let mut user = json!({ "username": format!("user{leaf}"), "roles": [role], "groups": [group] });
        (user["email"], user["password"]) = (login["email"].clone(), PASSWORD.into());
        let id = create("user", user).await?;
        let session = text(&cluster.send("POST", "/api/auth", login).await?["token"]);
        let request = Request::json("POST", "/api/tokens", &json!({ "name": "laptop", "scopes": ["leaf"] }));
        let token = cluster.until(0, &request.by(&session), is_success).await?;
        forbid(Some(leaf), &text(&token["token_id"]));
        cluster.laptops[&leaf].get().config = config(cluster, leaf, &text(&token["token"]));
        users.push(User { leaf, id, role, group, template, lost: None });
    }
    Ok(users)
}

fn config(cluster: &Cluster, leaf: usize, token: &str) -> Option<String> {
    let jobs = if leaf != AWAY && cluster.has(Sabotage::CollectionIgnored) { "" } else { "'jobs'" };
    let config = format!(
        "[server]\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://n{leaf}:{HTTP_PORT}'\n\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.origin]\nserver = 'http://n{}:{HTTP_PORT}'\ntoken = '{token}'\ncollections = ['notes', {jobs}]\n",
        origin(leaf)
    );
    (leaf != AWAY || !cluster.has(Sabotage::LeafIsMember)).then_some(config)
}

pub(super) async fn change(cluster: &Cluster, users: &mut [User], canaries: &Shared<Canaries>) -> Result<(), String> {
    let mut draw = Draw::new(cluster.scenario.seed, "leaf rights");
    let canary = |user: &User| (user.leaf, format!("canary-after-withdrawal-{}", user.leaf));
    cluster.sleep_until_ms(CALM_MS.start).await;
    for user in users.iter_mut() {
        let Some(&right) = [Right::Group, Right::Edit, Right::Read, Right::Account].get(draw.index(6)) else {
            continue;
        };
        if !cluster.has(Sabotage::RightsKept) {
            set(cluster, user, right, false).await?;
        }
        user.lost = Some((right, cluster.now()));
        canaries.get().forbidden.insert(canary(user));
        let secret = json!({ "description": canary(user).1 });
        if !user.has(Right::Group) {
            cluster.send("PUT", &format!("/api/templates/{}", user.template), secret.clone()).await?;
        }
        if !user.has(Right::Read) {
            cluster.send("PUT", &format!("/api/documents/notes/later{}", user.leaf), secret).await?;
        }
    }
    cluster.sleep_until_ms(draw.between(CALM_MS.start, cluster.scenario.quiet_at_ms)).await;
    canaries::search(cluster, canaries).await;
    for user in users {
        if let Some((right, _)) = user.lost.take_if(|_| draw.chance(400)) {
            canaries.get().forbidden.remove(&canary(user));
            set(cluster, user, right, true).await?;
        }
    }
    Ok(())
}

/// Returns once all servers show the change.
async fn set(cluster: &Cluster, user: &User, right: Right, is_granted: bool) -> Result<(), String> {
    let (kind, id, field, value) = match right {
        Right::Group => ("users", &user.id, "groups", json!(is_granted.then_some(&user.group).as_slice())),
        Right::Account => ("users", &user.id, "active", json!(is_granted)),
        Right::Edit | Right::Read => ("roles", &user.role, "permissions", permissions((!is_granted).then_some(right))),
    };
    let path = format!("/api/{kind}/{id}");
    cluster.send("PUT", &path, json!({ field: value })).await?;
    let stored = cluster.get(0, &path).await?;
    for server in SERVERS {
        cluster.until(server, &Request::get(&path), |answer| answer.body[field] == stored[field]).await?;
    }
    Ok(())
}

fn permissions(without: Option<Right>) -> Value {
    let documents =
        [(without != Some(Right::Read)).then_some(ReadDocuments), without.is_none().then_some(EditDocuments)];
    documents.into_iter().flatten().chain([UseSpaces, UseTokens]).map(|permission| permission.id()).collect()
}

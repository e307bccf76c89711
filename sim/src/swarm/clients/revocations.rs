//! Gives and revokes one right of each [`Revocable`] kind, and at the end tries whether the servers allow it.

use std::collections::BTreeSet;

use knot_server::accounts::Permission::{ClusterInfo, UseTokens};
use serde_json::{Value, json};

use super::logins::{WHO_AM_I, begin_sign_on};
use super::set_up::{PASSWORD, create, send};
use super::{Client, text};
use crate::harness::{Request, rows};
use crate::swarm::history::revocations::{ADMITTED, GUARD, Holder, Probe, RightChange};
use crate::swarm::scenario::{Revocable, Step, Verb};

/// The collection of the shares, and that of the grants which come and go. Neither has documents.
const SHARED: &str = "shared";
const GRANTED: &str = "granted";
/// The group that stays in a template, and the SSH key that stays with a user.
const LASTING: &str = "lasting";
const REVOCABLE_KEY: &str = "revocable";

/// One right, as a client reaches it through one server.
struct RightOnServer<'a> {
    client: &'a Client,
    node: usize,
    kind: Revocable,
    holder: Holder,
}

/// Creates the records for each kind that a step names.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let kinds: BTreeSet<Revocable> = client.swarm.steps.iter().filter_map(Step::revocable).collect();
    if !kinds.is_empty() {
        create(client, "role", json!({ "name": ADMITTED })).await?;
    }

    for kind in kinds {
        let mut right = RightOnServer::new(client, client.swarm.first_server(), kind);
        right.set_up().await?;
        client.history.lock().revocations.holders.insert(kind, right.holder);
    }
    Ok(())
}

pub(super) async fn act(client: &Client, step: &Step) {
    let kind = step.revocable().expect("the scenario is checked");
    let right = RightOnServer::new(client, step.node, kind);
    let sent = client.now();
    let Some(request) = right.request_for(step).await else { return };

    let mut change = RightChange { step: step.clone(), sent, acknowledged: None, session: None };
    match client.ask(step.node, &request).await {
        // The refusal of a sign-on is what revokes.
        Ok(answer)
            if answer.status < 300 || (kind == Revocable::SignOn && right.has_suspended(answer.status).await) =>
        {
            change.acknowledged = Some(client.now());
            change.session = right.session_in(&answer.body);
        }
        Ok(answer) if answer.status < 500 => return,
        Ok(_) | Err(_) => {}
    }
    client.history.lock().revocations.changes.push(change);

    if kind == Revocable::SessionsOfBlocked && step.action == Verb::Revoke {
        drop(client.ask(step.node, &right.put_user(&json!({ "active": true }))).await);
    }
}

/// Tries each right on all servers. Then gives it once more, which must work.
pub(super) async fn audit(client: &Client) {
    let kinds: Vec<Revocable> = client.history.lock().revocations.holders.keys().copied().collect();
    for kind in kinds {
        for node in client.swarm.servers() {
            let right = RightOnServer::new(client, node, kind);
            for session in right.sessions() {
                right.probe(session, false).await;
            }
        }

        let right = RightOnServer::new(client, client.swarm.first_server(), kind);
        if let Some(request) = right.give(0).await
            && let Ok(answer) = client.send(right.node, &request).await
        {
            right.probe(right.session_in(&answer), true).await;
        }
    }
}

impl<'a> RightOnServer<'a> {
    fn new(client: &'a Client, node: usize, kind: Revocable) -> Self {
        let holder = client.history.lock().revocations.holders.get(&kind).cloned().unwrap_or_default();
        Self { client, node, kind, holder }
    }

    async fn set_up(&mut self) -> Result<(), String> {
        let Self { client, node, kind, .. } = *self;
        let name = kind.name();
        let role = json!({
            "name": name, "permissions": [UseTokens.id()], "second_factor": kind == Revocable::Guard,
            "grants": [{ "collection": SHARED, "access": "write", "share": true }],
        });
        self.holder.role = create(client, "role", role).await?;
        self.holder.group = create(client, "group", json!({ "name": name })).await?;

        let login = if kind == Revocable::SignOn {
            self.sign_on(&[ADMITTED]).await.ok_or("cannot begin a sign-on")?
        } else {
            create(client, "user", json!({ "username": name, "password": PASSWORD })).await?;
            self.log_in()
        };
        let logged_in = client.send_with_retries(node, &login).await?;
        self.holder.user = text(&logged_in["user_id"]);
        self.holder.session = text(&logged_in["token"]);
        send(client, "PUT", &self.user_path(), json!({ "add_roles": [self.holder.role] })).await?;

        if kind == Revocable::TokenGrant {
            let token = Request::json("POST", "/api/tokens", &json!({ "name": name, "grants": [] }));
            self.holder.token = text(&client.send(node, &token.by(&self.holder.session)).await?["token_id"]);
        } else if kind == Revocable::SignOn {
            client.send(node, &self.share("read")).await?;
        } else if kind == Revocable::TemplateGroup {
            let template = json!({ "name": name, "job": "image: a", "groups": [LASTING] });
            self.holder.template = create(client, "template", template).await?;
        }
        Ok(())
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the workload has only three actions")]
    async fn request_for(&self, step: &Step) -> Option<Request> {
        match step.action {
            Verb::Give => self.give(step.mark).await,
            Verb::Revoke => self.revoke().await,
            _ => Some(self.log_in()),
        }
    }

    /// The request that gives the right. `mark` selects its quota or access.
    async fn give(&self, mark: u32) -> Option<Request> {
        let Holder { role, group, .. } = &self.holder;
        let quota = 10 + mark;
        Some(match self.kind {
            Revocable::Role => self.put_user(&json!({ "add_roles": [role] })),
            Revocable::Group => self.put_user(&json!({ "add_groups": [group] })),
            Revocable::Permission => self.put_role(&json!({ "add_permissions": [ClusterInfo.id()] })),
            Revocable::Grant => self.put_role(&json!({ "add_grants": [grant(Some(quota))] })),
            Revocable::TokenGrant => self.put_token(&json!({ "add_grants": [grant(None)] })),
            Revocable::Quota => self.put_user(&json!({ "max_spaces": quota })),
            Revocable::Account => self.put_user(&json!({ "active": true })),
            Revocable::NoFactor => self.put_role(&json!({ "second_factor": false })),
            Revocable::Share => self.share(if mark.is_multiple_of(2) { "write" } else { "read" }),
            Revocable::Password => self.put_user(&json!({ "password": PASSWORD })),
            Revocable::Sessions | Revocable::SessionsOfBlocked => self.log_in(),
            Revocable::SignOn => self.sign_on(&[ADMITTED]).await?,
            Revocable::Guard => self.put_role(&json!({ "name": GUARD })),
            Revocable::SshKey => self.put_user(&json!({ "ssh_public_key": format!("{LASTING}\n{REVOCABLE_KEY}") })),
            Revocable::TemplateGroup => self.put_template(&json!({ "groups": [LASTING, group] })),
        })
    }

    async fn revoke(&self) -> Option<Request> {
        let Holder { role, group, .. } = &self.holder;
        Some(match self.kind {
            Revocable::Role => self.put_user(&json!({ "remove_roles": [role] })),
            Revocable::Group => self.put_user(&json!({ "remove_groups": [group] })),
            Revocable::Permission => self.put_role(&json!({ "remove_permissions": [ClusterInfo.id()] })),
            Revocable::Grant => self.put_role(&json!({ "remove_grants": [grant(None)] })),
            Revocable::TokenGrant => self.put_token(&json!({ "remove_grants": [grant(None)] })),
            Revocable::Quota => self.put_user(&json!({ "max_spaces": 1 })),
            Revocable::Account | Revocable::SessionsOfBlocked => self.put_user(&json!({ "active": false })),
            Revocable::NoFactor => self.put_role(&json!({ "second_factor": true })),
            Revocable::Share => {
                Request::empty("DELETE", &format!("/api/shares/{}", self.shares().await?[0]["share_id"].as_str()?))
            }
            Revocable::Password => self.put_user(&json!({ "password": "another password" })),
            Revocable::Sessions => Request::empty("DELETE", &format!("{}/sessions", self.user_path())),
            Revocable::SignOn => self.sign_on(&[]).await?,
            Revocable::Guard => self.put_role(&json!({ "name": "renamed" })),
            // A whole list revokes only what its server holds.
            Revocable::SshKey | Revocable::TemplateGroup if !self.is_allowed(None).await? => return None,
            Revocable::SshKey => self.put_user(&json!({ "ssh_public_key": LASTING })),
            Revocable::TemplateGroup => self.put_template(&json!({ "groups": [LASTING] })),
        })
    }

    /// Records whether the server allows the right, if it gives an answer.
    async fn probe(&self, session: Option<String>, follows_grant: bool) {
        let Self { client, node, kind, .. } = *self;
        if let Some(is_allowed) = self.is_allowed(session.as_deref()).await {
            let probe = Probe { kind, node, at: client.now(), session, follows_grant, is_allowed };
            client.history.lock().revocations.probes.push(probe);
        }
    }

    async fn is_allowed(&self, session: Option<&str>) -> Option<bool> {
        let user = self.read(&Request::get(&self.user_path())).await?;
        let role = self.read(&Request::get(&self.role_path())).await?;
        Some(match self.kind {
            Revocable::Role => user["roles"] != json!([]),
            Revocable::Group => user["groups"] != json!([]),
            Revocable::Permission => rows(&role["permissions"]).any(|id| *id == ClusterInfo.id()),
            Revocable::Grant => has_grant(&role),
            Revocable::TokenGrant => {
                has_grant(&self.read(&Request::get("/api/tokens").by(&self.holder.session)).await?[0])
            }
            Revocable::Quota => user["max_spaces"] != 1,
            Revocable::Account => user["active"] == true,
            Revocable::NoFactor => role["second_factor"] != true,
            Revocable::Share | Revocable::SignOn => rows(&self.shares().await?).any(|share| share["in_effect"] == true),
            Revocable::Password => self.accepts(&self.log_in()).await?,
            Revocable::Sessions | Revocable::SessionsOfBlocked => {
                self.accepts(&Request::get(WHO_AM_I).by(session?)).await?
            }
            Revocable::Guard => self.accepts(&self.sign_on(&[ADMITTED, GUARD]).await?).await?,
            Revocable::SshKey => text(&user["ssh_public_key"]).contains(REVOCABLE_KEY),
            Revocable::TemplateGroup => {
                self.read(&Request::get(&self.template_path())).await?["groups"] != json!([LASTING])
            }
        })
    }

    /// Whether a sign-on with this status has suspended the user. A server without the user only refuses the login.
    async fn has_suspended(&self, status: u16) -> bool {
        status == 403 && self.read(&Request::get(&self.user_path())).await.is_some()
    }

    /// What there is to try: each session that a step has started, and `None` for a right that is no session.
    fn sessions(&self) -> BTreeSet<Option<String>> {
        let history = self.client.history.lock();
        let own = history.revocations.changes.iter().filter(|change| change.step.revocable() == Some(self.kind));
        own.map(|change| change.session.clone()).collect()
    }

    fn session_in(&self, answer: &Value) -> Option<String> {
        let is_session = matches!(self.kind, Revocable::Sessions | Revocable::SessionsOfBlocked);
        if is_session { answer["token"].as_str().map(str::to_owned) } else { None }
    }

    async fn accepts(&self, request: &Request) -> Option<bool> {
        let status = self.client.ask(self.node, request).await.ok()?.status;
        matches!(status, 200 | 401 | 403).then_some(status == 200)
    }

    async fn read(&self, request: &Request) -> Option<Value> {
        self.client.send(self.node, request).await.ok()
    }

    /// The shares that the user has given.
    async fn shares(&self) -> Option<Value> {
        Some(self.read(&Request::get(&format!("/api/shares?user_id={}", self.holder.user))).await?["given"].take())
    }

    fn share(&self, access: &str) -> Request {
        let share = json!({ "group": self.holder.group, "collection": SHARED, "prefix": "", "access": access });
        Request::json("POST", "/api/shares", &share).by(&self.holder.session)
    }

    fn log_in(&self) -> Request {
        Request::json("POST", "/api/auth", &json!({ "email": self.kind.name(), "password": PASSWORD }))
    }

    async fn sign_on(&self, groups: &[&str]) -> Option<Request> {
        begin_sign_on(self.client, self.node, &json!({ "sub": self.kind.name(), "groups": groups })).await
    }

    fn put_user(&self, change: &Value) -> Request {
        Request::json("PUT", &self.user_path(), change)
    }

    fn put_role(&self, change: &Value) -> Request {
        Request::json("PUT", &self.role_path(), change)
    }

    fn put_token(&self, change: &Value) -> Request {
        Request::json("PUT", &format!("/api/tokens/{}", self.holder.token), change).by(&self.holder.session)
    }

    fn put_template(&self, change: &Value) -> Request {
        Request::json("PUT", &self.template_path(), change)
    }

    fn template_path(&self) -> String {
        format!("/api/templates/{}", self.holder.template)
    }

    fn user_path(&self) -> String {
        format!("/api/users/{}", self.holder.user)
    }

    fn role_path(&self) -> String {
        format!("/api/roles/{}", self.holder.role)
    }
}

fn grant(max_documents: Option<u32>) -> Value {
    json!({ "collection": GRANTED, "access": "write", "max_documents": max_documents })
}

fn has_grant(record: &Value) -> bool {
    rows(&record["grants"]).any(|grant| grant["collection"] == GRANTED)
}

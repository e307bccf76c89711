//! The administrator: creates the users, and replaces their grants.

use std::time::Duration;

use serde_json::{Value, json};

use super::Run;
use super::oracle::{Holder, Source};
use crate::draw::Draw;
use crate::l2::cluster::{is_success, text};
use crate::l2::leaves::faults::{CALM_MS, LEAVES, SERVERS, origin};
use crate::servers::{HTTP_PORT, Request};

const PASSWORD: &str = "correct horse battery";
const USE_TOKENS: u16 = 1003;
/// The promise of the manual, from the arrival of a change on a server.
const TAKES_EFFECT_WITHIN: Duration = Duration::from_secs(2);
const ROUNDS_MS: [u64; 2] = [CALM_MS.start, CALM_MS.start + 7_000];

#[derive(Debug)]
pub(super) struct User {
    pub(super) leaf: usize,
    role: String,
    session: String,
    token: String,
    token_ids: Vec<String>,
}

impl User {
    pub(super) fn secret(&self, holder: Holder) -> &str {
        if matches!(holder, Holder::Session(_)) { &self.session } else { &self.token }
    }
}

pub(super) async fn set_up(Run { cluster, oracle }: &Run, draw: &mut Draw) -> Result<Vec<User>, String> {
    let mut users = Vec::new();
    for (index, leaf) in LEAVES.enumerate() {
        let [of_role, of_tokens] = [Source::Role(index), Source::Tokens(index)]
            .map(|source| oracle.get().draw_grants(draw, source, cluster.now()));
        let name = format!("user{index}");
        let role = json!({ "name": name, "permissions": [USE_TOKENS], "grants": of_role });
        let role = text(&cluster.send("POST", "/api/roles", role).await?["role_id"]);
        let user = json!({ "username": name, "password": PASSWORD, "roles": [role] });
        let id = text(&cluster.send("POST", "/api/users", user).await?["user_id"]);
        oracle.get().user_ids.push(id);
        let login = json!({ "email": name, "password": PASSWORD });
        let session = text(&cluster.send("POST", "/api/auth", login).await?["token"]);
        let create = async |scopes: Value| {
            let token = json!({ "name": "program", "scopes": scopes, "grants": of_tokens });
            cluster.until(0, &Request::json("POST", "/api/tokens", &token).by(&session), is_success).await
        };
        let tokens = [create(json!([])).await?, create(json!(["leaf"])).await?];
        cluster.laptops[&leaf].get().config = Some(format!(
            "[server]\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://n{leaf}:{HTTP_PORT}'\n[server.tls]\nuse_tls = false\n\
             [server.origin]\nserver = 'http://n{}:{HTTP_PORT}'\ntoken = '{}'\ncollections = ['todos', 'app.*']\n",
            origin(leaf),
            text(&tokens[1]["token"])
        ));
        let token_ids = tokens.iter().map(|token| text(&token["token_id"])).collect();
        users.push(User { leaf, role, session, token: text(&tokens[0]["token"]), token_ids });
    }
    Ok(users)
}

pub(super) async fn change(Run { cluster, oracle }: &Run, users: &[User], draw: &mut Draw) -> Result<(), String> {
    for at_ms in ROUNDS_MS {
        cluster.sleep_until_ms(at_ms).await;
        for (index, user) in users.iter().enumerate() {
            let source = *draw.pick(&[Source::Role(index), Source::Tokens(index)]);
            let body = json!({ "grants": oracle.get().draw_grants(draw, source, cluster.now()) });
            let shown = if source == Source::Role(index) {
                let path = format!("/api/roles/{}", user.role);
                cluster.send("PUT", &path, body).await?;
                Request::get(&path)
            } else {
                for id in &user.token_ids {
                    let request = Request::json("PUT", &format!("/api/tokens/{id}"), &body).by(&user.session);
                    cluster.until(0, &request, is_success).await?;
                }
                Request::get("/api/tokens").by(&user.session)
            };
            let grants = |body: &Value| json!([body["grants"], body[0]["grants"], body[1]["grants"]]);
            let stored = grants(&cluster.until(0, &shown, is_success).await?);
            for server in SERVERS {
                cluster.until(server, &shown, |answer| grants(&answer.body) == stored).await?;
            }
            oracle.get().end_earlier(source, cluster.now() + TAKES_EFFECT_WITHIN);
        }
    }
    Ok(())
}

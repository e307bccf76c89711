//! Users log in with and without a second factor, or at the provider, while a manager changes their accounts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use aws_lc_rs::hmac;
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use serde_json::{Value, json};

use super::set_up::{PASSWORD, create};
use super::{Client, text};
use crate::blackbox::Request;
use crate::swarm::history::logins::{
    Account, Attempt, CLAIMS, CLIENT_ID, FACTOR_KEY, ISSUER, RECOVERY_CODES, account, claims,
};
use crate::swarm::scenario::{FACTORS, SIGN_ONS, STRICT, Step, Verb};

const WHO_AM_I: &str = "/api/users/whoami";
/// Logins use so few recovery codes that they often repeat one. Enrolments use the last.
const CODES_USED: usize = 3;
/// Later than any wrong clock, in Unix time.
const EXPIRY_S: u64 = 4_000_000_000;
const LAST_TRIES: u32 = 5;
const LAST_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let accounts: BTreeSet<Account> =
        client.swarm.steps.iter().filter(|step| step.collection == FACTORS).map(account).collect();
    for (collection, name) in accounts {
        let mut user = json!({ "username": name, "email": email(&name), "password": PASSWORD });
        if name == STRICT {
            let role = create(client, "role", json!({ "name": STRICT, "second_factor": true })).await?;
            user["roles"] = json!([role]);
        }
        let id = create(client, "user", user).await?;
        client.history.get().logins.ids.insert((collection, name), id);
    }
    if client.swarm.has_step(|verb| verb == Verb::SignOn) {
        for (kind, name) in CLAIMS {
            let id = create(client, kind, json!({ "name": name })).await?;
            client.history.get().logins.names.insert(id, name.to_owned());
        }
    }
    Ok(())
}

/// Returns the index of the attempt, or `None` if the step lacks what it needs, such as a session.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest belong to other workloads")]
pub(super) async fn act(client: &Client, step: &Step) -> Option<usize> {
    let path = client.history.get().logins.ids.get(&account(step)).map(|id| format!("/api/users/{id}"));
    let mut login = json!({ "email": email(&step.key), "password": PASSWORD });
    let alone = Request::json("POST", "/api/auth", &login);
    let (request, proof) = match step.action {
        Verb::LogIn => (alone, None),
        Verb::Recover => {
            record(client, &Step { action: Verb::LogIn, ..step.clone() }, &alone, None).await;
            let code = recovery_code(client, step, step.mark as usize % CODES_USED)?;
            login["code"] = json!(code);
            (Request::json("POST", "/api/auth", &login), Some(code))
        }
        Verb::Enrol => {
            let code = recovery_code(client, step, RECOVERY_CODES - 1).filter(|_| step.mark % 4 != 3);
            (login["key"], login["current_code"]) = (json!(FACTOR_KEY), json!(code));
            login["code"] = json!(totp(client.site.0.unix_time()));
            (Request::json("POST", "/api/auth/factor", &login), code)
        }
        Verb::Resume => {
            let session = session(client, step)?;
            (Request::get(WHO_AM_I).by(&session), Some(session))
        }
        Verb::ResetFactor => (Request::empty("DELETE", &format!("{}/factor", path?)), None),
        // The server stores the same text as a new password, and clients need not guess which one a server has.
        Verb::SetPassword => (Request::json("PUT", &path?, &json!({ "password": PASSWORD })), None),
        Verb::Block => (Request::json("PUT", &path?, &json!({ "active": false })), None),
        Verb::DeleteUser => (Request::empty("DELETE", &path?), None),
        Verb::SignOn => return sign_on(client, step).await,
        _ => unreachable!("{step:?} concerns no login"),
    };
    Some(record(client, step, &request, proof).await)
}

/// Fails until all servers show the same users, and accept the sessions of the same enrolments.
pub(super) async fn compare(client: &Client) -> Result<(), (usize, String)> {
    let mut first = None;
    for node in client.swarm.servers() {
        let shown = look(client, node).await.map_err(|why| (node, why))?;
        let (other, known) = first.get_or_insert_with(|| (node, shown.clone()));
        if let Some((user, here)) = shown.iter().find(|(user, here)| known[*user] != **here) {
            return Err((node, format!("the user {} is {here}, and {} on n{other}", user.1, known[user])));
        }
        client.history.get().logins.agreed = shown;
    }
    Ok(())
}

/// Logs each user of the provider in once more. Servers can show the same user while an earlier login is still on its
/// way, so only a role that outlasts several logins counts.
pub(super) async fn sign_on_at_end(client: &Client) {
    let (agreed, node) = (client.history.get().logins.agreed.clone(), client.swarm.servers().next().unwrap_or(0));
    for (collection, key) in agreed.into_keys().filter(|(collection, _)| collection == SIGN_ONS) {
        let step = Step { collection, key, mark: 1, ..Step::new(0, node, Verb::SignOn) };
        for turn in 1..=LAST_TRIES {
            let Some(index) = sign_on(client, &step).await else { break };
            let held = client.history.get().logins.attempts[index].memberships.clone();
            if turn == LAST_TRIES || held.is_none_or(|(_, held)| held.is_subset(&claims(&step))) {
                client.history.get().logins.last.push(index);
                break;
            }
            tokio::time::sleep(LAST_INTERVAL).await;
        }
    }
}

async fn look(client: &Client, node: usize) -> Result<BTreeMap<Account, Value>, String> {
    let (ids, mut shown) = (client.history.get().logins.ids.clone(), BTreeMap::new());
    for (user, id) in ids {
        let path = format!("/api/users/{id}{}", if user.0 == FACTORS { "/factor" } else { "" });
        let answer = client.ask(node, &Request::get(&path)).await?;
        let mut value = match answer.status {
            200 => answer.body,
            404 => Value::Null,
            status => return Err(format!("{path}: {status} {}", answer.body)),
        };
        for (number, session) in enrolled_sessions(client, &user).iter().enumerate() {
            if client.ask(node, &Request::get(WHO_AM_I).by(session)).await?.status == 200 {
                value["enrolment"] = json!(number);
            }
        }
        shown.insert(user, value);
    }
    Ok(shown)
}

/// All subjects claim the name and the address of ann, who has a password.
async fn sign_on(client: &Client, step: &Step) -> Option<usize> {
    let servers: Vec<usize> = client.swarm.servers().collect();
    let begins_on = servers[(step.mark as usize >> CLAIMS.len()) % servers.len()];
    let begin = Request::json("POST", "/api/auth/sso", &json!({ "return_to": "http://127.0.0.1:1/" }));
    let begun = client.send(begins_on, &begin).await.ok()?;
    let nonce = begun["url"].as_str()?.split(['?', '&']).find_map(|field| field.strip_prefix("nonce="))?;
    let token = json!({
        "iss": ISSUER, "aud": CLIENT_ID, "iat": 0, "exp": EXPIRY_S, "nonce": nonce, "sub": step.key,
        "groups": claims(step), "preferred_username": "ann", "email": email("ann"), "email_verified": true,
    });
    let finish = json!({ "secret": begun["secret"], "code": BASE64URL_NOPAD.encode(token.to_string().as_bytes()) });
    let index = record(client, step, &Request::json("POST", "/api/auth/sso/finish", &finish), None).await;
    let body = client.history.get().logins.attempts[index].body.clone();
    let Some(session) = body["token"].as_str() else { return Some(index) };
    client.history.get().logins.ids.entry(account(step)).or_insert_with(|| text(&body["user_id"]));
    if let Ok(caller) = client.send(step.node, &Request::get(WHO_AM_I).by(session)).await {
        let held = client.history.get().logins.memberships(&caller["user"]);
        client.history.get().logins.attempts[index].memberships = Some((client.now(), held));
    }
    Some(index)
}

async fn record(client: &Client, step: &Step, request: &Request, proof: Option<String>) -> usize {
    let attempt =
        Attempt { step: step.clone(), sent: client.now(), proof, answered: None, body: Value::Null, memberships: None };
    let index = {
        let attempts = &mut client.history.get().logins.attempts;
        attempts.push(attempt);
        attempts.len() - 1
    };
    if let Ok(answer) = client.ask(step.node, request).await {
        let attempt = &mut client.history.get().logins.attempts[index];
        attempt.answered = (answer.status < 500).then(|| (client.now(), answer.status));
        attempt.body = answer.body;
    }
    index
}

/// From the latest enrolment, or for one mark in five from the one before.
fn recovery_code(client: &Client, step: &Step, number: usize) -> Option<String> {
    let history = client.history.get();
    let codes: Vec<&str> =
        history.logins.of(step).filter_map(|it| it.body["recovery_codes"][number].as_str()).collect();
    let age = usize::from(step.mark % 5 == 4);
    codes.get(codes.len().saturating_sub(1 + age)).map(|code| (*code).to_owned())
}

/// The mark counts through the user's sessions.
fn session(client: &Client, step: &Step) -> Option<String> {
    let history = client.history.get();
    let sessions: Vec<&str> = history.logins.of(step).filter_map(Attempt::session).collect();
    Some(sessions[(step.mark as usize).checked_rem(sessions.len())?].to_owned())
}

fn enrolled_sessions(client: &Client, user: &Account) -> Vec<String> {
    let history = client.history.get();
    let enrolments = history.logins.attempts.iter().filter(|it| it.has_done(Verb::Enrol) && account(&it.step) == *user);
    enrolments.filter_map(Attempt::session).map(str::to_owned).collect()
}

fn email(name: &str) -> String {
    format!("{name}@example.org")
}

/// RFC 6238.
fn totp(unix_time: Duration) -> String {
    let key = BASE32_NOPAD.decode(FACTOR_KEY.as_bytes()).expect("the key is in Base32");
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &key);
    let tag = hmac::sign(&key, &(unix_time.as_secs() / 30).to_be_bytes());
    let digest: &[u8] = tag.as_ref();
    let offset = usize::from(digest[19] & 0xf);
    let number = u32::from_be_bytes(std::array::from_fn(|byte| digest[offset + byte])) & 0x7fff_ffff;
    format!("{:06}", number % 1_000_000)
}

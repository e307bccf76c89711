//! Users log in with and without a second factor, or at the provider, while a manager changes their accounts.
//!
//! Here a step's *mark* is any number, which selects among the choices of its action.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use aws_lc_rs::hmac;
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use knot_engine::documents::apply_merge_patch;
use serde_json::{Value, json};

use super::set_up::{PASSWORD, create};
use super::{Client, text};
use crate::harness::Request;
use crate::swarm::history::NotInSync;
use crate::swarm::history::logins::{
    Account, Attempt, CLAIMS, CLIENT_ID, FACTOR_KEY, ISSUER, RECOVERY_CODES, account, claims,
};
use crate::swarm::scenario::{FACTORS, SIGN_ONS, STRICT, Step, Verb};

pub(super) const WHO_AM_I: &str = "/api/users/whoami";
/// Logins use so few recovery codes that they often repeat one. Enrolments use the last.
const CODES_USED: usize = 3;
/// When the provider's tokens expire, in Unix time. No wrong clock reaches it.
const EXPIRY_S: u64 = 4_000_000_000;
/// How often [`sign_on_at_end`] logs a user in at most.
const LAST_TRIES: u32 = 5;
const LAST_INTERVAL: Duration = Duration::from_secs(5);

/// Creates the users with passwords, and the roles and groups that the provider's claims name.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let accounts: BTreeSet<Account> =
        client.swarm.steps.iter().filter(|step| step.collection == FACTORS).map(account).collect();
    for account in accounts {
        let name = account.key.as_str();
        let mut user = json!({ "username": name, "email": email(name), "password": PASSWORD });
        if name == STRICT {
            let role = create(client, "role", json!({ "name": STRICT, "second_factor": true })).await?;
            user["roles"] = json!([role]);
        }
        let id = create(client, "user", user).await?;
        client.history.lock().logins.ids.insert(account, id);
    }

    if client.swarm.has_step(|verb| verb == Verb::SignOn) {
        for (kind, name) in CLAIMS {
            let id = create(client, kind, json!({ "name": name })).await?;
            client.history.lock().logins.names.insert(id, name.to_owned());
        }
    }
    Ok(())
}

/// Carries out a step. It skips a request that lacks what it needs, such as a session.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest are the manager's")]
pub(super) async fn act(client: &Client, step: &Step) {
    match step.action {
        Verb::LogIn => log_in(client, step).await,
        Verb::Recover => recover(client, step).await,
        Verb::Enrol => enrol(client, step).await,
        Verb::Resume => resume(client, step).await,
        Verb::SignOn => {
            sign_on(client, step).await;
        }
        _ => change_account(client, step).await,
    }
}

async fn log_in(client: &Client, step: &Step) {
    record(client, step, &Request::json("POST", "/api/auth", &credentials(step)), None).await;
}

async fn recover(client: &Client, step: &Step) {
    // The response to the password alone tells the checker whether the server knows of a factor.
    log_in(client, &Step { action: Verb::LogIn, ..step.clone() }).await;

    let Some(code) = recovery_code(client, step, step.mark as usize % CODES_USED) else { return };
    let mut body = credentials(step);
    body["code"] = json!(code);
    record(client, step, &Request::json("POST", "/api/auth", &body), Some(code)).await;
}

async fn enrol(client: &Client, step: &Step) {
    // One enrolment in four presents no code of the factor that it replaces.
    let code = if step.mark % 4 == 3 { None } else { recovery_code(client, step, RECOVERY_CODES - 1) };

    let mut body = credentials(step);
    body["key"] = json!(FACTOR_KEY);
    body["current_code"] = json!(code);
    body["code"] = json!(totp(client.site.unix_time()));
    record(client, step, &Request::json("POST", "/api/auth/factor", &body), code).await;
}

async fn resume(client: &Client, step: &Step) {
    let Some(session) = session(client, step) else { return };
    let request = Request::get(WHO_AM_I).by(&session);
    record(client, step, &request, Some(session)).await;
}

/// Sends a manager's request. A user of the provider has no account before its first login.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest are logins, or belong to other workloads")]
async fn change_account(client: &Client, step: &Step) {
    let path = client.history.lock().logins.ids.get(&account(step)).map(|id| format!("/api/users/{id}"));
    let Some(path) = path else { return };

    let request = match step.action {
        Verb::ResetFactor => Request::empty("DELETE", &format!("{path}/factor")),
        // The server stores the same text as a new password, and clients need not guess which one a server has.
        Verb::SetPassword => Request::json("PUT", &path, &json!({ "password": PASSWORD })),
        Verb::Block => Request::json("PUT", &path, &json!({ "active": false })),
        Verb::DeleteUser => Request::empty("DELETE", &path),
        _ => unreachable!("{step:?} concerns no login"),
    };
    record(client, step, &request, None).await;
}

fn credentials(step: &Step) -> Value {
    json!({ "email": email(&step.key), "password": PASSWORD })
}

/// Fails until all servers show the same users, and accept the sessions of the same enrolments.
pub(super) async fn compare(client: &Client) -> Result<(), NotInSync> {
    let mut first = None;
    for node in client.swarm.servers() {
        let shown = read_users(client, node).await.map_err(|why| NotInSync { node, why })?;
        let (other, known) = first.get_or_insert_with(|| (node, shown.clone()));
        if let Some((user, here)) = shown.iter().find(|(user, here)| known[*user] != **here) {
            let why = format!("the user {} is {here}, and {} on n{other}", user.key, known[user]);
            return Err(NotInSync { node, why });
        }
        client.history.lock().logins.agreed = shown;
    }
    Ok(())
}

/// Logs each user of the provider in once more. Servers can show the same user while an earlier login is still on its
/// way, so only a role that outlasts several logins counts.
pub(super) async fn sign_on_at_end(client: &Client) {
    let agreed = client.history.lock().logins.agreed.clone();
    let node = client.swarm.first_server();

    for Account { collection, key } in agreed.into_keys().filter(|user| user.collection == SIGN_ONS) {
        let step = Step { collection, key, mark: 1, ..Step::new(0, node, Verb::SignOn) };
        for turn in 1..=LAST_TRIES {
            let Some(index) = sign_on(client, &step).await else { break };
            let held = client.history.lock().logins.attempts[index].memberships.clone();
            if turn == LAST_TRIES || held.is_none_or(|(_, held)| held.is_subset(&claims(&step))) {
                client.history.lock().logins.last.push(index);
                break;
            }
            tokio::time::sleep(LAST_INTERVAL).await;
        }
    }
}

/// What one server shows of each user: its factor, or the whole record of a user of the provider.
async fn read_users(client: &Client, node: usize) -> Result<BTreeMap<Account, Value>, String> {
    let ids = client.history.lock().logins.ids.clone();
    let mut shown = BTreeMap::new();
    for (user, id) in ids {
        let path = format!("/api/users/{id}{}", if user.collection == FACTORS { "/factor" } else { "" });
        let answer = client.ask(node, &Request::get(&path)).await?;
        let mut value = match answer.status {
            200 => answer.body,
            404 => Value::Null,
            status => return Err(format!("{path}: {status} {}", answer.body)),
        };

        // The session that the server still accepts tells which enrolment has won there.
        for (number, session) in enrolled_sessions(client, &user).iter().enumerate() {
            if client.ask(node, &Request::get(WHO_AM_I).by(session)).await?.status == 200 {
                value["enrolment"] = json!(number);
            }
        }
        shown.insert(user, value);
    }
    Ok(shown)
}

/// Logs in at the provider, and reads the user's roles and groups. Returns the index of the attempt, or `None` if the
/// login could not begin.
async fn sign_on(client: &Client, step: &Step) -> Option<usize> {
    // The mark's higher bits select the server on which the login begins.
    let servers: Vec<usize> = client.swarm.servers().collect();
    let begins_on = servers[(step.mark as usize >> CLAIMS.len()) % servers.len()];

    // All subjects claim the name and the address of ann, who has a password. None may get her account.
    let claimed = json!({
        "sub": step.key, "groups": claims(step), "preferred_username": "ann", "email": email("ann"),
        "email_verified": true,
    });
    let finish = begin_sign_on(client, begins_on, &claimed).await?;
    let index = record(client, step, &finish, None).await;

    let body = client.history.lock().logins.attempts[index].body.clone();
    let Some(session) = body["token"].as_str() else { return Some(index) };
    client.history.lock().logins.ids.entry(account(step)).or_insert_with(|| text(&body["user_id"]));

    if let Ok(caller) = client.send(step.node, &Request::get(WHO_AM_I).by(session)).await {
        let held = client.history.lock().logins.memberships(&caller["user"]);
        client.history.lock().logins.attempts[index].memberships = Some((client.now(), held));
    }
    Some(index)
}

/// Begins a login with these claims. Returns the request that finishes it.
pub(super) async fn begin_sign_on(client: &Client, node: usize, claims: &Value) -> Option<Request> {
    let begin = Request::json("POST", "/api/auth/sso", &json!({ "return_to": "http://127.0.0.1:1/" }));
    let begun = client.send(node, &begin).await.ok()?;
    let nonce = begun["url"].as_str()?.split(['?', '&']).find_map(|field| field.strip_prefix("nonce="))?;

    let mut token = json!({ "iss": ISSUER, "aud": CLIENT_ID, "iat": 0, "exp": EXPIRY_S, "nonce": nonce });
    apply_merge_patch(&mut token, claims);

    // The simulated provider signs the claims that it finds in the code.
    let finish = json!({ "secret": begun["secret"], "code": BASE64URL_NOPAD.encode(token.to_string().as_bytes()) });
    Some(Request::json("POST", "/api/auth/sso/finish", &finish))
}

/// Sends a request and records it as an attempt. Returns the attempt's index.
async fn record(client: &Client, step: &Step, request: &Request, proof: Option<String>) -> usize {
    let attempt =
        Attempt { step: step.clone(), sent: client.now(), proof, answered: None, body: Value::Null, memberships: None };
    let index = {
        let attempts = &mut client.history.lock().logins.attempts;
        attempts.push(attempt);
        attempts.len() - 1
    };

    if let Ok(answer) = client.ask(step.node, request).await {
        let attempt = &mut client.history.lock().logins.attempts[index];
        attempt.answered = (answer.status < 500).then(|| (client.now(), answer.status));
        attempt.body = answer.body;
    }
    index
}

/// A recovery code of the user's latest enrolment. For one mark in five, it is from the enrolment before that.
fn recovery_code(client: &Client, step: &Step, number: usize) -> Option<String> {
    let history = client.history.lock();
    let codes: Vec<&str> = history
        .logins
        .attempts_for(step)
        .filter_map(|attempt| attempt.body["recovery_codes"][number].as_str())
        .collect();
    let age = usize::from(step.mark % 5 == 4);
    codes.get(codes.len().saturating_sub(1 + age)).map(|code| (*code).to_owned())
}

/// One of the user's earlier sessions, which the mark selects.
fn session(client: &Client, step: &Step) -> Option<String> {
    let history = client.history.lock();
    let sessions: Vec<&str> = history.logins.attempts_for(step).filter_map(Attempt::session).collect();
    let index = (step.mark as usize).checked_rem(sessions.len())?;
    Some(sessions[index].to_owned())
}

/// The sessions that the user's enrolments have started.
fn enrolled_sessions(client: &Client, user: &Account) -> Vec<String> {
    let history = client.history.lock();
    let enrolments = history
        .logins
        .attempts
        .iter()
        .filter(|attempt| attempt.has_done(Verb::Enrol) && account(&attempt.step) == *user);
    enrolments.filter_map(Attempt::session).map(str::to_owned).collect()
}

fn email(name: &str) -> String {
    format!("{name}@example.org")
}

/// The one-time code of [`FACTOR_KEY`] at this time, as RFC 6238 defines it.
fn totp(unix_time: Duration) -> String {
    let key = BASE32_NOPAD.decode(FACTOR_KEY.as_bytes()).expect("the key is in Base32");
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &key);
    let tag = hmac::sign(&key, &(unix_time.as_secs() / 30).to_be_bytes());

    let digest: &[u8] = tag.as_ref();
    let offset = usize::from(digest[19] & 0xf);
    let number = u32::from_be_bytes(std::array::from_fn(|byte| digest[offset + byte])) & 0x7fff_ffff;
    format!("{:06}", number % 1_000_000)
}

//! What the tests in `users` share across tiers.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use serde_json::{Value, json};
use support::accounts::PASSWORD;
use support::{Client, Reply, Server, Setup, cluster, releases};

use crate::leaves::fixture::create;

/// A user's authenticator app and recovery codes, and the session of the enrolment.
pub struct Enrolled {
    pub key: String,
    pub first_code: String,
    pub recovery: Vec<String>,
    pub session: Client,
}

/// RFC 6238, for the period that is `ahead` of the present one.
pub fn code(key: &str, ahead: u64) -> String {
    code_at(key, SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 30 * ahead)
}

pub fn code_at(key: &str, unix_s: u64) -> String {
    let step = unix_s / 30;
    let key = data_encoding::BASE32.decode(key.as_bytes()).unwrap();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &key), &step.to_be_bytes());
    let word = tag.as_ref()[usize::from(tag.as_ref()[19] & 15)..].first_chunk().unwrap();
    format!("{:06}", (u32::from_be_bytes(*word) & 0x7fff_ffff) % 1_000_000)
}

pub fn enrolment(server: &Client, name: &str) -> Value {
    let key = create(server, "auth/factor/offer", "key", &json!({"account": name}));
    json!({"email": name, "password": PASSWORD, "code": code(&key, 0), "key": key})
}

pub fn enrol(server: &Client, name: &str) -> Enrolled {
    let body = enrolment(server, name);
    let mut answer = server.with_token(None).post("/api/auth/factor", &body).expect(200).json();
    let [key, first_code] = ["key", "code"].map(|field| body[field].as_str().unwrap().to_owned());
    let recovery = serde_json::from_value(answer["recovery_codes"].take()).unwrap();
    Enrolled { key, first_code, recovery, session: server.with_token(answer["token"].as_str()) }
}

pub fn with_code(server: &Client, code: &str) -> Reply {
    server.post("/api/auth", &json!({"email": "ann", "password": PASSWORD, "code": code}))
}

#[track_caller]
pub fn expect_refusal(reply: Reply, reason: &str) {
    assert_eq!(reply.expect(401).json()["auth"], reason);
}

pub fn is_valid(session: &Client) -> bool {
    session.get("/api/users/whoami").status == 200
}

pub fn pair(second: Option<&releases::Release>) -> Vec<Server> {
    let mut setups = Setup::cluster(&["au", "au"]);
    setups[1].binary = second.map(|release| release.binary.clone());
    cluster::start(setups)
}

/// Runs `first` on the first of two servers and `second` on the other, each while its peer is down. Then lets them
/// sync.
pub fn partitioned<A, B>(
    servers: &mut [Server],
    first: impl FnOnce(&Client) -> A,
    second: impl FnOnce(&Client) -> B,
) -> (A, B) {
    cluster::wait_until_equal(&*servers, cluster::JOIN_TIMEOUT);
    // A server that restarts without knowing its peer has not joined its cluster.
    cluster::wait_until_remembered(&servers[0], &servers[1]);
    cluster::wait_until_remembered(&servers[1], &servers[0]);
    servers[1].kill();
    let first = first(&servers[0].client());

    servers[0].kill();
    servers[1].restart();
    let second = second(&servers[1].client());

    servers[0].restart();
    cluster::wait_until_equal(&*servers, cluster::JOIN_TIMEOUT);
    // This route waits until the server's accounts reflect all that it has stored.
    for server in servers {
        server.client().get("/api/tokens").expect(404);
    }
    (first, second)
}

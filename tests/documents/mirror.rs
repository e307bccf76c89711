//! The queries and mirrors of `knot-client`, against real servers.

mod balancer;
mod documented;
mod expiry;
mod queries;

use std::collections::BTreeMap;

use knot_client::{Client, Condition, Error, ErrorKind, Field, Mirror, MirrorStatus, MirrorView, Query};
use knot_engine::{Random, Seed};
use serde_json::{Value, json};
use steps::mirror::{PATIENCE, start};
use support::accounts::ADMINISTRATOR;
use support::cluster::wait_until_equal;
use support::{Server, Setup, TOKEN};
use tokio::time::timeout;

use self::balancer::Balancer;

type Documents = BTreeMap<String, Value>;

/// Creates a user with an API token for the collection `c`. Returns the token, and a function that revokes it.
pub(crate) fn api_token(server: &Server) -> (String, impl FnOnce() + use<>) {
    let post = |client: &support::Client, path, body: Value| client.post(path, &body).json();
    let (admin, password) = (server.client(), "correct horse battery");
    post(&admin, "/api/users", json!({"username": "ann", "password": password, "roles": [ADMINISTRATOR]}));
    let login = post(&admin.with_token(None), "/api/auth", json!({"email": "ann", "password": password}));
    let ann = admin.with_token(login["token"].as_str());
    let created = post(&ann, "/api/tokens", json!({"name": "app", "scopes": ["documents:c"]}));
    let path = format!("/api/tokens/{}", created["token_id"].as_str().unwrap());
    (created["token"].as_str().unwrap().to_owned(), move || assert!(ann.delete(&path).status < 300))
}

fn client(servers: &[&Server]) -> Client {
    Client::builder().servers(servers.iter().map(|server| server.setup.url())).token(TOKEN).build().unwrap()
}

/// The runtime's threads keep running while the test blocks on a server process.
fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(Box::pin(test));
}

fn enabled() -> Query {
    Query::new().matching(Field::new("on").eq(true))
}

fn contents(view: &MirrorView) -> Documents {
    view.iter().map(|document| (document.key.clone(), document.value.clone())).collect()
}

fn keys(mirror: &Mirror) -> String {
    mirror.view().unwrap().iter().map(|document| document.key.as_str()).collect()
}

async fn until(mirror: &mut Mirror, what: &str, condition: impl Fn(&Mirror) -> bool) {
    let waiting = async {
        while !condition(mirror) {
            mirror.changed().await.unwrap();
        }
    };
    assert!(timeout(PATIENCE, waiting).await.is_ok(), "{what}: {mirror:?} holds {:?}", keys(mirror));
}

async fn end_of(mirror: &mut Mirror) -> ErrorKind {
    let waiting = async { while mirror.changed().await.is_ok() {} };
    timeout(PATIENCE, waiting).await.unwrap();
    assert!(matches!(mirror.status(), MirrorStatus::Ended(_)) && mirror.refresh().await.is_err());
    mirror.view().unwrap_err().kind()
}

#[test]
fn a_mirror_of_the_first_documents_keeps_their_order_across_a_restart() {
    let mut server = Server::start(Setup::alone());
    let chat = client(&[&server]).collection("c").in_zone("au");
    let wanted = Condition::any([Field::new("text").contains_text_in_any_case("HI"), Field::new("at").eq(0)]);
    run(async {
        for (key, at, text) in [("a", 0, ""), ("b", 2, "hi"), ("c", 1, "Hi"), ("d", 3, "bye")] {
            chat.put(key, &json!({"at": at, "text": text})).await.unwrap();
        }
        let newest = chat.mirror(&Query::new().matching(wanted)).first(2, [Field::new("at").descending()]);
        let mut mirror = newest.await.unwrap();
        assert_eq!(keys(&mirror), "bc");
        chat.put("e", &json!({"at": 4, "text": "high"})).await.unwrap();
        until(&mut mirror, "it has the new message", |mirror| keys(mirror) == "eb").await;
        server.kill();
        server.restart();
        chat.delete("b").await.unwrap();
        chat.delete("c").await.unwrap();
        until(&mut mirror, "it has an older message again", |mirror| keys(mirror) == "ea").await;
    });
}

#[test]
fn a_mirror_follows_writes_leaves_and_deletes_of_its_own_scope() {
    #[derive(Debug, serde::Deserialize)]
    struct Flag {
        on: bool,
    }
    let server = Server::start(Setup::alone());
    let (flags, on) = (client(&[&server]).collection("c"), json!({"on": true}));
    let in_zone = flags.clone().in_zone("au");
    run(async {
        flags.put("a", &on).await.unwrap();
        let mut mirror = flags.mirror(&enabled()).await.unwrap();
        let (one, zoned) = (flags.mirror_key::<Value>("b").await.unwrap(), in_zone.mirror(&enabled()).await.unwrap());
        let first = mirror.view().unwrap();
        for key in ["b", "bb", "c"] {
            flags.put(key, &on).await.unwrap();
        }
        in_zone.put("z", &on).await.unwrap();
        in_zone.put("c", &json!({})).await.unwrap();
        flags.put("a", &json!({"on": "no"})).await.unwrap();
        flags.delete("bb").await.unwrap();
        flags.put("d", &on).await.unwrap();
        until(&mut mirror, "it has the last write", |mirror| keys(mirror).contains('d')).await;
        assert_eq!((keys(&mirror), first.len()), ("bcd".to_owned(), 1));
        assert_eq!(mirror.refresh().await.unwrap().snapshots(), 1, "a refresh resumes");
        assert!(one.refresh().await.is_ok() && zoned.refresh().await.is_ok());
        assert_eq!([keys(&one), keys(&zoned)], ["b", "z"]);

        let typed = flags.mirror::<Flag>(&Query::new()).await.unwrap().view().unwrap();
        assert!(typed.len() == 3 && typed.iter().all(|flag| flag.value.on) && typed.get("a").is_none());
        assert_eq!(typed.undecodable().map(|(key, _)| key).collect::<Vec<_>>(), ["a"]);
        let elsewhere = flags.clone().in_zone("gb").mirror::<Value>(&Query::new()).await;
        assert_eq!(elsewhere.unwrap_err().kind(), ErrorKind::WrongZone);
        let misspelled = flags.mirror::<Value>(&Query::new().matching_text("on.eqq.true")).await;
        assert_eq!(misspelled.unwrap_err().kind(), ErrorKind::Invalid);
    });
}

#[test]
fn a_mirror_equals_a_model_while_its_servers_are_killed() {
    let mut servers = start(["au"; 3]);
    let documents = client(&servers.each_ref()).collection("c");
    let (mut random, mut model) = (Random::new(&Seed::from([7; 32]), "mirror"), Documents::new());
    run(async {
        let mut mirror = documents.mirror(&enabled()).await.unwrap();
        for round in 0..4 {
            let MirrorStatus::Connected(url) = mirror.status() else { panic!("{mirror:?}") };
            let victim = servers.iter().position(|server| server.setup.url() == url.as_str()).unwrap();
            wait_until_equal(&servers, PATIENCE);
            servers[victim].kill();
            // Another client writes, so that no causal token helps the mirror.
            let writer = servers[(victim + 1 + round % 2) % 3].client();
            for _ in 0..30 {
                let (key, value) = (random.below(12).to_string(), json!({"on": random.below(3) > 0, "round": round}));
                let (path, deletes) = (format!("/api/documents/c/{key}"), random.below(4) == 0);
                assert!(if deletes { writer.delete(&path) } else { writer.put(&path, &value) }.status < 500);
                model.remove(&key);
                model.extend((!deletes && value["on"] == true).then_some((key, value)));
            }
            let is_equal = |mirror: &Mirror| mirror.is_connected() && contents(&mirror.view().unwrap()) == model;
            until(&mut mirror, "it equals the model", is_equal).await;
            servers[victim].restart();
        }
        assert!(mirror.view().unwrap().snapshots() >= 5);
    });
}

#[test]
fn a_mirror_keeps_its_result_rather_than_lose_a_write_of_its_client() {
    let [mut a, mut b] = start(["au"; 2]);
    let documents = client(&[&a, &b]).collection("c");
    run(async {
        let mut mirror = documents.mirror(&Query::new()).await.unwrap();
        b.kill();
        documents.put("k", &json!({})).await.unwrap();
        until(&mut mirror, "it has the write", |mirror| keys(mirror) == "k").await;
        a.kill();
        b.restart();
        until(&mut mirror, "it finds that b is behind", |mirror| {
            assert_eq!(keys(mirror), "k");
            matches!(mirror.status(), MirrorStatus::Reconnecting(error) if error.kind() == ErrorKind::Behind)
        })
        .await;
        a.restart();
        until(&mut mirror, "it reconnects", Mirror::is_connected).await;
        assert_eq!(keys(&mirror), "k");
    });
}

#[test]
fn a_mirror_is_never_stale_behind_a_round_robin_balancer() {
    let servers = start(["au"; 3]);
    run(async {
        let balancer = Balancer::start(&servers.each_ref()).await;
        let documents = balancer.client().collection("c");
        let mut mirror = documents.mirror(&enabled()).await.unwrap();
        for round in 0..90 {
            let value = json!({"on": round % 7 != 0, "round": round});
            documents.put("flag", &value).await.unwrap();
            let expected = Documents::from_iter((value["on"] == true).then(|| ("flag".to_owned(), value)));
            match round % 3 {
                0 => assert_eq!(contents(&timeout(PATIENCE, mirror.refresh()).await.unwrap().unwrap()), expected),
                1 => balancer.cut(),
                _ => {}
            }
            let is_current = |mirror: &Mirror| contents(&mirror.view().unwrap()) == expected;
            until(&mut mirror, "it has the write", is_current).await;
        }
        assert!(mirror.view().unwrap().snapshots() > 10, "the mirror has changed servers");
    });
}

#[test]
fn half_a_snapshot_is_never_shown() {
    const DOCUMENTS: usize = 40;
    let [a, b] = start(["au"; 2]);
    for number in 0..DOCUMENTS {
        a.client().put(&format!("/api/documents/c/{number}"), &json!({"text": "x".repeat(2_000)})).expect(201);
    }
    wait_until_equal([&a, &b], PATIENCE);
    run(async {
        let mut balancer = Balancer::start(&[&a]).await;
        let mut mirror = balancer.client().collection("c").mirror(&Query::new()).await.unwrap();
        balancer.send_to(&b, 30_000);
        balancer.cut();
        b.client().delete("/api/documents/c/0").expect(200);
        timeout(PATIENCE, balancer.truncated.wait_for(|count| *count >= 3)).await.unwrap().unwrap();
        until(&mut mirror, "it notices", |mirror| !mirror.is_connected()).await;
        let held = mirror.view().unwrap().len();
        assert!(held >= DOCUMENTS - 1, "{held}");
        balancer.send_to(&b, u64::MAX);
        until(&mut mirror, "it reconnects", |mirror| {
            assert!(mirror.view().unwrap().len() >= DOCUMENTS - 1);
            mirror.is_connected()
        })
        .await;
        assert_eq!(mirror.view().unwrap().len(), DOCUMENTS - 1);
    });
}

#[test]
fn a_mirror_takes_no_snapshot_from_a_server_that_has_not_met_its_cluster() {
    let mut setups = Setup::cluster(&["au"; 3]);
    let lonely = Server::start(setups.remove(0));
    run(async {
        let refused = client(&[&lonely]).collection("c").mirror::<Value>(&Query::new()).await.unwrap_err();
        assert!(matches!(refused, Error::Incomplete { .. }), "{refused}");
        // Its cluster may know the token, so a mirror must not give up.
        let stranger = client(&[&lonely]).with_token("of-another-server").unwrap();
        let refused = stranger.collection("c").mirror::<Value>(&Query::new()).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Unavailable, "{refused}");
    });
}

#[test]
fn a_mirror_ends_when_it_loses_access_or_outgrows_its_limit() {
    let server = Server::start(Setup::alone());
    let (admin, (token, revoke)) = (client(&[&server]), api_token(&server));
    let limited = admin.with_token(&token).unwrap();
    run(async {
        let forbidden = limited.collection("other").mirror::<Value>(&Query::new()).await;
        assert_eq!(forbidden.unwrap_err().kind(), ErrorKind::Forbidden);
        let mut mirror = limited.collection("c").mirror(&Query::new()).await.unwrap();
        revoke();
        assert_eq!(end_of(&mut mirror).await, ErrorKind::Unauthenticated);

        let documents = admin.collection("c");
        let small = || documents.mirror::<Value>(&Query::new()).bytes_max(1_000);
        let mut mirror = small().await.unwrap();
        for round in 0..5 {
            documents.put("a", &json!({"text": "x".repeat(500), "round": round})).await.unwrap();
        }
        assert!((600..700).contains(&mirror.refresh().await.unwrap().bytes()));
        documents.put("b", &json!({"text": "x".repeat(500)})).await.unwrap();
        assert_eq!(end_of(&mut mirror).await, ErrorKind::TooLarge);
        assert_eq!(small().await.unwrap_err().kind(), ErrorKind::TooLarge);
    });
}

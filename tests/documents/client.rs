//! `knot-client` against real servers.

mod cases;
mod proxy;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use knot_api::changes::FeedEvent;
use knot_api::documents::{CollectionsQuery, HistoryQuery, ListQuery};
use knot_api::error::AuthFailure;
use knot_client::{ApiRequest, CALLS_MAX, CausalToken, Client, ClientBuilder, Error, ErrorKind, HttpProxy, Method};
use serde_json::{Value, json};
use steps::client::{builder, changes_of, client, exercise, failure, run, runtime, snapshot, start, value};
use support::authority::Authority;
use support::between::Between;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_equal};
use support::proxy::Proxy;
use support::{START_TIMEOUT, Server, Setup, TOKEN, process, wait_for};
use tokio::time::timeout;

/// The example that opens the crate's documentation.
mod documented {
    include!("../../server/client/src/example.rs");

    pub(super) async fn run(urls: &[String], token: &str) {
        example(urls, token).await.unwrap();
    }
}

/// The signal takes effect only when the process next runs.
fn freeze(server: &Server) {
    server.signal("STOP");
    wait_for("the server has stopped", START_TIMEOUT, || process::is_stopped(server.pid()).then_some(()));
}

#[test]
fn the_documented_example_runs() {
    let server = Server::start(Setup::alone());
    run(documented::run(&[server.setup.url()], TOKEN));
    assert!(include_str!("../../docs/develop/client.md").contains(include_str!("../../server/client/src/example.rs")));
}

#[test]
fn documents_are_written_read_and_listed() {
    let server = Server::start(Setup::alone());
    let client = client(&[&server]);
    run(async {
        exercise(&client).await;
        let documents = client.collection("c");
        let late = documents.put("k", &json!({})).replicas(1, Duration::from_millis(10)).await.unwrap();
        assert!(late.created && !late.replicated);
        documents.increment("k", "/n", 1).idempotency_key("once").await.unwrap();
        assert_eq!(failure(documents.increment("k", "/n", 2).idempotency_key("once")).await, ErrorKind::Unprocessable);
        assert_eq!(failure(documents.put("k", &[1])).await, ErrorKind::Invalid);
        assert_eq!(failure(value(&client, "")).await, ErrorKind::Invalid);
        let mut unnamed = client.collection("").list::<Value>(&ListQuery::default());
        assert_eq!(failure(unnamed.next()).await, ErrorKind::Invalid);
        let mut latest = HistoryQuery::default();
        latest.limit = Some(1);
        assert_eq!(documents.history("k", &latest).await.unwrap().next, Some(1));
        assert_eq!(client.collections(&CollectionsQuery::default()).await.unwrap().data[0].name, "c");

        let login =
            ApiRequest::new(Method::POST, "/api/auth").json(&json!({"email": "no", "password": TOKEN})).unwrap();
        let shown = format!("{login:?} {client:?} {:?} {:?}", builder(&[&server]), documents.put("k", &json!({})));
        assert!(!shown.contains(TOKEN), "{shown}");
        assert!(!format!("{:?}", client.causal_token()).contains(&client.short_causal_token().encode()));
        let refused = client.call::<Value>(login).await.unwrap_err();
        assert_eq!(refused.response().unwrap().body.as_ref().unwrap().auth, Some(AuthFailure::WrongPassword));
    });
}

#[test]
fn connections_are_reused_across_concurrent_and_cancelled_calls() {
    let server = Server::start(Setup::alone());
    let proxy = Proxy::start(server.address());
    let client = Client::builder().server(format!("http://{}", proxy.address)).token(TOKEN).build().unwrap();
    run(async {
        for n in 0..20 {
            client.collection("c").put(&n.to_string(), &json!({"n": n})).await.unwrap();
            assert_eq!(value(&client, "none").await.unwrap(), None);
        }
        assert!(proxy.streams() < 5, "{} connections", proxy.streams());
        let increments =
            (0..2 * CALLS_MAX).map(|_| tokio::spawn(client.collection("c").increment("sum", "/n", 1).into_future()));
        join_all(increments).await.into_iter().for_each(|result| drop(result.unwrap().unwrap()));
        assert_eq!(value(&client, "sum").await.unwrap(), Some(json!({"n": 2 * CALLS_MAX})));

        // A response to a cancelled call must not reach a later one.
        freeze(&server);
        assert!(timeout(Duration::from_millis(50), value(&client, "1")).await.is_err());
        server.signal("CONT");
        assert_eq!(value(&client, "2").await.unwrap(), Some(json!({"n": 2})));
    });
}

#[test]
fn calls_move_to_another_zone_and_away_from_failed_servers() {
    let [mut a, b, gb] = start(["au", "au", "gb"]);
    let failovers = Arc::new(AtomicUsize::new(0));
    let counter = failovers.clone();
    let client = builder(&[&a, &b, &gb]).on_failover(move |_| _ = counter.fetch_add(1, Ordering::Relaxed));
    let client = client.build().unwrap();
    let (documents, empty) = (client.collection("c"), json!({}));
    run(async {
        assert!(documents.put("k", &empty).replicas(2, SPREAD_TIMEOUT).await.unwrap().replicated);
        let elsewhere = client.pinned().collection("c").in_zone("gb");
        assert_eq!(failure(elsewhere.put("k", &empty)).await, ErrorKind::WrongZone);
        a.kill();
        assert_eq!(value(&client, "k").await.unwrap(), Some(json!({})));
        assert_eq!((client.server().to_string(), failovers.load(Ordering::Relaxed)), (b.setup.url(), 1));

        // The caller's deadline is shorter than the client's.
        freeze(&b);
        assert!(timeout(Duration::from_millis(50), value(&client, "k")).await.is_err());
        assert!(documents.put("after", &empty).await.unwrap().created);
        assert_eq!(client.server().to_string(), gb.setup.url());
        b.signal("CONT");
        assert!(documents.clone().in_zone("au").put("k", &empty).await.unwrap().created);
        assert_eq!(client.server().to_string(), b.setup.url());
    });
}

#[test]
fn a_client_reads_its_own_writes_or_fails() {
    let [mut a, mut b, mut gb] = start(["au", "au", "gb"]);
    let (writer, empty) = (client(&[&a, &gb, &b]), json!({}));
    run(async {
        // `b` misses one write among concurrent ones. So many follow that no token of a later write covers it.
        b.kill();
        let (au, other) = (writer.collection("c").in_zone("au"), writer.collection("c").in_zone("gb"));
        au.put("missed", &empty).await.unwrap();
        let concurrent = (0..20).map(|n| other.put(&format!("concurrent-{n}"), &empty).into_future());
        assert!(join_all(concurrent).await.iter().all(Result::is_ok));
        for n in 0..60 {
            other.put(&n.to_string(), &empty).await.unwrap();
        }
        a.kill();
        gb.kill();
        b.restart();

        let (full, short) = (writer.causal_token().encode(), writer.short_causal_token());
        let reader = client(&[&b]).with_causal_token(&full.parse().unwrap());
        let keys = async |client: &Client| {
            let page = client.collection("c").in_zone("au").list::<Value>(&ListQuery::default()).next().await?;
            Ok::<_, Error>(page.unwrap().data.len())
        };
        assert_eq!(keys(&reader.with_causal_token(&short)).await.unwrap(), 0, "the short token has lost the write");
        let kinds = tokio::join!(failure(keys(&writer)), failure(keys(&reader)), failure(au.put("refused", &empty)));
        assert_eq!(kinds, (ErrorKind::Behind, ErrorKind::Behind, ErrorKind::Behind));
        reader.drop_causal_token();
        assert_eq!(keys(&reader).await.unwrap(), 0);

        a.restart();
        wait_until_equal([&a, &b], START_TIMEOUT);
        a.kill();
        assert_eq!(keys(&writer).await.unwrap(), 1);

        reader.import_causal_token(&"foreign".parse::<CausalToken>().unwrap());
        assert_eq!(failure(keys(&reader)).await, ErrorKind::InvalidCausalToken);
    });
}

#[test]
fn a_restored_server_confirms_the_writes_again() {
    let [mut a, mut gb] = start(["au", "gb"]);
    let (writer, copy, empty) = (client(&[&a]), tempfile::tempdir().unwrap(), json!({}));
    let au = writer.collection("c").in_zone("au");
    run(async {
        au.put("kept", &empty).await.unwrap();
        a.stop();
        support::copy_folder(&a.data_dir(), &copy.path().join("data"));
        a.restart();
        au.put("lost", &empty).await.unwrap();
        // No later token covers the write that the restore loses.
        for n in 0..40 {
            writer.collection("c").put(&n.to_string(), &empty).await.unwrap();
        }
        wait_until_equal([&a, &gb], START_TIMEOUT);
        a.kill();
        fs::remove_dir_all(a.data_dir()).unwrap();
        support::copy_folder(&copy.path().join("data"), &a.data_dir());
        a.restart();
        wait_until_equal([&a, &gb], START_TIMEOUT);
        gb.kill();
        assert_eq!(failure(au.list::<Value>(&ListQuery::default()).next()).await, ErrorKind::Behind);
    });
}

#[test]
fn a_server_that_rejects_the_token_does_not_keep_the_client() {
    let mut setups = Setup::cluster(&["au", "au"]);
    setups[1].token = Some("a-token-that-only-the-second-knows".to_owned());
    let [mut a, b]: [Server; 2] = cluster::start(setups).try_into().unwrap();
    let client = client(&[&a, &b]);
    run(async {
        a.kill();
        assert_eq!(failure(value(&client, "k")).await, ErrorKind::Unauthenticated);
        a.restart();
        assert_eq!(value(&client, "k").await.unwrap(), None);
    });
}

#[test]
fn a_server_that_has_not_met_its_cluster_is_left_if_it_refuses_the_token() {
    let joining = Server::start(Setup { token: None, ..Setup::cluster(&["au"; 3]).remove(0) });
    wait_for("it is ready", START_TIMEOUT, || (joining.client().get("/readyz").status == 200).then_some(()));
    let other = Server::start(Setup::alone());
    run(async {
        assert_eq!(failure(client(&[&joining]).collection("c").put("k", &json!({}))).await, ErrorKind::Unauthenticated);
        assert!(client(&[&joining, &other]).collection("c").put("k", &json!({})).await.unwrap().created);
    });
}

#[test]
fn a_feed_resumes_on_its_server_and_starts_over_on_another() {
    let [mut a, b] = start(["au"; 2]);
    let put =
        |server: &Server, key: &str| server.client().put(&format!("/api/documents/c/{key}"), &json!({})).expect(201);
    put(&a, "first");
    let (pinned, free) = (client(&[&a]), client(&[&a, &b]));
    run(async {
        let mut feed = pinned.changes(&changes_of("c")).await.unwrap();
        assert_eq!(snapshot(&mut feed).await, ["first"]);
        assert!(timeout(Duration::from_millis(20), feed.next()).await.is_err());
        let mut resumed = changes_of("c");
        resumed.since = feed.position().map(str::to_owned);
        a.kill();
        a.restart();
        put(&a, "second");
        assert_eq!(snapshot(&mut feed).await, ["second"]);

        let mut feed = free.changes(&resumed).await.unwrap();
        assert_eq!(snapshot(&mut feed).await, ["second"]);
        wait_until_equal([&a, &b], START_TIMEOUT);
        a.kill();
        let mut seen = snapshot(&mut feed).await;
        seen[1..].sort();
        assert_eq!(seen, ["!", "first", "second"]);

        let mut numbers = free.changes::<u8>(&changes_of("c")).await.unwrap();
        for _ in 0..2 {
            assert_eq!(numbers.next().await.unwrap().unwrap_err().kind(), ErrorKind::Decode);
        }
        assert!(matches!(numbers.next().await, Some(Ok(FeedEvent::SnapshotEnd(_)))));
    });
}

#[test]
fn tls_needs_a_trusted_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path(), "ours");
    let signed = authority.sign("server", "127.0.0.1", |_| {});
    let runtime = runtime();
    for (tls, pem) in [(signed.toml(), Some(authority.file.clone())), ("use_tls = true".to_owned(), None)] {
        let mut server = Server::prepare(Setup { tls: Some(tls), ..Setup::alone() });
        server.spawn();
        let ping = |builder: ClientBuilder| {
            runtime
                .block_on(builder.build().unwrap().call::<Value>(ApiRequest::get("/readyz")))
                .map_err(|error| error.kind())
        };
        wait_for("the server shakes hands", START_TIMEOUT, || {
            (ping(builder(&[&server])) == Err(ErrorKind::Untrusted)).then_some(())
        });
        let pem = fs::read(pem.unwrap_or_else(|| server.data_dir().join("cert.pem"))).unwrap();
        let trusting = || builder(&[&server]).ca_certificate(pem.clone());
        wait_for("the server is ready", START_TIMEOUT, || ping(trusting()).ok());
        let proxy = Between::connecting();
        ping(trusting().proxy(HttpProxy::new("127.0.0.1", proxy.address.port()))).unwrap();
        assert!(!proxy.seen.lock().unwrap().is_empty());
        assert!(matches!(builder(&[&server]).ca_certificate("no PEM").build(), Err(Error::InvalidTls(_))));
    }
}

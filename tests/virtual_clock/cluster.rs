//! How soon members and leaves notice that a server is gone.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use steps::leaves::fixture::{create, path};
use support::accounts::{create_administrator, log_in};
use support::cluster::member;
use support::free_port;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::clock::Clock;
use super::server::{JOIN_TIME_MAX, Server, cluster, settings};

#[test]
fn a_stopped_server_is_listed_as_left_within_seconds() {
    let clock = Clock::new();
    let [au, _gb, us] = cluster(&clock, ["zone = 'au'", "zone = 'gb'", "zone = 'us'"]);
    assert_eq!(member(&au.client(), "n2").unwrap()["status"], "alive");

    us.stop();
    clock.advance(Duration::from_secs(5));
    assert_eq!(member(&au.client(), "n2").unwrap()["status"], "left");
}

#[test]
fn a_leaf_leaves_a_silent_server_within_seconds() {
    let clock = Clock::new();
    let front = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let [first, second] = cluster(&clock, [&format!("url = 'http://{front}'"), ""]);
    let is_silent = clock.run(start_proxy(front, first.running.http));

    create_administrator(&first.client(), "ann");
    let ann = log_in(&first.client(), "ann");
    let token = create(&ann, "tokens", "token", &json!({"name": "laptop", "scopes": ["leaf"]}));
    let origin = format!("[server.origin]\nserver = 'http://{front}'\ntoken = '{token}'\ncollections = ['notes']");
    let leaf = clock.run(Server::start(settings("laptop", &origin)));
    clock.advance(JOIN_TIME_MAX);

    is_silent.send_replace(true);
    leaf.client().put(&path("notes/a"), &json!({})).expect(201);
    clock.advance(Duration::from_secs(2));
    second.client().get(&path("notes/a")).expect(404);

    clock.advance(Duration::from_secs(18));
    second.client().get(&path("notes/a")).expect(200);
}

/// Once the returned flag is set, the proxy keeps its connections open but passes nothing on.
async fn start_proxy(front: SocketAddr, back: SocketAddr) -> watch::Sender<bool> {
    let listener = TcpListener::bind(front).await.unwrap();
    let (flag, is_silent) = watch::channel(false);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, back, is_silent.clone()));
        }
    });
    flag
}

async fn forward(mut client: TcpStream, back: SocketAddr, mut is_silent: watch::Receiver<bool>) {
    let mut server = TcpStream::connect(back).await.unwrap();
    // Nagle's algorithm would wait on the real clock.
    client.set_nodelay(true).unwrap();
    server.set_nodelay(true).unwrap();

    tokio::select! {
        biased;
        _ = is_silent.changed() => std::future::pending().await,
        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
    }
}

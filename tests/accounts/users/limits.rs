//! One user who reaches a limit gets 429, and other users do not.

use std::io::Write;
use std::net::TcpStream;

use support::accounts::{create_user, log_in};
use support::client::read_reply;
use support::{Client, Reply, Server, wait_until};

use super::{create_app_role, start};

fn two_users(server: &Server) -> [Client; 2] {
    let role = create_app_role(&server.client());
    ["ann", "bob"].map(|name| {
        create_user(&server.client(), name, &[&role]);
        log_in(&server.client(), name)
    })
}

/// Sends a GET without waiting for its response.
fn begin(client: &Client, path: &str) -> TcpStream {
    let mut stream = client.connect().unwrap();
    write!(stream, "{}\r\n", client.head("GET", path, &[])).unwrap();
    stream
}

fn expect_busy(reply: &Reply) {
    assert!(reply.status == 429 && reply.header("retry-after").is_some(), "{reply:?}");
}

#[test]
fn feeds_count_against_their_user_and_not_their_address() {
    let server = start(&[("KNOT_ACCOUNTS_USER_FEEDS", "2"), ("KNOT_MAX_FEEDS", "4")]);
    let [ann, bob] = two_users(&server);
    let open = |user: &Client| {
        let mut events = user.changes("?collection=todos", &[]);
        events.snapshot();
        events
    };
    let (first, _second) = (open(&ann), open(&log_in(&ann, "ann")));
    ["/api/changes?collection=todos", "/live"].iter().for_each(|path| expect_busy(&ann.get(path)));
    let _of_bob = [open(&bob), open(&bob)];
    drop(first);
    wait_until("a closed feed is counted no more", || {
        ann.request("HEAD", "/api/changes?collection=todos", &[], None).status == 200
    });
}

#[test]
fn requests_beyond_the_rate_wait_and_are_then_refused() {
    let server = start(&[("KNOT_ACCOUNTS_USER_REQUESTS", "1")]);
    let [ann, bob] = two_users(&server);
    let streams: Vec<TcpStream> = (0..40).map(|_| begin(&ann, "/api/users/whoami")).collect();
    bob.get("/api/users/whoami").expect(200);
    let replies = streams.into_iter().map(|stream| read_reply(&mut std::io::BufReader::new(stream), "GET").unwrap());
    let (served, refused): (Vec<_>, Vec<_>) = replies.partition(|reply| reply.status == 200);
    assert!(!served.is_empty() && !refused.is_empty(), "{} were served", served.len());
    refused.iter().for_each(expect_busy);
    (0..40).for_each(|_| drop(server.client().get("/api/users/whoami").expect(200)));
}

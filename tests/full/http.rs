//! The heartbeat and the timeout of a real server.

use std::io::{BufReader, Write};
use std::time::{Duration, Instant};

use steps::http::start;
use support::client::read_reply;

#[test]
fn incomplete_head_gets_408() {
    let (_server, client) = start();
    let began = Instant::now();
    let mut stream = client.connect().unwrap();
    stream.write_all(b"GET /api/ping HTTP/1.1\r\nhost: x\r\nx-slow: ").unwrap();
    read_reply(&mut BufReader::new(stream), "GET").unwrap().expect_error(408, "10 s");
    let took = began.elapsed();
    assert!((Duration::from_secs(10)..Duration::from_secs(20)).contains(&took), "{took:?}");
}

#[test]
fn feed_sends_heartbeats() {
    let (_server, client) = start();
    let mut feed = client.changes("", &[]);
    let (_, end) = feed.snapshot();
    let beat = feed.next().unwrap();
    assert_eq!((beat.name.as_str(), &beat.data), ("heartbeat", &end.data));
    assert_eq!(beat.id, end.id);
}

//! The timeout of a request and the heartbeat of a feed.

use std::io::{BufReader, ErrorKind, Write};
use std::time::Duration;

use support::client::read_reply;

use super::clock::Clock;
use super::server::standalone;

#[test]
fn incomplete_head_gets_408() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let mut stream = server.client().connect().unwrap();
    stream.write_all(b"GET /api/ping HTTP/1.1\r\nhost: x\r\nx-slow: ").unwrap();

    clock.advance(Duration::from_millis(9_999));
    stream.set_nonblocking(true).unwrap();
    assert_eq!(stream.peek(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    stream.set_nonblocking(false).unwrap();

    // The server checks its timeouts with a coarse ticker.
    clock.advance(Duration::from_secs(10));
    read_reply(&mut BufReader::new(stream), "GET").unwrap().expect_error(408, "10 s");
}

#[test]
fn feed_sends_heartbeats() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let mut feed = server.client().changes("", &[]);
    let (_, end) = feed.snapshot();

    clock.advance(Duration::from_secs(16));
    let beat = feed.next().unwrap();
    assert_eq!((beat.name.as_str(), &beat.data), ("heartbeat", &end.data));
    assert_eq!(beat.id, end.id);
}

//! A stalled client overflows the change feed's buffer, gets a reset and resumes.

use std::time::Duration;

use serde_json::json;

use super::clock::Clock;
use super::server::standalone;

/// Well above the default socket buffers.
const UNREAD_BYTES: usize = 24 << 20;

/// The server drops a reader that has stalled for 60 s. Its clock stands still here, so the writes may take any time.
#[test]
fn slow_reader_is_reset_and_resumes() {
    const LARGE: usize = 256 << 10;
    const SMALL: usize = 9_000;

    let clock = Clock::new();
    let server = standalone(&clock);
    let client = server.client();
    let mut feed = client.changes("?values=true", &[]);
    feed.snapshot();

    // Fill the socket buffers, then overflow the server's backlog.
    let large = json!({"text": "x".repeat(LARGE)}).to_string();
    for index in 0..UNREAD_BYTES / LARGE {
        client.request("PUT", &format!("/api/documents/items/large-{index}"), &[], Some(large.as_bytes())).expect(201);
    }
    let small: Vec<_> = (0..SMALL).map(|index| json!({"key": format!("small-{index}"), "value": {}})).collect();
    client.post("/api/documents/items", &json!(small)).expect(200);
    // Time passes only when all tasks are idle, so every change has then reached the backlog.
    clock.advance(Duration::from_secs(1));

    let (mut seen, mut last) = (Vec::new(), None);
    let reset = loop {
        let event = feed.next().expect("the feed says why it ends");
        match event.name.as_str() {
            "change" => {
                seen.push(event.data["sequence"].as_u64().unwrap());
                last = event.id;
            }
            "heartbeat" => last = event.id,
            _ => break event,
        }
    };
    assert_eq!((reset.name.as_str(), &reset.id), ("reset", &None), "{reset:?}");
    assert!(reset.data["reason"].as_str().unwrap().contains("too slow"), "{reset:?}");
    assert_eq!(reset.data["buffer"], json!(8_192));
    assert!(feed.next().is_none(), "it ends there");

    let (rest, end) = client.changes(&format!("?since={}", last.unwrap()), &[]).snapshot();
    seen.extend(rest.iter().map(|event| event.data["sequence"].as_u64().unwrap()));
    let all = u64::try_from(UNREAD_BYTES / LARGE + SMALL).unwrap();
    assert_eq!(seen, (1..=all).collect::<Vec<_>>(), "each change once, in order");
    assert_eq!(end.data["sequence"], json!(all));
}

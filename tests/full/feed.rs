//! The memory that readers of large documents take.

use knot_measure::Counters;
use serde_json::json;
use support::{Events, Server, Setup};

fn resident_bytes(server: &Server) -> u64 {
    Counters::from_pid(server.pid()).resident_bytes().unwrap()
}

#[cfg(target_os = "linux")]
#[test]
fn readers_of_large_documents_take_little_memory() {
    const DOCUMENTS: usize = 32;
    const READERS: usize = 8;
    /// Allows several copies of a few 1 MB documents.
    const READER_BYTES: u64 = 16 << 20;
    let server = Server::start(Setup::new("n0", "au"));
    let client = server.client();
    let text = "x".repeat(1_000_000);
    for index in 0..DOCUMENTS {
        client.put(&format!("/api/documents/large/{index:02}"), &json!({"text": text})).expect(201);
    }
    let before = resident_bytes(&server);
    let feeds: Vec<Events> = (0..READERS)
        .map(|_| {
            let mut feed = client.changes("?values=true&collection=large", &[]);
            feed.expect("change");
            feed
        })
        .collect();
    let grown = resident_bytes(&server).saturating_sub(before);
    let limit = u64::try_from(READERS).unwrap() * READER_BYTES;
    assert!(grown < limit, "{READERS} readers that wait take {} MB", grown >> 20);
    std::thread::scope(|scope| {
        for mut feed in feeds {
            scope.spawn(move || assert_eq!(feed.snapshot().0.len(), DOCUMENTS - 1));
        }
    });
    let grown = resident_bytes(&server).saturating_sub(before);
    assert!(grown < limit, "after {READERS} readers {} MB more are taken", grown >> 20);
}

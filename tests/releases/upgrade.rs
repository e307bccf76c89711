//! The conversion of data that an earlier release has written.

use serde_json::json;
use steps::upgrade::wait_for_conversion;
use support::{Server, Setup};

/// The fixture comes from a killed server of the last format 2 release.
#[test]
fn format_2_is_served_before_and_after_its_conversion() {
    let mut server = Server::prepare(Setup::new("one", "au"));
    let files: [(&str, &[u8]); 2] = [
        ("knot.redb", include_bytes!("../../server/node/fixtures/format-2.redb.lz4")),
        ("knot.journal", include_bytes!("../../server/node/fixtures/format-2.journal.lz4")),
    ];
    for (name, packed) in files {
        std::fs::write(server.data_dir().join(name), lz4_flex::block::decompress_size_prepended(packed).unwrap())
            .unwrap();
    }
    for n in [799, 800] {
        server.restart();
        let client = server.client();
        let get = |key: &str| client.get(&format!("/api/documents/things/{key}"));
        assert_eq!(get("busy").json(), json!({"n": n}));
        assert_eq!(get("map").json(), json!({"tags": ["a", "b"], "city": "Perth"}));
        assert_eq!(get("late").json(), json!({"only": "in the journal"}));
        get("gone").expect(410);
        get("busy/history").expect(200);
        client.put("/api/documents/things/busy", &json!({"n": n + 1})).expect(200);
        wait_for_conversion(&server);
        server.kill();
    }
}

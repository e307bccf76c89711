//! What a server needs to run inside the test's own process.

use std::sync::Arc;

use knot_engine::{NodeKey, Wall};
use knot_server::Platform;
use knot_server::config::Trust;
use knot_server::net::OsNetwork;
use knot_server::storage::Storage;
use knot_server::websocket::Dialer;

/// A platform with real sockets, no TLS, the admin token `admin`, and a wall clock that stands still.
pub fn platform(storage: Arc<dyn Storage>) -> Platform<OsNetwork> {
    Platform {
        network: OsNetwork,
        storage,
        node_key: NodeKey::from_bytes([7; 32]),
        token: "admin".into(),
        tls: None,
        dialer: Dialer::new(&Trust { skip_verify: true, ..Trust::default() }).unwrap(),
        seed: [3; 32],
        wall: Arc::new(|| Wall(1_800_000_000_000)),
        reload: None,
        simulated: None,
    }
}

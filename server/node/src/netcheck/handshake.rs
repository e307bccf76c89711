//! Identifies a server of an earlier release by the first two messages of a session handshake.
//!
//! Without the third message, the server opens no session.

use std::time::Duration;

use knot_engine::seal::KeyRing;
use knot_engine::session::{Config, Role, Session};
use knot_engine::wire::WIRE_VERSION;
use knot_engine::{Boot, NodeKey, PeerIdentity};
use knot_netcheck::Pipe;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
const READ_BYTES: usize = 512;

/// Begins a handshake on `stream`, and returns the identity in the server's reply.
pub(super) async fn identify(mut stream: impl Pipe, keys: KeyRing, cluster: &str) -> Option<PeerIdentity> {
    // A throwaway identity is enough, since only the third message would carry it.
    let node_key = NodeKey::from_bytes(random()?);
    let identity = PeerIdentity {
        public: node_key.public(),
        boot: Boot([0; 16]),
        cluster: keys.first().cluster_id(cluster),
        empty: true,
        wire: WIRE_VERSION,
    };
    let config = Config { keys, cluster: cluster.to_owned(), identity, node_key, compression: false };
    let mut session = Session::new(Role::Initiator, config, random()?);

    let exchange = async {
        stream.write_all(&session.poll_transmit()?).await.ok()?;
        stream.flush().await.ok()?;

        let mut buffer = [0; READ_BYTES];
        while !session.is_established() {
            let length = stream.read(&mut buffer).await.ok()?;
            if length == 0 {
                return None;
            }
            session.handle_bytes(&buffer[..length]).ok()?;
        }
        session.peer().cloned()
    };
    timeout(REPLY_TIMEOUT, exchange).await.ok()?
}

fn random() -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).ok()?;
    Some(bytes)
}

//! Two ends of a session in memory.

use knot_engine::seal::ClusterKey;
use knot_engine::session::{Config, Role, Session};
use knot_engine::{Boot, ClusterId, NodeKey, PeerIdentity};

pub(crate) const KEY: &str = "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl";

pub(crate) fn established() -> (Session, Session) {
    let (mut near, mut far) = (end(Role::Initiator, 1), end(Role::Responder, 2));
    while !(near.is_established() && far.is_established()) {
        carry(&mut near, &mut far);
        carry(&mut far, &mut near);
    }
    while near.poll_event().is_some() || far.poll_event().is_some() {}
    (near, far)
}

pub(crate) fn carry(from: &mut Session, to: &mut Session) {
    while let Some(bytes) = from.poll_transmit() {
        to.handle_bytes(&bytes).expect("an honest peer");
    }
}

fn end(role: Role, secret: u8) -> Session {
    let node_key = NodeKey::from_bytes([secret; 32]);
    let identity = PeerIdentity {
        public: node_key.public(),
        boot: Boot([secret; 16]),
        cluster: ClusterId([3; 16]),
        empty: false,
        wire: 1,
    };
    let keys = ClusterKey::new(KEY).expect("a valid key").into();
    let config = Config { keys, cluster: "bench".to_owned(), identity, node_key, compression: false };
    Session::new(role, config, [secret; 32])
}

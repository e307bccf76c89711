//! Identifiers. A node is identified by its key; its name and addresses may change.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $len:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; $len]);

        impl Ord for $name {
            /// Byte order, compared by words because every datagram looks up ids.
            fn cmp(&self, other: &Self) -> Ordering {
                words(&self.0).cmp(words(&other.0))
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                HEXLOWER.encode_display(&self.0).fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = NotHex;

            fn from_str(text: &str) -> Result<Self, NotHex> {
                let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok();
                let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
                bytes.map(Self).ok_or(NotHex { digits: 2 * $len })
            }
        }
    };
}

/// Splits an id into big-endian words, which compare as its bytes do.
pub(crate) fn words<const BYTES: usize>(id: &[u8; BYTES]) -> impl Iterator<Item = u64> {
    const { assert!(BYTES.is_multiple_of(size_of::<u64>()), "the last bytes would not count") };
    id.as_chunks().0.iter().map(|word| u64::from_be_bytes(*word))
}

/// A text is not an id of the expected length in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {digits} hexadecimal digits")]
pub struct NotHex {
    digits: usize,
}

hex_id!(
    /// A node: the first 16 bytes of the BLAKE3 of its X25519 public key.
    NodeId,
    16
);
hex_id!(
    /// A random id for one run of a node.
    Boot,
    16
);
hex_id!(
    /// Derived from the cluster's key and name at first start, then persisted.
    ClusterId,
    16
);
hex_id!(
    /// An Automerge change: the SHA-256 of its chunk.
    ChangeHash,
    32
);

/// A node's long-lived key pair.
#[derive(Clone)]
pub struct NodeKey {
    secret: x25519_dalek::StaticSecret,
    /// Cached, since deriving it is slow.
    public: [u8; 32],
    node_id: NodeId,
}

impl NodeKey {
    /// The key pair for an X25519 secret. A new node needs 32 secret random bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        let secret = x25519_dalek::StaticSecret::from(bytes);
        let public = *x25519_dalek::PublicKey::from(&secret).as_bytes();
        Self { secret, public, node_id: NodeId::of_public(&public) }
    }

    /// The X25519 public key, which handshakes prove.
    #[must_use]
    pub fn public(&self) -> [u8; 32] {
        self.public
    }

    /// The id that the public key determines.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.node_id
    }

    pub(crate) fn secret(&self) -> [u8; 32] {
        self.secret.to_bytes()
    }

    /// X25519 key agreement; none for a low-order point.
    pub(crate) fn agree(&self, public: &[u8; 32]) -> Option<[u8; 32]> {
        let shared = self.secret.diffie_hellman(&(*public).into());
        shared.was_contributory().then(|| shared.to_bytes())
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.node_id())
    }
}

impl NodeId {
    /// The id of the node with this X25519 public key.
    #[must_use]
    pub fn of_public(public: &[u8; 32]) -> Self {
        let [id @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *blake3::hash(public).as_bytes();
        Self(id)
    }
}

/// A range on the ring of node ids. Equal bounds cover the whole ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first id in the range.
    pub from: NodeId,
    /// The first id after the range.
    pub to: NodeId,
}

impl Span {
    /// Whether `node` lies in the range, which may wrap around.
    #[must_use]
    pub fn holds(&self, node: &NodeId) -> bool {
        let offset = |node: &NodeId| u128::from_be_bytes(node.0).wrapping_sub(u128::from_be_bytes(self.from.0));
        self.from == self.to || offset(node) < offset(&self.to)
    }
}

/// Orders a member's records. Only `starts` is persisted, since a restart outranks all earlier refutations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// Rises with each start of the node. It is compared first.
    pub starts: u32,
    /// Rises when the node refutes an accusation during one run.
    pub refutations: u32,
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.starts, self.refutations)
    }
}

/// `host:port` (IPv6 in brackets), or a URL for streams only. The driver resolves it on every connect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Address(pub Arc<str>);

impl Address {
    /// False for a URL, which only streams can use.
    #[must_use]
    pub fn takes_datagrams(&self) -> bool {
        // The first test is a fast path.
        !self.0.contains('/') || !self.0.contains("://")
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Address {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

/// Identifies a session. It is even if the engine opened the session, and odd if the driver accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// A peer's claims in an authenticated handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerIdentity {
    /// Its X25519 public key, which determines its id.
    pub public: [u8; 32],
    /// Distinguishes this run of the peer from its other runs.
    pub boot: Boot,
    /// The cluster to which its data belongs.
    pub cluster: ClusterId,
    /// It has no documents or peers, so it may adopt another cluster id.
    pub empty: bool,
    /// The newest supported wire version.
    pub wire: u16,
}

impl PeerIdentity {
    /// The id that the public key determines.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId::of_public(&self.public)
    }
}

//! Cluster keys and key derivation.

use std::fmt;

use data_encoding::HEXLOWER;

use crate::ClusterId;

/// The exact length of a cluster key.
pub const CLUSTER_KEY_CHARACTERS: usize = 32;

const KEY_ID_CONTEXT: &str = "knot 2026-11-21 cluster key id v1";
const CLUSTER_ID_CONTEXT: &str = "knot 2026-11-21 cluster id v1";
const REPLICATION_CONTEXT: &str = "knot 2026-11-21 replication secret v1";
const NETCHECK_CONTEXT: &str = "knot 2026-12-25 netcheck secret v1";
const VOUCHER_CONTEXT: &str = "knot 2027-01-03 voucher secret v1";

/// A cluster's shared secret. `Debug` prints only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey {
    text: [u8; CLUSTER_KEY_CHARACTERS],
    id: KeyId,
}

/// Why a string is not a cluster key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadClusterKey {
    /// The text is too short or too long.
    #[error("the cluster key has {found} bytes, expected {CLUSTER_KEY_CHARACTERS}; `knot genkey` prints a new one")]
    Length {
        /// Its length in bytes.
        found: usize,
    },
    /// The text has a character that a key may not have.
    #[error(
        "character {position} of the cluster key is a space or not printable ASCII; `knot genkey` prints a new one"
    )]
    Character {
        /// The character's position, counted from 1.
        position: usize,
    },
}

impl ClusterKey {
    /// Parses a key as printed by `knot genkey`.
    ///
    /// # Errors
    /// Unless `text` is 32 printable ASCII characters without spaces.
    pub fn new(text: &str) -> Result<Self, BadClusterKey> {
        let found = text.len();
        let text = text.as_bytes();
        if let Some(at) = text.iter().position(|byte| !byte.is_ascii_graphic()) {
            return Err(BadClusterKey::Character { position: at + 1 });
        }
        let text: [u8; CLUSTER_KEY_CHARACTERS] = text.try_into().map_err(|_| BadClusterKey::Length { found })?;

        let [a, b, c, d, ..] = blake3::derive_key(KEY_ID_CONTEXT, &text);
        Ok(Self { text, id: KeyId([a, b, c, d]) })
    }

    /// A short hash that is safe to send and to log.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// The id of a cluster founded with this key.
    #[must_use]
    pub fn cluster_id(&self, name: &str) -> ClusterId {
        let secret = self.derive(CLUSTER_ID_CONTEXT, &[name.as_bytes()]);
        let [id @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = secret;
        ClusterId(id)
    }

    /// The digest key of a cluster founded with this key.
    #[must_use]
    pub fn replication_secret(&self, name: &str) -> [u8; 32] {
        self.derive(REPLICATION_CONTEXT, &[name.as_bytes()])
    }

    /// Authenticates network checks. Omits the cluster name, so that a check can report a wrong one.
    #[must_use]
    pub fn netcheck_secret(&self) -> [u8; 32] {
        self.derive(NETCHECK_CONTEXT, &[])
    }

    /// The seed of the key with which servers vouch for their TLS certificates.
    #[doc(hidden)]
    #[must_use]
    pub fn voucher_secret(&self) -> [u8; 32] {
        self.derive(VOUCHER_CONTEXT, &[])
    }

    /// Derives a key for `context`. The `parts` are hashed without separators, so only the last may vary in length.
    pub(crate) fn derive(&self, context: &str, parts: &[&[u8]]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(&self.text);
        for part in parts {
            hasher.update(part);
        }
        *hasher.finalize().as_bytes()
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterKey({})", self.id)
    }
}

/// A server's cluster keys. It initiates with the first and accepts all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRing {
    first: ClusterKey,
    others: Vec<ClusterKey>,
}

impl KeyRing {
    /// Creates a ring that initiates with `first`. Ignores duplicates.
    #[must_use]
    pub fn new(first: ClusterKey, others: impl IntoIterator<Item = ClusterKey>) -> Self {
        let mut ring = Self { first, others: Vec::new() };
        for key in others {
            if ring.iter().all(|known| *known != key) {
                ring.others.push(key);
            }
        }
        ring
    }

    /// The key used to initiate.
    #[must_use]
    pub fn first(&self) -> &ClusterKey {
        &self.first
    }

    /// All keys, starting with [`Self::first`].
    pub fn iter(&self) -> impl Iterator<Item = &ClusterKey> {
        std::iter::once(&self.first).chain(&self.others)
    }

    /// The key that a peer's key id selects, if this ring has it.
    #[must_use]
    pub fn by_id(&self, id: KeyId) -> Option<&ClusterKey> {
        self.iter().find(|key| key.id() == id)
    }
}

impl From<ClusterKey> for KeyRing {
    fn from(only: ClusterKey) -> Self {
        Self { first: only, others: Vec::new() }
    }
}

/// A short public hash of a cluster key. It selects a key and proves nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub [u8; 4]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_display(&self.0).fmt(f)
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

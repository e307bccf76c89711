//! Datagram encryption and cluster keys. To *seal* a message is to encrypt and authenticate it.
//!
//! ```text
//! version u8 | key id 4 | sender 16 | counter u64 LE | ciphertext | tag 16
//! ```
//!
//! The cipher is XChaCha20-Poly1305, with the header as associated data. BLAKE3 derives each direction's key from the
//! cluster key and both node ids and boot ids, so a restart invalidates recorded traffic. The nonce is the zero-padded
//! counter, which never repeats under one key. IPsec's anti-replay window rejects datagrams that have arrived before.
//! The counter stops at its maximum, and an evicted peer's counter resumes above all evicted counters.
//!
//! A node accepts all of its cluster keys and sends with the key that the peer last used, or else its first. Counters
//! and windows survive key rotation. Unauthenticated input creates no state and gets no reply. Switching back to an
//! earlier key allows no replay.
//!
//! The table of peers is a cache with an entry for each run of a peer. An entry becomes inactive when its node restarts
//! or is forgotten, and a full table evicts the oldest inactive entry. That has nothing to do with evicting a server
//! from the cluster.

mod key;
mod window;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use chacha20poly1305::{AeadInOut, KeyInit, XChaCha20Poly1305};

pub use self::key::{BadClusterKey, CLUSTER_KEY_CHARACTERS, ClusterKey, KeyId, KeyRing};
pub use self::window::{REPLAY_WINDOW, ReplayWindow};
use crate::{Boot, NodeId};

/// A datagram's first byte.
pub const DATAGRAM_VERSION: u8 = 1;
/// Fits the minimum IPv6 MTU.
pub const DATAGRAM_BYTES_MAX: usize = 1_200;
/// The longest body that [`Datagrams::seal`] accepts.
pub const DATAGRAM_BODY_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - HEADER_BYTES - TAG_BYTES;
/// Limit on tracked runs of peers.
pub const PEERS_MAX: usize = 16_384;

const HEADER_BYTES: usize = 1 + 4 + 16 + 8;
const TAG_BYTES: usize = 16;
/// Replay windows per peer; exceeds the number of keys that a server holds.
const RECEIVING_MAX: usize = 32;
const NO_KEY: KeyId = KeyId([0; 4]);
const KEY_CONTEXT: &str = "knot 2026-11-21 datagram key v1";

/// Why a datagram was dropped. Never reported to the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum DatagramDrop {
    /// It has no room for a header and a tag.
    #[error("too short to be a datagram")]
    TooShort,
    /// It exceeds [`DATAGRAM_BYTES_MAX`].
    #[error("too long to be a datagram")]
    TooLong,
    /// Its first byte is not [`DATAGRAM_VERSION`].
    #[error("unsupported version")]
    Version,
    /// Its key id names none of this node's cluster keys.
    #[error("unknown cluster key")]
    UnknownKey,
    /// This node knows no boot id of the sender, so it cannot derive the key.
    #[error("unknown sender")]
    UnknownSender,
    /// Altered, or sealed for another node or run.
    #[error("authentication failed")]
    Forged,
    /// Its counter was seen before, or is older than the [`REPLAY_WINDOW`].
    #[error("replayed or too old")]
    Replayed,
    /// [`PEERS_MAX`] peers are active.
    #[error("too many peers")]
    Crowded,
}

/// Seals and opens the datagrams of one run.
#[derive(Debug)]
pub struct Datagrams {
    keys: Option<KeyRing>,
    me: Endpoint,
    peers: BTreeMap<Endpoint, PeerKeys>,
    /// The one run of each node in `peers` that is active.
    active: BTreeMap<NodeId, Boot>,
    /// Eviction candidates, oldest first.
    inactive: BTreeMap<u64, Endpoint>,
    deactivations: u64,
    /// Above the counters of all evicted peers, to prevent nonce reuse.
    first_counter: u64,
}

/// One run of a node. Each ordered pair of endpoints has its own keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Endpoint {
    node: NodeId,
    boot: Boot,
}

#[derive(Debug, Default)]
struct PeerKeys {
    sending: Option<Sending>,
    /// One window per key, so the holder of a revoked key cannot advance another key's window.
    receiving: Vec<Receiving>,
    /// The cluster key of the peer's latest authentic datagram.
    last_key: Option<KeyId>,
    /// Its key in [`Datagrams::inactive`], if it may be evicted.
    inactive: Option<u64>,
}

#[derive(Debug)]
struct Sending {
    key: KeyId,
    cipher: Cipher,
    /// The counter of the next datagram.
    next: u64,
}

#[derive(Debug)]
struct Receiving {
    key: KeyId,
    cipher: Cipher,
    window: ReplayWindow,
}

impl Datagrams {
    /// Without `keys`, encryption and authentication are off, for simulation. Layout, replay checks and the binding to
    /// a run remain.
    #[must_use]
    pub fn new(keys: Option<KeyRing>, me: NodeId, boot: Boot) -> Self {
        Self {
            keys,
            me: Endpoint { node: me, boot },
            peers: BTreeMap::new(),
            active: BTreeMap::new(),
            inactive: BTreeMap::new(),
            deactivations: 0,
            first_counter: 0,
        }
    }

    /// Replaces the cluster keys.
    pub fn set_keys(&mut self, keys: KeyRing) {
        self.keys = Some(keys);
    }

    /// Encrypts `body`. Returns `None` if it exceeds [`DATAGRAM_BODY_BYTES_MAX`], the peer table is full or the counter
    /// is exhausted.
    pub fn seal(&mut self, to: NodeId, to_boot: Boot, body: &[u8]) -> Option<Bytes> {
        if body.len() > DATAGRAM_BODY_BYTES_MAX {
            return None;
        }

        let sender = self.me.node;
        let sending = self.sending_to(Endpoint { node: to, boot: to_boot })?;
        let counter = sending.next;
        sending.next = counter.checked_add(1)?;

        let header = Header { version: DATAGRAM_VERSION, key_id: sending.key, sender, counter };
        let mut datagram = BytesMut::with_capacity(HEADER_BYTES + body.len() + TAG_BYTES);
        header.put(&mut datagram);
        datagram.put_slice(body);

        let (header, body) = datagram.split_at_mut_checked(HEADER_BYTES)?;
        let tag = sending.cipher.seal(counter, header, body)?;
        datagram.put_slice(&tag);
        assert!(datagram.len() <= DATAGRAM_BYTES_MAX, "the limit of a body leaves room for header and tag");
        Some(datagram.freeze())
    }

    /// The sending state for a peer, under the cluster key that the peer last used.
    fn sending_to(&mut self, them: Endpoint) -> Option<&mut Sending> {
        let last_key = self.activate(them)?.last_key;
        let cluster_key = key_for(self.keys.as_ref(), last_key);
        let key = cluster_key.map_or(NO_KEY, ClusterKey::id);

        let peer = self.peers.get_mut(&them)?;
        if peer.sending.as_ref().is_none_or(|sending| sending.key != key) {
            // The counter continues, so that a return to an earlier key repeats no nonce.
            let next = peer.sending.as_ref().map_or(self.first_counter, |sending| sending.next);
            peer.sending = Some(Sending { key, cipher: Cipher::new(cluster_key, self.me, them), next });
        }
        peer.sending.as_mut()
    }

    /// Returns sender and plaintext. `boot_of` looks up a node's current boot id.
    ///
    /// # Errors
    /// If the datagram must be dropped.
    pub fn open(
        &mut self,
        datagram: &[u8],
        boot_of: impl Fn(NodeId) -> Option<Boot>,
    ) -> Result<(NodeId, Bytes), DatagramDrop> {
        if datagram.len() > DATAGRAM_BYTES_MAX {
            return Err(DatagramDrop::TooLong);
        }
        let (head, sealed) = datagram.split_first_chunk::<HEADER_BYTES>().ok_or(DatagramDrop::TooShort)?;
        let (body, tag) = sealed.split_last_chunk::<TAG_BYTES>().ok_or(DatagramDrop::TooShort)?;
        let header = Header::parse(head);
        if header.version != DATAGRAM_VERSION {
            return Err(DatagramDrop::Version);
        }

        let key = header.key_id;
        let cluster_key = match &self.keys {
            Some(keys) => Some(keys.by_id(key).ok_or(DatagramDrop::UnknownKey)?),
            None if key == NO_KEY => None,
            None => return Err(DatagramDrop::UnknownKey),
        };
        let boot = boot_of(header.sender).ok_or(DatagramDrop::UnknownSender)?;
        let them = Endpoint { node: header.sender, boot };

        let counter = header.counter;
        let mut body = BytesMut::from(body);
        if let Some(PeerKeys { receiving, last_key, .. }) = self.peers.get_mut(&them)
            && let Some(receiving) = receiving.iter_mut().find(|receiving| receiving.key == key)
        {
            if !receiving.window.is_fresh(counter) {
                return Err(DatagramDrop::Replayed);
            }
            receiving.cipher.open(counter, head, &mut body, tag)?;
            receiving.window.accept(counter);
            *last_key = Some(key);
        } else {
            // Authenticate first, so that a forged datagram creates no state.
            let cipher = Cipher::new(cluster_key, them, self.me);
            cipher.open(counter, head, &mut body, tag)?;
            let mut window = ReplayWindow::new();
            window.accept(counter);
            self.start_receiving(them, Receiving { key, cipher, window })?;
        }
        Ok((header.sender, body.freeze()))
    }

    /// Keeps the state of a peer's first authentic datagram under a cluster key.
    fn start_receiving(&mut self, them: Endpoint, receiving: Receiving) -> Result<(), DatagramDrop> {
        let peer = self.activate(them).ok_or(DatagramDrop::Crowded)?;
        peer.last_key = Some(receiving.key);

        if peer.receiving.len() >= RECEIVING_MAX {
            peer.receiving.remove(0);
        }
        // Most peers use one key.
        peer.receiving.reserve_exact(1);
        peer.receiving.push(receiving);
        Ok(())
    }

    /// Marks the state of `node` as evictable. Counters and replay windows survive until space is needed.
    pub fn forget(&mut self, node: NodeId) {
        self.deactivate(node);
    }

    /// Gets or creates a peer's state and deactivates its other runs.
    fn activate(&mut self, them: Endpoint) -> Option<&mut PeerKeys> {
        let Endpoint { node, boot } = them;
        if self.active.get(&node) != Some(&boot) {
            self.deactivate(node);
            if !self.peers.contains_key(&them) {
                self.make_room()?;
            }

            let peer = self.peers.entry(them).or_default();
            if let Some(order) = peer.inactive.take() {
                self.inactive.remove(&order);
            }
            self.active.insert(node, boot);
            assert_eq!(self.active.len() + self.inactive.len(), self.peers.len(), "a peer is active or inactive");
        }
        self.peers.get_mut(&them)
    }

    fn deactivate(&mut self, node: NodeId) {
        let Some(boot) = self.active.remove(&node) else { return };
        let endpoint = Endpoint { node, boot };
        let peer = self.peers.get_mut(&endpoint).expect("only inactive peers are evicted");

        self.deactivations += 1;
        peer.inactive = Some(self.deactivations);
        self.inactive.insert(self.deactivations, endpoint);
    }

    /// If the table is full, evicts the peer that became inactive first. Returns `None` if all peers are active.
    fn make_room(&mut self) -> Option<()> {
        if self.peers.len() < PEERS_MAX {
            return Some(());
        }

        let (_, oldest) = self.inactive.pop_first()?;
        if let Some(sending) = self.peers.remove(&oldest).and_then(|peer| peer.sending) {
            self.first_counter = self.first_counter.max(sending.next);
        }
        Some(())
    }
}

fn key_for(keys: Option<&KeyRing>, last_key: Option<KeyId>) -> Option<&ClusterKey> {
    let keys = keys?;
    Some(last_key.and_then(|id| keys.by_id(id)).unwrap_or_else(|| keys.first()))
}

#[derive(Clone, Copy, Debug)]
struct Header {
    version: u8,
    key_id: KeyId,
    sender: NodeId,
    counter: u64,
}

impl Header {
    fn put(&self, datagram: &mut BytesMut) {
        datagram.put_u8(self.version);
        datagram.put_slice(&self.key_id.0);
        datagram.put_slice(&self.sender.0);
        datagram.put_u64_le(self.counter);
    }

    fn parse(bytes: &[u8; HEADER_BYTES]) -> Self {
        let mut rest = &bytes[..];
        let version = rest.get_u8();
        let mut key_id = KeyId([0; 4]);
        let mut sender = NodeId([0; 16]);
        rest.copy_to_slice(&mut key_id.0);
        rest.copy_to_slice(&mut sender.0);
        Self { version, key_id, sender, counter: rest.get_u64_le() }
    }
}

#[derive(Debug)]
enum Cipher {
    Sealing(XChaCha20Poly1305),
    /// No encryption: the tag only identifies the runs.
    Bare([u8; TAG_BYTES]),
}

impl Cipher {
    fn new(key: Option<&ClusterKey>, from: Endpoint, to: Endpoint) -> Self {
        let Some(key) = key else {
            // The rotation gives the two directions different tags.
            let mut tag = from.boot.0;
            tag.rotate_left(1);
            for (byte, other) in tag.iter_mut().zip(to.boot.0) {
                *byte ^= other;
            }
            return Self::Bare(tag);
        };

        let parts = [&from.node.0[..], &to.node.0, &from.boot.0, &to.boot.0];
        let key = key.derive(KEY_CONTEXT, &parts);
        Self::Sealing(XChaCha20Poly1305::new(&key.into()))
    }

    fn seal(&self, counter: u64, header: &[u8], body: &mut [u8]) -> Option<[u8; TAG_BYTES]> {
        match self {
            Self::Sealing(cipher) => {
                cipher.encrypt_inout_detached(&nonce(counter).into(), header, body.into()).map(Into::into).ok()
            }
            Self::Bare(tag) => Some(*tag),
        }
    }

    fn open(&self, counter: u64, header: &[u8], body: &mut [u8], tag: &[u8; TAG_BYTES]) -> Result<(), DatagramDrop> {
        let verified = match self {
            Self::Sealing(cipher) => {
                cipher.decrypt_inout_detached(&nonce(counter).into(), header, body.into(), tag.into()).is_ok()
            }
            Self::Bare(expected) => expected == tag,
        };
        if verified { Ok(()) } else { Err(DatagramDrop::Forged) }
    }
}

fn nonce(counter: u64) -> [u8; 24] {
    let [a, b, c, d, e, f, g, h] = counter.to_le_bytes();
    [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f, g, h]
}

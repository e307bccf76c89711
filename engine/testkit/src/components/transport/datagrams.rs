//! Sealed datagrams under reordering, tampering, restarts and key rotation.
//!
//! Three servers take random steps. A model predicts for each datagram whether its receiver accepts it, or why it drops
//! it. Chances are per mille.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::seal::{
    ClusterKey, DATAGRAM_BODY_BYTES_MAX, DATAGRAM_BYTES_MAX, DatagramDrop, Datagrams, KeyId, KeyRing, PEERS_MAX,
    REPLAY_WINDOW,
};
use knot_engine::{Boot, NodeId};

use crate::components::{Checked, check, cluster_key, flip_bit, leaks, node_key, noise};
use crate::draw::Draw;

const SERVERS: usize = 3;
const STEPS: usize = 700;
const OVERHEAD_BYTES: usize = 45;
const KEY_ID_OFFSET: usize = 1;
const COUNTER_OFFSET: usize = 21;
const HEAD_BYTES: usize = 29;
const KEYSTREAM_BYTES: usize = 12;
const CAPACITY_CHECK_ONE_IN: u64 = 16;

/// The `Datagrams` under test, and a model of what it should remember. Peers are indexes into `Run::servers`.
struct Server {
    node: NodeId,
    boot: Boot,
    keys: Vec<ClusterKey>,
    pipe: Datagrams,
    /// The boot that this server believes each server to have.
    known: Vec<Boot>,
    /// The key that each peer last used.
    last_key: BTreeMap<(usize, Boot), KeyId>,
    /// The counters that this server has accepted, by sender, boot and key.
    accepted: BTreeMap<(usize, Boot, KeyId), BTreeSet<u64>>,
}

/// A sealed datagram, and the inputs that produced it.
#[derive(Clone)]
struct Sent {
    from: usize,
    from_boot: Boot,
    to: usize,
    to_boot: Boot,
    key: KeyId,
    counter: u64,
    body: Bytes,
    bytes: Bytes,
}

struct Run<'a> {
    draw: &'a mut Draw,
    servers: Vec<Server>,
    in_flight: Vec<Sent>,
    /// Nonces used, which must never repeat: sender and boot, receiver and boot, key, counter.
    counters: BTreeSet<(usize, Boot, usize, Boot, KeyId, u64)>,
    /// Keystream prefixes, which must never repeat either.
    keystreams: BTreeSet<Vec<u8>>,
}

pub(super) fn run(draw: &mut Draw, seed: u64) -> Checked {
    let mut run = Run {
        servers: Vec::new(),
        in_flight: Vec::new(),
        counters: BTreeSet::new(),
        keystreams: BTreeSet::new(),
        draw,
    };
    for _ in 0..SERVERS {
        run.servers.push(Server::new(run.draw));
    }
    for at in 0..SERVERS {
        let known = run.servers.iter().map(|server| server.boot).collect();
        run.servers[at].known = known;
    }

    if seed.is_multiple_of(CAPACITY_CHECK_ONE_IN) {
        return run.check_capacity();
    }
    for _ in 0..STEPS {
        run.step()?;
    }
    check_derivation()?;
    run.check_replay_window()
}

/// The cluster id and replication secret depend on both key and name.
fn check_derivation() -> Checked {
    let clusters = [0, 1].map(cluster_key).into_iter().flat_map(|key| ["knot", "tonk"].map(|name| (key.clone(), name)));
    let (ids, secrets): (BTreeSet<_>, BTreeSet<_>) =
        clusters.map(|(key, name)| (key.cluster_id(name), key.replication_secret(name))).unzip();
    check!((ids.len(), secrets.len()) == (4, 4))
}

fn boot(draw: &mut Draw) -> Boot {
    let [boot @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = draw.bytes();
    Boot(boot)
}

fn ring(keys: &[ClusterKey]) -> Option<KeyRing> {
    let (first, others) = keys.split_first()?;
    Some(KeyRing::new(first.clone(), others.iter().cloned()))
}

impl Server {
    fn new(draw: &mut Draw) -> Self {
        let node = node_key(draw).node_id();
        let boot = boot(draw);
        let keys = vec![cluster_key(0)];
        let pipe = Datagrams::new(ring(&keys), node, boot);
        Self { node, boot, keys, pipe, known: Vec::new(), last_key: BTreeMap::new(), accepted: BTreeMap::new() }
    }

    /// A server answers with the key that the peer last used, if it still has that key, and otherwise with its first.
    fn expected_key(&self, peer: usize, boot: Boot) -> KeyId {
        match self.last_key.get(&(peer, boot)) {
            Some(last) if self.keys.iter().any(|own| own.id() == *last) => *last,
            Some(_) | None => self.keys[0].id(),
        }
    }
}

impl Run<'_> {
    fn step(&mut self) -> Checked {
        let (from, to) = self.pair();
        match self.draw.index(40) {
            0..16 => self.seal(from, to, None),
            16..33 => self.arrive(),
            33..35 => self.tamper(),
            35 => self.restart(from),
            36 => self.learn(from, to),
            37 | 38 => {
                self.change_keys(from);
                Ok(())
            }
            _ => {
                // Forgetting a peer must not reset its counters.
                let node = self.servers[to].node;
                self.servers[from].pipe.forget(node);
                Ok(())
            }
        }
    }

    fn pair(&mut self) -> (usize, usize) {
        let from = self.draw.index(SERVERS);
        (from, (from + 1 + self.draw.index(SERVERS - 1)) % SERVERS)
    }

    fn seal(&mut self, from: usize, to: usize, length: Option<usize>) -> Checked {
        let usual = [0, 1, 12, 100, 899, DATAGRAM_BODY_BYTES_MAX - 1, DATAGRAM_BODY_BYTES_MAX];
        let length = length.unwrap_or_else(|| *self.draw.pick(&usual));
        let body: Bytes = noise(self.draw, length).into();
        let node = self.servers[to].node;
        let sender = &mut self.servers[from];
        let to_boot = sender.known[to];

        // A datagram has a bounded size and a fixed overhead, and hides its body.
        let long = sender.pipe.seal(node, to_boot, &[0; DATAGRAM_BODY_BYTES_MAX + 1]);
        check!(long.is_none())?;
        let bytes = sender.pipe.seal(node, to_boot, &body).ok_or("a body was not sealed")?;
        let overhead = bytes.len().checked_sub(length);
        check!(overhead == Some(OVERHEAD_BYTES) && bytes.len() <= DATAGRAM_BYTES_MAX, length, bytes.len())?;
        check!(!leaks(&bytes, &body))?;

        let key = KeyId(array_at(&bytes, KEY_ID_OFFSET).unwrap_or_default());
        let counter = u64::from_le_bytes(array_at(&bytes, COUNTER_OFFSET).unwrap_or_default());
        let expected = sender.expected_key(to, to_boot);
        check!(key == expected, key, expected)?;

        // Neither a nonce nor a keystream may repeat.
        let used = (from, sender.boot, to, to_boot, key, counter);
        check!(self.counters.insert(used), counter, key)?;
        let ciphertext = bytes.iter().skip(HEAD_BYTES).zip(&body);
        let stream: Vec<u8> = ciphertext.map(|(sealed, plain)| sealed ^ plain).take(KEYSTREAM_BYTES).collect();
        check!(stream.len() < KEYSTREAM_BYTES || self.keystreams.insert(stream))?;

        let from_boot = sender.boot;
        self.in_flight.push(Sent { from, from_boot, to, to_boot, key, counter, body, bytes });
        Ok(())
    }

    /// Delivers a random datagram, and sometimes keeps a duplicate in flight.
    fn arrive(&mut self) -> Checked {
        if self.in_flight.is_empty() {
            return Ok(());
        }
        let at = self.draw.index(self.in_flight.len());
        let sent = if self.draw.chance(300) { self.in_flight[at].clone() } else { self.in_flight.swap_remove(at) };
        self.deliver(&sent)
    }

    /// Opens `sent` at its receiver, and compares the result with the model.
    fn deliver(&mut self, sent: &Sent) -> Checked {
        let nodes: Vec<NodeId> = self.servers.iter().map(|server| server.node).collect();
        let receiver = &mut self.servers[sent.to];
        let known = receiver.known.clone();
        let boot_of = |node: NodeId| known.get(nodes.iter().position(|other| *other == node)?).copied();
        let opened = receiver.pipe.open(&sent.bytes, boot_of);

        let seen = receiver.accepted.entry((sent.from, sent.from_boot, sent.key)).or_default();
        let is_in_window = seen.last().is_none_or(|highest| sent.counter + REPLAY_WINDOW > *highest);
        let expected = if receiver.keys.iter().all(|key| key.id() != sent.key) {
            Err(DatagramDrop::UnknownKey)
        } else if receiver.boot != sent.to_boot || receiver.known[sent.from] != sent.from_boot {
            Err(DatagramDrop::Forged)
        } else if !is_in_window || seen.contains(&sent.counter) {
            Err(DatagramDrop::Replayed)
        } else {
            Ok((nodes[sent.from], sent.body.clone()))
        };

        // An old boot's replay window may reject the datagram first.
        let is_dropped = matches!((&opened, &expected), (Err(DatagramDrop::Replayed), Err(DatagramDrop::Forged)));
        check!(opened == expected || is_dropped, sent.counter, opened.err(), expected.clone().err())?;
        if expected.is_ok() {
            seen.insert(sent.counter);
            receiver.last_key.insert((sent.from, sent.from_boot), sent.key);
        }
        Ok(())
    }

    /// A corrupted, truncated, oversized or misdirected datagram must be dropped.
    fn tamper(&mut self) -> Checked {
        if self.in_flight.is_empty() {
            return Ok(());
        }
        let at = self.draw.index(self.in_flight.len());
        let sent = self.in_flight[at].clone();

        let mut to = sent.to;
        let mut expected = None;
        let bytes = match self.draw.index(4) {
            0 => flip_bit(self.draw, &sent.bytes),
            1 => {
                let length = self.draw.index(sent.bytes.len());
                expected = (length < OVERHEAD_BYTES).then_some(DatagramDrop::TooShort);
                sent.bytes.slice(..length)
            }
            2 => {
                expected = Some(DatagramDrop::TooLong);
                let mut long = sent.bytes.to_vec();
                long.resize(DATAGRAM_BYTES_MAX + 1, 0);
                long.into()
            }
            _ => {
                to = (0..SERVERS).find(|other| *other != sent.from && *other != sent.to).unwrap_or(sent.from);
                sent.bytes.clone()
            }
        };

        let nodes: Vec<NodeId> = self.servers.iter().map(|server| server.node).collect();
        let receiver = &mut self.servers[to];
        let known = receiver.known.clone();
        let opened =
            receiver.pipe.open(&bytes, |node| known.get(nodes.iter().position(|other| *other == node)?).copied());
        check!(opened.is_err())?;

        // Even the intact datagram is dropped if the receiver does not know its sender.
        let stranger = receiver.pipe.open(&sent.bytes, |_| None);
        let is_refused = matches!(stranger, Err(DatagramDrop::UnknownSender | DatagramDrop::UnknownKey));
        check!(is_refused, stranger)?;
        check!(expected.is_none() || opened == Err(expected.unwrap_or(DatagramDrop::Version)), bytes.len(), opened)
    }

    fn restart(&mut self, at: usize) -> Checked {
        let boot = boot(self.draw);
        let server = &mut self.servers[at];
        server.boot = boot;
        server.pipe = Datagrams::new(ring(&server.keys), server.node, boot);
        server.last_key.clear();
        server.accepted.clear();
        server.known[at] = boot;
        Ok(())
    }

    /// Server `at` learns the current boot of `other`, and sends it a datagram.
    fn learn(&mut self, at: usize, other: usize) -> Checked {
        let boot = self.servers[other].boot;
        self.servers[at].known[other] = boot;
        self.seal(at, other, Some(1))
    }

    /// Makes a random key the first or the last of a ring of at most two keys.
    fn change_keys(&mut self, at: usize) {
        let number = u8::try_from(self.draw.index(3)).unwrap_or(0);
        let key = cluster_key(number);
        let first = self.draw.chance(500);
        let server = &mut self.servers[at];
        server.keys.retain(|own| *own != key);
        if first || server.keys.is_empty() {
            server.keys.insert(0, key);
        } else {
            server.keys.push(key);
        }
        if server.keys.len() > 2 {
            server.keys.remove(1);
        }
        if let Some(ring) = ring(&server.keys) {
            server.pipe.set_keys(ring);
        }
    }

    /// Bursts put datagrams on both sides of the replay window's edge.
    fn check_replay_window(&mut self) -> Checked {
        self.in_flight.clear();
        let mut delivered: Vec<Sent> = Vec::new();
        let length = usize::try_from(REPLAY_WINDOW).unwrap_or(0);
        for burst in [30, 70, length - 66, length / 2, 2 * length + 1, length, 3] {
            self.learn(0, 1)?;
            let sent = self.in_flight.pop().ok_or("nothing was sealed")?;
            for _ in 0..burst {
                self.seal(0, 1, Some(0))?;
            }
            let last = self.in_flight.last().ok_or("nothing was sealed")?.clone();
            let mut late = std::mem::take(&mut self.in_flight);
            self.draw.shuffle(&mut late);
            late.truncate(200);

            // The newest datagram advances the window. Older ones then arrive late, and are replayed.
            self.deliver(&last)?;
            self.deliver(&sent)?;
            for sent in delivered.iter().chain(&late).chain(&late) {
                self.deliver(sent)?;
            }
            delivered = late;
        }
        Ok(())
    }

    /// A full peer table evicts forgotten peers first and never reuses a counter.
    fn check_capacity(&mut self) -> Checked {
        let me = self.servers[0].node;
        let key = self.servers[0].keys[0].clone();
        let mut pipe = Datagrams::new(Some(key.into()), me, self.servers[0].boot);
        let peer = |number: usize| NodeId((number as u128 + 7).to_be_bytes());
        let there = Boot([3; 16]);
        let counter = |bytes: &Bytes| array_at(bytes, COUNTER_OFFSET).map(u64::from_le_bytes);
        let seal = |number: usize, pipe: &mut Datagrams| pipe.seal(peer(number), there, &[]);

        let first = seal(0, &mut pipe).ok_or("sealing failed")?;
        let second = seal(0, &mut pipe).ok_or("sealing failed")?;
        for number in 1..PEERS_MAX {
            check!(seal(number, &mut pipe).is_some(), number)?;
        }
        check!(seal(PEERS_MAX, &mut pipe).is_none())?;

        // Each forgotten peer makes room for exactly one new peer.
        pipe.forget(peer(0));
        let back = seal(0, &mut pipe).ok_or("cannot seal for a forgotten peer")?;
        pipe.forget(peer(0));
        pipe.forget(peer(1));
        check!(seal(PEERS_MAX, &mut pipe).is_some())?;
        check!(seal(PEERS_MAX + 1, &mut pipe).is_some())?;
        check!(seal(PEERS_MAX + 2, &mut pipe).is_none())?;

        // The counter of an evicted peer still grows when the peer returns.
        pipe.forget(peer(5));
        let again = seal(0, &mut pipe).ok_or("sealing failed")?;
        let counters: Vec<Option<u64>> = [&first, &second, &back, &again].map(counter).to_vec();
        check!(counters.is_sorted() && counters.windows(2).all(|two| two[0] != two[1]), counters)
    }
}

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

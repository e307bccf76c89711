//! The handshake and segments of one stream.
//!
//! Encryption rejects mutated bytes, so a real Noise peer sends the input as its identity and frames. A stub handshake
//! gives direct access to segments.

use bytes::BytesMut;
use knot_engine::session::{
    Agreed, Config, FRAME_BYTES_MAX, Handshake, PeerMisbehaved, Role, SESSION_VERSION, Session, SessionError,
    SessionEvent,
};
use knot_engine::{ClusterId, NodeKey, PeerIdentity};
use snow::{Builder, HandshakeState};

use crate::wire::{boot, key, portions};
use crate::{Script, Target};

/// Received bytes are held about four times, and a frame may decompress to 1 MiB.
pub const TARGET: Target = Target { name: "session", run, memory_bytes_max: 8 << 20, memory_bytes_per_byte: 96 };

const CLUSTER: &str = "fuzzed";
const PATTERN: &str = "Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s";

#[derive(Clone, Copy, Debug)]
pub enum Case<'a> {
    /// Raw bytes from an initiator. In raw cases, the first byte sets the read size.
    Responder(&'a [u8]),
    /// Raw bytes from a responder.
    Initiator(&'a [u8]),
    /// Raw segments after a handshake.
    Segments(&'a [u8]),
    /// An initiator with the key: its identity, then frames, each length-prefixed.
    Member(&'a [u8]),
    /// A responder with the key, which sends the same as `Member`.
    AcceptingMember(&'a [u8]),
    /// A peer with the wrong key.
    Stranger(&'a [u8]),
}

impl<'a> Case<'a> {
    pub fn from_input(input: &'a [u8]) -> Option<Self> {
        let (choice, bytes) = input.split_first()?;
        Some(match choice % 6 {
            0 => Self::Responder(bytes),
            1 => Self::Initiator(bytes),
            2 => Self::Segments(bytes),
            3 => Self::Member(bytes),
            4 => Self::AcceptingMember(bytes),
            _ => Self::Stranger(bytes),
        })
    }

    pub fn input(self) -> Vec<u8> {
        let (choice, bytes) = match self {
            Self::Responder(bytes) => (0, bytes),
            Self::Initiator(bytes) => (1, bytes),
            Self::Segments(bytes) => (2, bytes),
            Self::Member(bytes) => (3, bytes),
            Self::AcceptingMember(bytes) => (4, bytes),
            Self::Stranger(bytes) => (5, bytes),
        };
        [&[choice], bytes].concat()
    }
}

/// Returns the number of session events.
fn run(input: &[u8]) -> usize {
    match Case::from_input(input) {
        Some(Case::Responder(bytes)) => receive(session(Role::Responder), bytes),
        Some(Case::Initiator(bytes)) => receive(session(Role::Initiator), bytes),
        Some(Case::Segments(bytes)) => receive(agreed(), bytes),
        Some(Case::Member(bytes)) => meet(Role::Initiator, bytes),
        Some(Case::AcceptingMember(bytes)) => meet(Role::Responder, bytes),
        Some(Case::Stranger(bytes)) => meet_stranger(bytes),
        None => 0,
    }
}

pub fn session(role: Role) -> Session {
    let secret = match role {
        Role::Initiator => 1,
        Role::Responder => 2,
    };
    let node_key = NodeKey::from_bytes([secret; 32]);
    let keys = key().into();
    let cluster = CLUSTER.to_owned();
    let config = Config { keys, cluster, identity: identity(&node_key), node_key, compression: true };
    Session::new(role, config, [secret + 2; 32])
}

/// An established session that can decrypt its own output.
pub fn agreed() -> Session {
    Session::with_handshake(Box::new(Immediate), true)
}

#[derive(Debug)]
struct Immediate;

impl Handshake for Immediate {
    fn advance(&mut self, _received: &mut BytesMut, _transmit: &mut BytesMut) -> Result<Option<Agreed>, SessionError> {
        let peer = identity(&NodeKey::from_bytes([1; 32]));
        Ok(Some(Agreed { peer, key: key().id(), sending_key: [9; 32], receiving_key: [9; 32] }))
    }
}

fn identity(node_key: &NodeKey) -> PeerIdentity {
    PeerIdentity { public: node_key.public(), boot: boot(1), cluster: ClusterId([3; 16]), empty: false, wire: 1 }
}

fn receive(mut session: Session, bytes: &[u8]) -> usize {
    portions(bytes).map(|portion| take(&mut session, portion)).sum()
}

/// Feeds `bytes` to the session, and returns the number of events. A session that fails must not reply.
fn take(session: &mut Session, bytes: &[u8]) -> usize {
    session.poll_transmit();
    let failed = session.handle_bytes(bytes).is_err();
    let mut events = 0;
    while let Some(event) = session.poll_event() {
        if let SessionEvent::Frame(frame) = event {
            assert!(frame.len() <= FRAME_BYTES_MAX);
        }
        events += 1;
    }
    if failed {
        assert!(!session.is_established());
        assert_eq!(session.poll_transmit(), None, "replied to unverified bytes");
    }
    events
}

/// Connects to a peer that has the key, plays `role`, and sends the identity and frames in `bytes`.
fn meet(role: Role, bytes: &[u8]) -> usize {
    let mut script = Script::new(bytes);
    let payload = script.bytes();
    let mut theirs = Session::with_handshake(Box::new(Hostile::new(role, payload, psk())), false);
    let mut ours = session(match role {
        Role::Initiator => Role::Responder,
        Role::Responder => Role::Initiator,
    });

    let mut events = shake_hands(&mut ours, &mut theirs);
    if ours.is_established() {
        assert_eq!(ours.peer().map(|peer| peer.public), Some(NodeKey::from_bytes([5; 32]).public()));
        while !script.is_over() {
            if theirs.send_frame(script.bytes()).is_err() {
                break;
            }
            if let Some(bytes) = theirs.poll_transmit() {
                events += take(&mut ours, &bytes);
            }
        }
    }
    events
}

fn meet_stranger(bytes: &[u8]) -> usize {
    let mut psk = [0; 32];
    for (to, from) in psk.iter_mut().zip(bytes) {
        *to = *from;
    }
    let mut theirs = Session::with_handshake(Box::new(Hostile::new(Role::Initiator, &[], psk)), false);
    let mut ours = session(Role::Responder);
    let hello = theirs.poll_transmit().expect("an initiator speaks first");
    assert!(ours.handle_bytes(&hello).is_err(), "another key was taken");
    assert_eq!(ours.poll_transmit(), None, "a stranger was answered");
    assert_eq!(ours.poll_event(), None);
    0
}

fn shake_hands(ours: &mut Session, theirs: &mut Session) -> usize {
    let mut events = 0;
    loop {
        let sent = ours.poll_transmit();
        let received = theirs.poll_transmit();
        if sent.is_none() && received.is_none() {
            return events;
        }
        if let Some(bytes) = received {
            let failed = ours.handle_bytes(&bytes).is_err();
            events += std::iter::from_fn(|| ours.poll_event()).count();
            if failed {
                assert_eq!(ours.poll_transmit(), None, "replied to unverified bytes");
                return events;
            }
        }
        if let Some(bytes) = sent
            && theirs.handle_bytes(&bytes).is_err()
        {
            return events;
        }
    }
}

fn psk() -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("knot 2026-11-22 session psk v2");
    hasher.update(b"0123456789abcdefghijklmnopqrstuv");
    hasher.update(CLUSTER.as_bytes());
    *hasher.finalize().as_bytes()
}

/// A Noise peer with an arbitrary payload.
struct Hostile {
    state: Option<HandshakeState>,
    payload: Vec<u8>,
    begun: bool,
}

impl std::fmt::Debug for Hostile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hostile")
    }
}

impl Hostile {
    const MESSAGE_BYTES_MAX: usize = 65_535;
    const PAYLOAD_BYTES_MAX: usize = Self::MESSAGE_BYTES_MAX - 256;

    fn new(role: Role, payload: &[u8], psk: [u8; 32]) -> Self {
        let prologue = [&head()[..], CLUSTER.as_bytes()].concat();
        let build = || {
            let builder = Builder::new(PATTERN.parse()?)
                .local_private_key(&[5; 32])?
                .fixed_ephemeral_key_for_testing_only(&[6; 32])
                .psk(0, &psk)?
                .prologue(&prologue)?;
            match role {
                Role::Initiator => builder.build_initiator(),
                Role::Responder => builder.build_responder(),
            }
        };
        let state = Some(build().expect("snow knows the pattern"));
        Self { state, payload: payload[..payload.len().min(Self::PAYLOAD_BYTES_MAX)].to_vec(), begun: false }
    }

    fn write(state: &mut HandshakeState, payload: &[u8]) -> Vec<u8> {
        let mut message = vec![0; Self::MESSAGE_BYTES_MAX];
        let written = state.write_message(payload, &mut message).expect("there is room");
        message.truncate(written);
        message
    }

    fn write_with_length(&mut self, state: &mut HandshakeState, transmit: &mut BytesMut) {
        let message = Self::write(state, &self.payload);
        transmit.extend_from_slice(&u16::try_from(message.len()).expect("Noise has none longer").to_le_bytes());
        transmit.extend_from_slice(&message);
    }
}

/// Version and key id, as they go ahead of the first message.
fn head() -> [u8; 5] {
    let [a, b, c, d] = key().id().0;
    [SESSION_VERSION, a, b, c, d]
}

impl Handshake for Hostile {
    fn advance(&mut self, received: &mut BytesMut, transmit: &mut BytesMut) -> Result<Option<Agreed>, SessionError> {
        let Some(mut state) = self.state.take() else { return Ok(None) };
        if state.is_initiator() && !std::mem::replace(&mut self.begun, true) {
            transmit.extend_from_slice(&head());
            transmit.extend_from_slice(&Self::write(&mut state, &[]));
            self.state = Some(state);
            return Ok(None);
        }
        if received.is_empty() {
            self.state = Some(state);
            return Ok(None);
        }

        // The honest side sends whole messages.
        let first = !state.is_initiator() && !std::mem::replace(&mut self.begun, true);
        let message = if first { &received[head().len()..] } else { &received[2..] };
        let read = state.read_message(message, &mut [0; 1_024]);
        received.clear();
        if read.is_err() {
            return Err(PeerMisbehaved::HandshakeForged.into());
        }

        if !state.is_handshake_finished() {
            self.write_with_length(&mut state, transmit);
        }
        if !state.is_handshake_finished() {
            self.state = Some(state);
            return Ok(None);
        }

        let (from_initiator, from_responder) = state.dangerously_get_raw_split();
        let (sending_key, receiving_key) =
            if state.is_initiator() { (from_initiator, from_responder) } else { (from_responder, from_initiator) };
        Ok(Some(Agreed { peer: identity(&NodeKey::from_bytes([5; 32])), key: key().id(), sending_key, receiving_key }))
    }
}

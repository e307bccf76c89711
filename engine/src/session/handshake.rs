//! The handshake: `Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s` (Noise revision 34).
//!
//! ```text
//! 1 initiator:  version u8 | key id 4 | ephemeral 32 | tag 16
//! 2 responder:  length u16 | ephemeral 32 | static key, sealed 48 | introduction, sealed
//! 3 initiator:  length u16 | static key, sealed 48 | introduction, sealed
//! ```
//!
//! The pre-shared key derives from the cluster's key and name. The prologue binds version, key id and name. Static keys
//! are node keys, so they prove node ids. Ephemeral keys give forward secrecy. The cleartext key id only hints at which
//! key to try. A first message that fails verification gets no reply.
//!
//! With [`Answered`], each responder answers a first message at most once. An attacker replaying it elsewhere can
//! neither read the reply nor finish the handshake.

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, BufMut, BytesMut};
use serde::{Deserialize, Serialize};
use snow::{Builder, HandshakeState};

use super::noise::Primitives;
use super::{Agreed, Config, Handshake, PeerMisbehaved, Role, SESSION_VERSION, SessionError};
use crate::seal::{ClusterKey, KeyId};
use crate::{Boot, ClusterId, PeerIdentity};

const PATTERN: &str = "Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s";
const PSK_CONTEXT: &str = "knot 2026-11-22 session psk v2";
const KEY_ID_BYTES: usize = 4;
const HEAD_BYTES: usize = 1 + KEY_ID_BYTES;
/// An ephemeral key and a tag.
const HELLO_BYTES: usize = 32 + 16;
const LENGTH_BYTES: usize = 2;
/// Actual messages are about 150 bytes.
const MESSAGE_BYTES_MAX: usize = 512;

/// A replay cache for first handshake messages.
pub trait Answered: fmt::Debug + Send + Sync {
    /// Records an authenticated message's ephemeral key and returns whether it was new.
    fn is_new(&self, ephemeral: &[u8; 32]) -> bool;
}

/// The default [`Handshake`].
pub struct NoiseHandshake {
    config: Config,
    random: [u8; 32],
    step: HandshakeStep,
    answered: Option<Arc<dyn Answered>>,
}

enum HandshakeStep {
    /// The initiator has yet to send the first message, the hello.
    Start,
    /// The responder awaits the hello.
    Hello,
    /// Awaits the second or third message.
    Message(Box<HandshakeState>, KeyId),
    Over,
}

/// A [`PeerIdentity`] without its public key, which Noise itself transmits and proves.
#[derive(Debug, Serialize, Deserialize)]
struct Introduction {
    boot: Boot,
    cluster: ClusterId,
    empty: bool,
    wire: u16,
}

impl NoiseHandshake {
    /// Derives the ephemeral secret from `random`.
    ///
    /// # Panics
    /// If `config.identity` does not match `config.node_key`.
    #[must_use]
    pub fn new(role: Role, config: Config, random: [u8; 32]) -> Self {
        assert_eq!(config.identity.public, config.node_key.public(), "a node introduces itself by its own key");
        let step = match role {
            Role::Initiator => HandshakeStep::Start,
            Role::Responder => HandshakeStep::Hello,
        };
        Self { config, random, step, answered: None }
    }

    /// Enables replay protection for a responder.
    #[must_use]
    pub fn answering_once(self, answered: Arc<dyn Answered>) -> Self {
        Self { answered: Some(answered), ..self }
    }

    fn noise_state(&self, role: Role, key: &ClusterKey) -> Result<HandshakeState, snow::Error> {
        let psk = key.derive(PSK_CONTEXT, &[self.config.cluster.as_bytes()]);
        let prologue = [&head(key.id())[..], self.config.cluster.as_bytes()].concat();
        let secret = self.config.node_key.secret();

        let builder = Builder::with_resolver(PATTERN.parse()?, Box::new(Primitives(self.random)))
            .local_private_key(&secret)?
            .psk(0, &psk)?
            .prologue(&prologue)?;
        match role {
            Role::Initiator => builder.build_initiator(),
            Role::Responder => builder.build_responder(),
        }
    }

    fn send_hello(&mut self, transmit: &mut BytesMut) -> Result<(), SessionError> {
        let mut state = self.noise_state(Role::Initiator, self.config.keys.first()).map_err(forged)?;
        let key = self.config.keys.first().id();
        let mut message = [0; HELLO_BYTES];
        let written = state.write_message(&[], &mut message).map_err(forged)?;

        transmit.put_slice(&head(key));
        transmit.put_slice(message.get(..written).unwrap_or_default());
        self.step = HandshakeStep::Message(Box::new(state), key);
        Ok(())
    }

    /// Verifies and answers the hello once it is complete. Rejects an invalid prefix without waiting for the rest.
    fn receive_hello(&mut self, received: &mut BytesMut, transmit: &mut BytesMut) -> Result<(), SessionError> {
        let Some((&[version], rest)) = received.split_first_chunk::<1>() else {
            return Ok(());
        };
        if version != SESSION_VERSION {
            return Err(SessionError::Version { theirs: version });
        }

        let Some((key_id, rest)) = rest.split_first_chunk::<KEY_ID_BYTES>() else {
            return Ok(());
        };
        let theirs = KeyId(*key_id);
        let ours = self.config.keys.first().id();
        let key = self.config.keys.by_id(theirs).ok_or(SessionError::WrongKey { theirs, ours })?;

        let Some((hello, rest)) = rest.split_first_chunk::<HELLO_BYTES>() else {
            return Ok(());
        };
        if !rest.is_empty() {
            return Err(PeerMisbehaved::TooEarly { bytes: rest.len() }.into());
        }

        let mut state = self.noise_state(Role::Responder, key).map_err(forged)?;
        state.read_message(hello, &mut []).map_err(|error| {
            if error == snow::Error::Decrypt { SessionError::OtherCluster } else { forged(error).into() }
        })?;
        if let Some(answered) = &self.answered
            && let Some(ephemeral) = hello.first_chunk()
            && !answered.is_new(ephemeral)
        {
            return Err(PeerMisbehaved::HandshakeRepeated.into());
        }

        received.clear();
        self.send_introduction(&mut state, transmit)?;
        self.step = HandshakeStep::Message(Box::new(state), theirs);
        Ok(())
    }

    /// Sends the second or third message, with this node's introduction.
    fn send_introduction(&self, state: &mut HandshakeState, transmit: &mut BytesMut) -> Result<(), PeerMisbehaved> {
        let PeerIdentity { public: _, boot, cluster, empty, wire } = self.config.identity;
        let introduction = Introduction { boot, cluster, empty, wire };
        let payload = postcard::to_vec(&introduction).map_err(|_| PeerMisbehaved::IdentityGarbage)?;

        let mut message = [0; MESSAGE_BYTES_MAX];
        let written = state.write_message(&payload, &mut message).map_err(forged)?;
        transmit.put_u16_le(u16::try_from(written).unwrap_or(u16::MAX));
        transmit.put_slice(message.get(..written).unwrap_or_default());
        Ok(())
    }

    /// Reads the second or third message, and returns the identity that it proves. `None` while it is incomplete.
    fn receive_introduction(
        &self,
        state: &mut HandshakeState,
        received: &mut BytesMut,
    ) -> Result<Option<PeerIdentity>, PeerMisbehaved> {
        let Some((length, rest)) = received.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let bytes = usize::from(u16::from_le_bytes(*length));
        if bytes > MESSAGE_BYTES_MAX {
            return Err(PeerMisbehaved::IdentityTooLong { bytes });
        }
        let Some((message, _)) = rest.split_at_checked(bytes) else {
            return Ok(None);
        };

        let mut payload = [0; MESSAGE_BYTES_MAX];
        let read = state.read_message(message, &mut payload).map_err(forged)?;
        let public = state.get_remote_static().and_then(|key| key.first_chunk().copied());
        let public = public.ok_or(PeerMisbehaved::HandshakeForged)?;
        let peer = match postcard::take_from_bytes(payload.get(..read).unwrap_or_default()) {
            Ok((Introduction { boot, cluster, empty, wire }, [])) => {
                PeerIdentity { public, boot, cluster, empty, wire }
            }
            Ok(_) | Err(_) => return Err(PeerMisbehaved::IdentityGarbage),
        };

        received.advance(LENGTH_BYTES + bytes);
        Ok(Some(peer))
    }

    /// Reads the peer's last message, answers it if this side is the initiator, and derives the traffic keys.
    fn finish(
        &mut self,
        mut state: Box<HandshakeState>,
        key: KeyId,
        received: &mut BytesMut,
        transmit: &mut BytesMut,
    ) -> Result<Option<Agreed>, SessionError> {
        let Some(peer) = self.receive_introduction(&mut state, received)? else {
            self.step = HandshakeStep::Message(state, key);
            return Ok(None);
        };
        if !state.is_handshake_finished() {
            self.send_introduction(&mut state, transmit)?;
        }

        let (from_initiator, from_responder) = state.dangerously_get_raw_split();
        let (sending_key, receiving_key) =
            if state.is_initiator() { (from_initiator, from_responder) } else { (from_responder, from_initiator) };
        Ok(Some(Agreed { peer, key, sending_key, receiving_key }))
    }
}

impl Handshake for NoiseHandshake {
    fn advance(&mut self, received: &mut BytesMut, transmit: &mut BytesMut) -> Result<Option<Agreed>, SessionError> {
        match std::mem::replace(&mut self.step, HandshakeStep::Over) {
            HandshakeStep::Start => self.send_hello(transmit).map(|()| None),
            HandshakeStep::Hello => {
                self.step = HandshakeStep::Hello;
                self.receive_hello(received, transmit).map(|()| None)
            }
            HandshakeStep::Message(state, key) => self.finish(state, key, received, transmit),
            HandshakeStep::Over => Ok(None),
        }
    }
}

impl fmt::Debug for NoiseHandshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = match self.step {
            HandshakeStep::Start => "start",
            HandshakeStep::Hello => "waits for a hello",
            HandshakeStep::Message(..) => "waits for an answer",
            HandshakeStep::Over => "over",
        };
        f.debug_struct("NoiseHandshake").field("step", &step).finish_non_exhaustive()
    }
}

fn head(key_id: KeyId) -> [u8; HEAD_BYTES] {
    let [a, b, c, d] = key_id.0;
    [SESSION_VERSION, a, b, c, d]
}

fn forged(error: snow::Error) -> PeerMisbehaved {
    if error == snow::Error::Dh { PeerMisbehaved::DegenerateKey } else { PeerMisbehaved::HandshakeForged }
}

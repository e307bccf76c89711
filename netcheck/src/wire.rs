//! The probe protocol.
//!
//! ```text
//! sealed    nonce 12 | ChaCha20-Poly1305(postcard | padding) | tag 16
//! datagram  "N" | sealed
//! stream    "N\r\n\r\n" | frames, alternating between prober and responder
//! frame     length u32 | sealed
//! ```
//!
//! A frame's associated data is the previous tag, so no frame after the first can be replayed.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::identity::Identity;
use crate::network::Pipe;
use crate::observation::{Greeting, excerpt};

/// The first byte of every probe datagram and stream. It lets probes share a port with cluster traffic.
pub const MARK: u8 = b'N';
/// The UDP payload of a 1,280-byte IPv4 packet. Longer datagrams are ignored.
pub const DATAGRAM_BYTES_MAX: usize = 1_252;
/// Limits a [`Channel::request`] and its reply.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The start of every stream. Its line breaks provoke an answer from text protocols.
const PREFACE: [u8; 5] = [MARK, b'\r', b'\n', b'\r', b'\n'];
const GREETING_BYTES_MAX: usize = 2_048;
const FRAME_BYTES_MAX: usize = REQUEST_BYTES_MAX + 64;
const TAG_BYTES: usize = 16;

/// Encrypts and authenticates probes. A responder stays silent to a prober with another key.
#[derive(Clone, Debug)]
pub struct Key(Arc<LessSafeKey>);

/// A UDP message. `run` identifies the probe, and `number` the ping within it. `got_pong` tells the responder that an
/// earlier pong has arrived.
#[derive(Serialize, Deserialize)]
pub(crate) enum Datagram {
    Ping { run: [u8; 8], number: u8, got_pong: bool },
    Pong { run: [u8; 8], number: u8 },
}

/// The prober's first message on a stream.
#[derive(Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) run: [u8; 8],
    pub(crate) identity: Identity,
}

/// The reply to a [`Hello`]. An earlier release knows the first two variants, as an `Option`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Busy,
    Admitted(Box<Admission>),
    /// The hello was authentic, but came after a PROXY protocol header. Cluster traffic fails on such a path.
    AfterProxyHeader,
}

/// What the responder tells a prober that it has admitted.
#[derive(Serialize, Deserialize)]
pub(crate) struct Admission {
    pub(crate) identity: Identity,
    pub(crate) evicted: bool,
    pub(crate) seen_as: IpAddr,
    pub(crate) unix_ms: i64,
}

/// What a prober can ask after the greeting.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks for an empty reply that is padded to this size.
    Echo { reply_bytes: u16 },
    /// Asks how many pings of a run have arrived.
    Heard { run: [u8; 8] },
    /// Carries a request for the responder's [`Service`](crate::Service).
    Service(Bytes),
}

/// An authenticated stream. Discard it after an error.
pub struct Channel {
    stream: BufReader<Box<dyn Pipe>>,
    key: Key,
    /// The tag of the last frame in either direction, which is the associated data of the next.
    last_tag: Vec<u8>,
    carried_bytes: u64,
}

/// An incoming stream whose hello was authentic.
pub(crate) struct Accepted {
    pub(crate) channel: Channel,
    pub(crate) hello: Hello,
    /// Whether the stream began with a PROXY protocol header.
    pub(crate) has_proxy_header: bool,
}

impl Key {
    /// Hashes `secret` without stretching it, so the secret must be hard to guess.
    #[must_use]
    pub fn derive(secret: &[u8]) -> Self {
        let bytes = blake3::derive_key("knot 2026-12-25 netcheck key v1", secret);
        Self(Arc::new(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &bytes).expect("the key has 32 bytes"))))
    }

    /// Encrypts `message` into at least `padded_bytes`. `context` is the associated data.
    fn seal(&self, context: &[u8], message: &impl Serialize, padded_bytes: usize) -> Vec<u8> {
        let mut body = postcard::to_vec(message).expect("messages are plain data");
        body.append(&mut vec![0; padded_bytes.saturating_sub(NONCE_LEN + body.len() + TAG_BYTES)]);

        let nonce = random();
        let sealed =
            self.0.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(context), &mut body);
        sealed.expect("messages are below the cipher's limit");
        [&nonce[..], &body].concat()
    }

    /// Reverses [`Self::seal`]. Returns `None` unless the bytes are authentic and hold a `T`.
    fn open<T: DeserializeOwned>(&self, context: &[u8], sealed: &[u8]) -> Option<T> {
        let (nonce, body) = sealed.split_first_chunk()?;
        let mut body = body.to_vec();
        let plain = self.0.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(context), &mut body).ok()?;
        postcard::from_bytes(plain).ok()
    }
}

impl Datagram {
    pub(crate) fn seal(&self, key: &Key, padded_bytes: usize) -> Vec<u8> {
        [&[MARK][..], &key.seal(&[MARK], self, padded_bytes.saturating_sub(1))].concat()
    }

    pub(crate) fn open(key: &Key, bytes: &[u8]) -> Option<Self> {
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return None;
        }
        key.open(&[MARK], bytes.strip_prefix(&[MARK])?)
    }
}

impl Channel {
    /// Sends `request` to the responder's [`Service::answer`](crate::Service::answer), and returns the reply.
    ///
    /// # Errors
    /// If the stream breaks, a message is too large, or the exchange takes longer than `within`.
    pub async fn request(&mut self, request: Vec<u8>, within: Duration) -> io::Result<Vec<u8>> {
        self.call::<Bytes>(&Request::Service(request.into()), 0, within).await.map(Vec::from)
    }

    /// Sends `hello` on a new stream, and reads the answer.
    pub(crate) async fn greet(stream: Box<dyn Pipe>, key: Key, hello: &Hello) -> Result<(Self, Answer), Greeting> {
        let mut channel = Self { stream: BufReader::new(stream), key, last_tag: PREFACE.to_vec(), carried_bytes: 0 };
        channel.write(&PREFACE, hello, 0).await.map_err(|_| Greeting::Closed)?;

        // The first bytes are the evidence if another protocol answers.
        let first = match channel.stream.fill_buf().await {
            Ok([]) | Err(_) => return Err(Greeting::Closed),
            Ok(bytes) => excerpt(bytes),
        };
        let answer = channel.read(GREETING_BYTES_MAX).await.map_err(|_| Greeting::Foreign(first))?;
        Ok((channel, answer))
    }

    /// Reads the hello of an incoming stream. Returns `None`, and sends nothing, unless one of `keys` opens it.
    pub(crate) async fn accept(stream: Box<dyn Pipe>, keys: Vec<Key>) -> Option<Accepted> {
        let mut stream = BufReader::new(stream);
        let has_proxy_header = crate::proxy_header::skip(&mut stream).await.ok()?;

        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await.ok()?;
        if preface != PREFACE {
            return None;
        }

        let sealed = read_frame(&mut stream, GREETING_BYTES_MAX).await.ok()?;
        let (hello, key) = keys.into_iter().find_map(|key| Some((key.open(&PREFACE, &sealed)?, key)))?;
        let channel = Self { stream, key, last_tag: tag(&sealed), carried_bytes: 0 };
        Some(Accepted { channel, hello, has_proxy_header })
    }

    /// Sends `request`, padded to `padded_bytes`, and waits for the reply.
    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        padded_bytes: usize,
        within: Duration,
    ) -> io::Result<T> {
        let exchange = async {
            self.send(request, padded_bytes).await?;
            self.receive().await
        };
        timeout(within, exchange).await?
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize, padded_bytes: usize) -> io::Result<()> {
        self.write(&[], message, padded_bytes).await
    }

    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.read(FRAME_BYTES_MAX).await
    }

    /// The bytes that the channel has carried, in both directions together.
    pub(crate) fn carried_bytes(&self) -> u64 {
        self.carried_bytes
    }

    /// Waits until the stream ends or has something to read. A responder never sends unasked.
    pub(crate) async fn ended(&mut self) {
        let _ = self.stream.fill_buf().await;
    }

    async fn write(&mut self, prefix: &[u8], message: &impl Serialize, padded_bytes: usize) -> io::Result<()> {
        let sealed = self.key.seal(&self.last_tag, message, padded_bytes);
        let length = match u32::try_from(sealed.len()) {
            Ok(length) if sealed.len() <= FRAME_BYTES_MAX => length,
            _ => return Err(io::Error::other("the message is too large")),
        };

        self.last_tag = tag(&sealed);
        self.carried_bytes += sealed.len() as u64;
        self.stream.write_all(&[prefix, &length.to_le_bytes(), &sealed].concat()).await?;
        self.stream.flush().await
    }

    async fn read<T: DeserializeOwned>(&mut self, bytes_max: usize) -> io::Result<T> {
        let sealed = read_frame(&mut self.stream, bytes_max).await?;
        let message = self.key.open(&self.last_tag, &sealed).ok_or(io::ErrorKind::InvalidData)?;
        self.last_tag = tag(&sealed);
        self.carried_bytes += sealed.len() as u64;
        Ok(message)
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").finish_non_exhaustive()
    }
}

async fn read_frame(stream: &mut impl Pipe, bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32_le().await? as usize;
    if length > bytes_max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut sealed = vec![0; length];
    stream.read_exact(&mut sealed).await?;
    Ok(sealed)
}

/// Returns the authentication tag of a frame that has been sealed or successfully opened.
fn tag(sealed: &[u8]) -> Vec<u8> {
    sealed[sealed.len() - TAG_BYTES..].to_vec()
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the system provides random bytes");
    bytes
}

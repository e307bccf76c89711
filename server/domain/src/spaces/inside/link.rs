//! The frames between the entry server and the hosting server.
//!
//! A frame is a big-endian length of four bytes, a tag, and the payload. The length counts the tag.
//!
//! | Tag | To the hosting server | To the entry server |
//! |---|---|---|
//! | 0 | JSON: first a [`Request`], then `Control` messages | JSON: an `Event` |
//! | 1 | input | standard output |
//! | 2 | | standard error |
//! | 3 to 6 | the messages of [bridges](super::bridge) | the same |
//!
//! A frame of output, from its tag on, is the client's binary message.
//!
//! The *entry server* is the one that the user talks to, and the *hosting server* has the container.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use knot_api::inside::{MESSAGE_BYTES_MAX, Open, Terminal};
use knot_node::net::BoxedStream;
use knot_node::tunnels::Tunnel;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::oneshot;

use super::rights::Identity;

pub(super) const JSON: u8 = 0;
pub(super) const INPUT: u8 = 1;
const LENGTH_BYTES: usize = 4;
/// Leaves room for the rest of a [`Request`] around the largest `Open`.
pub(super) const FRAME_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
const LOCAL_BUFFER_BYTES: usize = 256 << 10;

/// The first frame.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) space_id: String,
    pub(super) identity: Identity,
    pub(super) open: Open,
    /// The entry server's id. Release 0.1.2 does not send it.
    #[serde(default)]
    pub(super) entry_id: String,
    /// Names the stream's bridge. It is empty within one server, and from release 0.1.2.
    #[serde(default)]
    pub(super) bridge_id: String,
}

impl Request {
    pub(super) fn is_command(&self) -> bool {
        matches!(self.open, Open::Exec { .. } | Open::Shell { .. } | Open::Session { .. })
    }

    pub(super) fn is_port(&self) -> bool {
        matches!(self.open, Open::Forward { .. } | Open::Web { .. })
    }

    pub(super) fn terminal(&self) -> Option<&Terminal> {
        if let Open::Exec { terminal, .. } | Open::Shell { terminal } = &self.open {
            return terminal.as_ref();
        }
        if let Open::Session { terminal, .. } = &self.open { Some(terminal) } else { None }
    }
}

/// One end of the way between the two servers.
pub(super) struct Link {
    pub(super) reader: FrameReader,
    pub(super) writer: FrameWriter,
    /// Resolves when the other end has gone, even while frames are unread.
    pub(super) closed: BoxFuture<'static, ()>,
    /// The other end is on this server.
    pub(super) is_local: bool,
}

impl Link {
    pub(super) fn from_tunnel(tunnel: Tunnel) -> Self {
        let closed = Box::pin(tunnel.closed());
        let (reader, writer) = halves(Box::new(tunnel), None);
        Self { reader, writer, closed, is_local: false }
    }

    /// Both ends of a link within one server.
    pub(super) fn pair() -> (Self, Self) {
        let (near, far) = tokio::io::duplex(LOCAL_BUFFER_BYTES);
        let (near_alive, near_gone) = oneshot::channel();
        let (far_alive, far_gone) = oneshot::channel();
        (Self::local_end(near, near_alive, far_gone), Self::local_end(far, far_alive, near_gone))
    }

    fn local_end(stream: DuplexStream, alive: oneshot::Sender<()>, other_gone: oneshot::Receiver<()>) -> Self {
        let (reader, writer) = halves(Box::new(stream), Some(alive));
        Self { reader, writer, closed: Box::pin(async { drop(other_gone.await) }), is_local: true }
    }
}

fn halves(stream: BoxedStream, alive: Option<oneshot::Sender<()>>) -> (FrameReader, FrameWriter) {
    let (reader, writer) = tokio::io::split(stream);
    let reader = FrameReader { stream: reader, arrived: BytesMut::new(), _alive: alive };
    (reader, FrameWriter { stream: writer, unsent: BytesMut::new(), is_end_unsent: false })
}

pub(super) struct FrameReader {
    stream: ReadHalf<BoxedStream>,
    arrived: BytesMut,
    /// Dropping it tells the other end of a local link.
    _alive: Option<oneshot::Sender<()>>,
}

impl FrameReader {
    /// The next frame with its tag. The end of the stream is an error. Cancelling the call loses nothing.
    pub(super) async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            // Reading no further than the next length leaves nothing to move when the buffer is used again.
            let mut wanted = LENGTH_BYTES;
            if let Some(mut length) = self.arrived.get(..LENGTH_BYTES) {
                let length = length.get_u32() as usize;
                if !(1..=FRAME_BYTES_MAX).contains(&length) {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame has an invalid length"));
                }
                if self.arrived.len() >= LENGTH_BYTES + length {
                    self.arrived.advance(LENGTH_BYTES);
                    return Ok(self.arrived.split_to(length).freeze());
                }
                wanted += length + LENGTH_BYTES;
            }

            self.read_up_to(wanted).await?;
        }
    }

    /// The tag of the next frame, which stays unread.
    pub(super) async fn peek_tag(&mut self) -> io::Result<u8> {
        while self.arrived.len() <= LENGTH_BYTES {
            self.read_up_to(LENGTH_BYTES + 1).await?;
        }
        Ok(self.arrived[LENGTH_BYTES])
    }

    /// Reads once, and leaves at most `wanted_bytes` in the buffer.
    async fn read_up_to(&mut self, wanted_bytes: usize) -> io::Result<()> {
        let missing = wanted_bytes - self.arrived.len();
        self.arrived.reserve(missing);
        if self.stream.read_buf(&mut (&mut self.arrived).limit(missing)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

pub(super) struct FrameWriter {
    stream: WriteHalf<BoxedStream>,
    /// A cancelled call leaves the rest of its frame here, so that a last event can still follow it.
    unsent: BytesMut,
    /// The end of the stream follows `unsent`.
    is_end_unsent: bool,
}

impl FrameWriter {
    pub(super) async fn send(&mut self, tag: u8, payload: &[u8]) -> io::Result<()> {
        self.queue(tag, payload);
        self.flush().await
    }

    pub(super) async fn send_json(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        self.send(JSON, &serde_json::to_vec(message)?).await
    }

    pub(super) async fn finish(&mut self) -> io::Result<()> {
        self.queue_end();
        self.flush().await
    }

    /// Adds a frame for the next flush. The reader refuses one that is longer than [`FRAME_BYTES_MAX`].
    pub(super) fn queue(&mut self, tag: u8, payload: &[u8]) {
        self.unsent.put_u32(u32::try_from(payload.len() + 1).unwrap_or(u32::MAX));
        self.unsent.put_u8(tag);
        self.unsent.put_slice(payload);
    }

    pub(super) fn queue_end(&mut self) {
        self.is_end_unsent = true;
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || self.is_end_unsent
    }

    /// Writes what is queued. Cancelling the call loses nothing.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all_buf(&mut self.unsent).await?;
        self.stream.flush().await?;
        if self.is_end_unsent {
            self.stream.shutdown().await?;
            self.is_end_unsent = false;
        }
        Ok(())
    }

    /// As [`FrameWriter::flush`], but drops what the other end no longer takes.
    pub(super) async fn flush_or_discard(&mut self) {
        if self.flush().await.is_err() {
            self.unsent.clear();
            self.is_end_unsent = false;
        }
    }
}

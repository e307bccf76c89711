//! A WebSocket as a byte stream. It sends no pings, which would hide idle timeouts.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::network::Pipe;

const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Writes bytes as binary messages, and reads the payloads of messages as bytes.
pub(crate) struct BinaryStream {
    socket: WebSocketStream<Box<dyn Pipe>>,
    /// The rest of the last message.
    unread: Bytes,
}

impl BinaryStream {
    pub(crate) fn new(socket: WebSocketStream<Box<dyn Pipe>>) -> Self {
        Self { socket, unread: Bytes::new() }
    }

    pub(crate) fn config() -> WebSocketConfig {
        WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX))
    }
}

impl AsyncRead for BinaryStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.socket.poll_next_unpin(context)) {
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                // A read of no bytes tells the caller that the stream has ended.
                Some(Ok(Message::Close(_)) | Err(_)) | None => break,
                Some(Ok(message)) => self.unread = message.into_data(),
            }
        }

        let count = self.unread.len().min(into.remaining());
        into.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BinaryStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(context)).map_err(io::Error::other)?;
        let count = bytes.len().min(MESSAGE_BYTES_MAX);
        self.socket.start_send_unpin(Message::binary(bytes[..count].to_vec())).map_err(io::Error::other)?;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_flush_unpin(context).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_close_unpin(context).map_err(io::Error::other)
    }
}

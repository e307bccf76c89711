//! Lets a service end its output and go on reading, as `nc -l </dev/null >file` does.
//!
//! The output of such a connection has a [`Chunk::OutputEnded`], and lasts until the input has ended or failed too.
//!
//! A connection is *cut* if it ends abnormally, as when the user disconnects or loses access.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{self, StreamExt};
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::oneshot;

use crate::inside::attach::{self, Framing};
use crate::inside::{Channel, Chunk};

/// Turns a socket into a channel. The socket must be set to be reset when it is dropped.
pub(super) fn from_socket(socket: TcpStream) -> Channel {
    let (reader, writer) = socket.into_split();
    let (input_guard, input_ended) = oneshot::channel();

    let data = attach::decode(attach::strict_pieces(reader), Framing::Raw);
    let until_input_ends = stream::once(input_ended).filter_map(|_| async { None });
    let output = data.chain(stream::iter([Ok(Chunk::OutputEnded)])).chain(until_input_ends).boxed();
    Channel { input: Box::pin(SocketInput(Some((writer, input_guard)))), output, process: None }
}

/// The input of a socket's channel; `None` once it has ended or failed. Dropping the sender ends the output.
struct SocketInput(Option<(OwnedWriteHalf, oneshot::Sender<()>)>);

impl AsyncWrite for SocketInput {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let Some((writer, _)) = &mut self.0 else { return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())) };
        let written = Pin::new(writer).poll_write(context, data);
        if matches!(written, Poll::Ready(Err(_))) {
            self.0 = None;
        }
        written
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Dropping the half ends its direction. A reset would now discard input that the service has yet to read.
    #[expect(deprecated, reason = "only a linger time makes closing block, and this removes it")]
    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some((writer, _input_guard)) = self.0.take() else { return Poll::Ready(Ok(())) };
        let result = writer.as_ref().set_linger(None);

        // This sends the FIN, before the guard lets the output end.
        drop(writer);
        Poll::Ready(result)
    }
}

impl Drop for SocketInput {
    /// A cut must not reach the service as the end of its input.
    fn drop(&mut self) {
        if let Some((writer, _)) = self.0.take() {
            writer.forget();
        }
    }
}

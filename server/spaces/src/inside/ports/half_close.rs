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
use crate::inside::{Channel, Chunk, Output};

/// Turns a socket into a channel. The socket must be set to be reset when it is dropped.
pub(super) fn from_socket(socket: TcpStream) -> Channel {
    let (reader, writer) = socket.into_split();
    let (input_guard, input_ended) = oneshot::channel();

    let data = attach::decode(attach::strict_pieces(reader), Framing::Raw);
    let until_input_ends = stream::once(input_ended).filter_map(|_| async { None });
    let output = data.chain(stream::iter([Ok(Chunk::OutputEnded)])).chain(until_input_ends).boxed();
    Channel { input: Box::pin(SocketInput(Some((writer, input_guard)))), output, process: None }
}

/// Adds [`Chunk::OutputEnded`] to the output of `relay.sh`. The runtime does not report that a process has closed its
/// output, so the script writes `ended BYTES` to standard error. That line can overtake the data.
pub(super) fn from_relay(output: Output) -> Output {
    let mut passed_bytes = 0_u64;
    let mut total_bytes: Option<u64> = None;
    let chunks = output.flat_map(move |mut chunk| {
        if let Ok(Chunk::Stdout(data)) = &chunk {
            passed_bytes += data.len() as u64;
        } else if let Ok(Chunk::Stderr(text)) = &mut chunk
            && let Some(bytes) = announced_bytes(text)
        {
            total_bytes = Some(bytes);
            text.clear();
        }

        let mut ended = None;
        if total_bytes == Some(passed_bytes) {
            total_bytes = None;
            ended = Some(Ok(Chunk::OutputEnded));
        }
        stream::iter(std::iter::once(chunk).chain(ended))
    });
    chunks.boxed()
}

fn announced_bytes(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.lines().find_map(|line| line.strip_prefix("ended ")?.parse().ok())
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

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, TryStreamExt};

    use super::*;

    #[test]
    fn the_end_of_the_output_waits_for_the_data_that_it_has_overtaken() {
        let data = Chunk::Stdout("hi".into());
        let overtaken = stream::iter([Chunk::Stderr("ended 2\n".into()), data.clone()]).map(Ok).boxed();

        let chunks: Vec<Chunk> = from_relay(overtaken).try_collect().now_or_never().unwrap().unwrap();
        assert_eq!(chunks[1..], [data, Chunk::OutputEnded]);
    }
}

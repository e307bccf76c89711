//! The streams of the container API: the start of a command, logs and archives. Also the description of a path.
//!
//! Without a terminal, the output comes in frames: the number of the stream, three zeros, a length of four bytes, and
//! the data. With a terminal it has no frames. The caller says which it is: a terminal can print any byte, so the data
//! does not tell.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use data_encoding::BASE64URL;
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{CHUNK_BYTES_MAX, Chunk, Input, InsideError, Output, Window, call, refusal, within};
use crate::runtime::{CALL_TIMEOUT, Call, Runtime, encoded, shortened};

const HEADER_BYTES: usize = 8;
const STDERR: u8 = 2;
/// Docker ends a stream with such a frame if it cannot go on.
const RUNTIME_ERROR: u8 = 3;
const STAT_HEADER: &str = "x-docker-container-path-stat";
/// Bits of Go's `FileMode`.
const MODE_FOLDER: u32 = 1 << 31;
const MODE_LINK: u32 = 1 << 27;

/// How a stream of the runtime is encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Framing {
    /// Frames separate standard output from standard error.
    #[default]
    Multiplexed,
    /// All bytes are standard output.
    Raw,
}

impl Framing {
    /// The encoding of a process's output.
    pub(super) fn from_tty(has_tty: bool) -> Self {
        if has_tty { Self::Raw } else { Self::Multiplexed }
    }
}

/// What a path in a container is.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Stat {
    /// Go's `FileMode`.
    mode: u32,
    /// Whether the path is a folder or a link to one. Only Podman sends it.
    pub(super) is_dir: Option<bool>,
    /// Where a link leads, with all further links resolved.
    #[serde(default)]
    pub(super) link_target: String,
}

impl Stat {
    pub(super) fn is_link(&self) -> bool {
        self.mode & MODE_LINK != 0
    }

    /// Whether the path itself is a folder, and not a link to one.
    pub(super) fn is_folder(&self) -> bool {
        self.mode & MODE_FOLDER != 0
    }
}

/// Starts a command that has been created.
pub(super) async fn start(
    runtime: &Runtime,
    exec_id: &str,
    window: Option<&Window>,
) -> Result<(Input, Output), InsideError> {
    const WHAT: &str = "start the command";
    let body = match window {
        // Docker reads `ConsoleSize`, and Podman `h` and `w`.
        Some(Window { columns, rows, .. }) => {
            json!({"Tty": true, "ConsoleSize": [rows, columns], "h": rows, "w": columns})
        }
        None => json!({"Tty": false}),
    };
    let request = Call::post(format!("/exec/{exec_id}/start")).with_body(body).with_upgrade("tcp");

    let response = send(runtime, WHAT, request).await?;
    let upgraded = hyper::upgrade::on(response).await.map_err(|error| InsideError::cannot(WHAT, error))?;
    let (reader, writer) = tokio::io::split(TokioIo::new(upgraded));
    Ok((Box::pin(writer), decode(pieces(reader), Framing::from_tty(window.is_some()))))
}

/// Requests `path`, and returns the output in the body of the response.
pub(super) async fn get(runtime: &Runtime, what: &str, path: String, framing: Framing) -> Result<Output, InsideError> {
    let response = send(runtime, what, Call::get(path)).await?;
    Ok(output_of(response, framing))
}

/// Like [`get`], but waits for the response without a limit. Podman sends its head only with the first output.
pub(super) fn follow(runtime: Runtime, what: &'static str, path: String, framing: Framing) -> Output {
    let response =
        async move { runtime.client().send(Call::get(path)).await.map_err(|failure| refusal(what, &failure)) };
    stream::once(response).map_ok(move |response| output_of(response, framing)).try_flatten().boxed()
}

pub(super) fn output_of(response: Response<Incoming>, framing: Framing) -> Output {
    decode(response.into_body().into_data_stream().map_err(io::Error::other).boxed(), framing)
}

/// Describes a path in a container. `None` if it does not exist.
pub(super) async fn stat(runtime: &Runtime, container_id: &str, path: &str) -> Result<Option<Stat>, InsideError> {
    let what = format!("look for {path}");
    let request = Call::head(format!("/containers/{container_id}/archive?path={}", encoded(path)));
    let Some(response) = call(&what, runtime.client().send(request)).await? else { return Ok(None) };

    let header = response.headers().get(STAT_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    // Docker uses the standard alphabet, and Podman the one for URLs.
    let json = BASE64URL.decode(header.replace('+', "-").replace('/', "_").as_bytes()).unwrap_or_default();
    serde_json::from_slice(&json).map(Some).map_err(|error| InsideError::cannot(&what, error))
}

/// As [`strict_pieces`], but a reset counts as the end: a peer causes it by closing with unread input.
pub(super) fn pieces(reader: impl AsyncRead + Send + Unpin + 'static) -> BoxStream<'static, io::Result<Bytes>> {
    let is_reset =
        |piece: &io::Result<Bytes>| matches!(piece, Err(error) if error.kind() == io::ErrorKind::ConnectionReset);
    strict_pieces(reader).take_while(move |piece| std::future::ready(!is_reset(piece))).boxed()
}

/// Turns a reader into a stream of bytes, which reports every error.
pub(super) fn strict_pieces(reader: impl AsyncRead + Send + Unpin + 'static) -> BoxStream<'static, io::Result<Bytes>> {
    let read = stream::try_unfold((reader, BytesMut::new()), |(mut reader, mut buffer)| async move {
        if buffer.capacity() < CHUNK_BYTES_MAX / 2 {
            buffer.reserve(CHUNK_BYTES_MAX);
        }
        match reader.read_buf(&mut buffer).await {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some((buffer.split().freeze(), (reader, buffer)))),
            Err(error) => Err(error),
        }
    });
    read.boxed()
}

/// Turns bytes into chunks.
pub(super) fn decode(bytes: impl Stream<Item = io::Result<Bytes>> + Send + 'static, framing: Framing) -> Output {
    let mut frames = Frames { framing, ..Frames::default() };
    bytes
        .map_ok(move |piece| stream::iter(frames.split(piece)))
        .map_err(|error| InsideError::cannot("read from the container", error))
        .try_flatten()
        .boxed()
}

/// The decoder of frames. It passes data on as it arrives, so the length in a header allocates nothing.
#[derive(Default)]
struct Frames {
    framing: Framing,
    /// The part of a header that has arrived.
    header: Vec<u8>,
    stream: u8,
    /// The data of the current frame that is still to come.
    left_bytes: usize,
}

impl Frames {
    fn split(&mut self, mut piece: Bytes) -> Vec<Result<Chunk, InsideError>> {
        let mut chunks = Vec::new();
        while !piece.is_empty() {
            if self.framing == Framing::Raw {
                self.left_bytes = piece.len();
            }
            if self.left_bytes > 0 {
                chunks.push(self.take_data(&mut piece));
            } else {
                self.push_header_byte(piece.get_u8());
            }
        }
        chunks
    }

    /// Takes at most one chunk of the current frame from the start of `piece`.
    fn take_data(&mut self, piece: &mut Bytes) -> Result<Chunk, InsideError> {
        let length = self.left_bytes.min(piece.len()).min(CHUNK_BYTES_MAX);
        let data = piece.split_to(length);
        self.left_bytes -= length;

        match self.stream {
            STDERR => Ok(stderr(data)),
            RUNTIME_ERROR => {
                Err(InsideError::cannot("read from the container", shortened(&String::from_utf8_lossy(&data))))
            }
            _ => Ok(Chunk::Stdout(data)),
        }
    }

    fn push_header_byte(&mut self, byte: u8) {
        self.header.push(byte);
        if self.header.len() == HEADER_BYTES {
            self.stream = self.header[0];
            self.left_bytes = (&self.header[4..]).get_u32() as usize;
            self.header.clear();
        }
    }
}

/// Podman reports trouble with its own socket as if the process had printed it.
fn stderr(data: Bytes) -> Chunk {
    let podman_errors = [&b"Error: write unixpacket @->"[..], b"Error: read unixpacket @->"];
    if podman_errors.iter().any(|start| data.starts_with(start)) { Chunk::InputUnread } else { Chunk::Stderr(data) }
}

async fn send(runtime: &Runtime, what: &str, request: Call) -> Result<Response<Incoming>, InsideError> {
    within(CALL_TIMEOUT, runtime.client().send(request)).await.map_err(|failure| refusal(what, &failure))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_the_runtime_is_no_output() {
        let chunks = Frames::default().split(Bytes::from_static(b"\x01\0\0\0\0\0\0\x01a\x03\0\0\0\0\0\0\x04bad\n"));
        assert!(matches!(&chunks[..], [Ok(_), Err(error)] if error.to_string().ends_with(": bad")), "{chunks:?}");
    }

    #[test]
    fn frames_may_be_cut_anywhere() {
        let bytes = b"\x01\0\0\0\0\0\0\x03a\0c\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x02\x01e";
        for size in 1..=bytes.len() {
            let (mut frames, mut out, mut err) = (Frames::default(), Vec::new(), Vec::new());
            for chunk in bytes.chunks(size).flat_map(|piece| frames.split(Bytes::copy_from_slice(piece))) {
                match chunk.unwrap() {
                    Chunk::Stdout(data) => out.extend(data),
                    Chunk::Stderr(data) => err.extend(data),
                    Chunk::Finished | Chunk::InputUnread | Chunk::OutputEnded => panic!("not in the input"),
                }
            }
            assert_eq!((&out[..], &err[..]), (&b"a\0c"[..], &b"\x01e"[..]), "{size}");
        }
    }
}

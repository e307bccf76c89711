//! Messages on a byte stream: `length (4, big-endian) | postcard`.

use std::time::Duration;
use std::{fmt, io};

use knot_node::net::BoxedStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use super::status::Problem;

pub const HEARTBEAT: Duration = Duration::from_secs(15);
pub const MESSAGE_BYTES_MAX: usize = 3 << 20;
const SILENCE_MAX: Duration = Duration::from_secs(45);
const LENGTH_BYTES: usize = 4;
/// The layers below keep buffers as large as the largest write.
const PIECE_BYTES: usize = 8 << 10;

pub struct Link {
    stream: BoxedStream,
    incoming: Vec<u8>,
    heard_at: Instant,
    /// A send was cancelled midway.
    is_torn: bool,
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

impl Link {
    #[must_use]
    pub fn new(stream: BoxedStream) -> Self {
        Self {
            stream,
            incoming: Vec::new(),
            heard_at: Instant::now(),
            is_torn: false,
            bytes_sent: 0,
            bytes_received: 0,
        }
    }

    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), Problem> {
        if std::mem::replace(&mut self.is_torn, true) {
            return Err(closed());
        }
        let mut bytes = postcard::to_extend(message, vec![0; LENGTH_BYTES]).map_err(malformed)?;
        let length = u32::try_from(bytes.len() - LENGTH_BYTES).map_err(malformed)?;
        bytes[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
        for piece in bytes.chunks(PIECE_BYTES) {
            unless_silent(Instant::now(), self.stream.write_all(piece)).await?;
            unless_silent(Instant::now(), self.stream.flush()).await?;
        }
        self.bytes_sent += bytes.len() as u64;
        (self.is_torn, self.heard_at) = (false, Instant::now());
        Ok(())
    }

    /// Cancel safe. Allocates only as bytes arrive.
    pub async fn receive<T: DeserializeOwned>(&mut self, bytes_max: usize) -> Result<T, Problem> {
        decode(&self.receive_bytes(bytes_max).await?)
    }

    pub(super) async fn receive_bytes(&mut self, bytes_max: usize) -> Result<Vec<u8>, Problem> {
        loop {
            let length = self.incoming.first_chunk().map_or(0, |length| u32::from_be_bytes(*length) as usize);
            if length > bytes_max {
                return Err(Problem::Protocol(format!("a message exceeds {bytes_max} bytes")));
            }
            let missing = LENGTH_BYTES + length - self.incoming.len();
            if missing == 0 {
                self.bytes_received += self.incoming.len() as u64;
                return Ok(std::mem::take(&mut self.incoming).split_off(LENGTH_BYTES));
            }
            self.incoming.reserve(missing.min(PIECE_BYTES));
            let mut rest = (&mut self.stream).take(missing as u64);
            if unless_silent(self.heard_at, rest.read_buf(&mut self.incoming)).await? == 0 {
                return Err(closed());
            }
            self.heard_at = Instant::now();
        }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    postcard::from_bytes(bytes).map_err(malformed)
}

pub(super) fn malformed(error: impl fmt::Display) -> Problem {
    Problem::Protocol(format!("malformed message ({error})"))
}

pub(super) fn timed_out() -> Problem {
    Problem::Unreachable("the connection timed out".to_owned())
}

fn closed() -> Problem {
    Problem::Unreachable("the connection was closed".to_owned())
}

async fn unless_silent<T>(since: Instant, io: impl Future<Output = io::Result<T>>) -> Result<T, Problem> {
    let outcome = timeout_at(since + SILENCE_MAX, io).await.map_err(|_| timed_out())?;
    outcome.map_err(|error| Problem::Unreachable(error.to_string()))
}

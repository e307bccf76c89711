//! Messages on a byte stream: `length (4, big-endian) | postcard`.
//!
//! A proxy may buffer a whole message, so a finished write does not show that anything has arrived. If both ends
//! support it, the receiver therefore sends empty messages, *progress reports*, while a message trickles in or while
//! it works on a request. Silence then means that the link is dead, however slow it is.

use std::pin::pin;
use std::time::Duration;
use std::{fmt, io};

use knot_node::net::BoxedStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout_at};

use super::status::Problem;

pub const HEARTBEAT: Duration = Duration::from_secs(15);
pub const MESSAGE_BYTES_MAX: usize = 3 << 20;
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(45);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Progress reports between two messages: more than two hours' worth.
const PROGRESS_REPORTS_MAX: u32 = 4_096;
/// Without progress reports, a link is assumed to carry at least 32 kbit/s.
const BYTE_TIME_US: u64 = 250;
/// What a blocked send reads to find progress reports.
const READ_AHEAD_BYTES_MAX: usize = 128 << 10;
const LENGTH_BYTES: usize = 4;
/// The layers below keep buffers as large as the largest write.
const PIECE_BYTES: usize = 8 << 10;

/// One end of a connection between a leaf and a server.
pub struct Link {
    reader: ReadHalf<BoxedStream>,
    writer: WriteHalf<BoxedStream>,
    incoming: Vec<u8>,
    /// Silence counts from here. Without progress reports, this is in the future while a message may be on its way.
    heard_at: Instant,
    sent_at: Instant,
    /// Whether a send is unfinished. If it was cancelled, the stream ends within a message, and nothing can follow.
    is_torn: bool,
    /// The unwritten rest of a progress report, which is all zeros.
    owed_bytes: usize,
    reports_received: u32,
    /// Both ends send and accept progress reports.
    pub(super) has_progress: bool,
    pub(super) silence_max: Duration,
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

impl Link {
    #[must_use]
    pub fn new(stream: BoxedStream) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader,
            writer,
            incoming: Vec::new(),
            heard_at: Instant::now(),
            sent_at: Instant::now(),
            is_torn: false,
            owed_bytes: 0,
            reports_received: 0,
            has_progress: false,
            silence_max: SILENCE_MAX,
            bytes_sent: 0,
            bytes_received: 0,
        }
    }

    /// Sends one message. After a cancelled or failed send, all later ones fail.
    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), Problem> {
        if self.is_torn {
            return Err(closed());
        }
        self.is_torn = true;

        // The rest of an interrupted progress report precedes the message.
        let start = std::mem::take(&mut self.owed_bytes);
        let mut bytes = vec![0; start + LENGTH_BYTES];
        postcard::to_extend(message, &mut bytes).map_err(malformed)?;
        let length = u32::try_from(bytes.len() - start - LENGTH_BYTES).map_err(malformed)?;
        bytes[start..start + LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());

        for piece in bytes.chunks(PIECE_BYTES) {
            self.write(piece).await?;
        }

        self.bytes_sent += bytes.len() as u64;
        let transit_us = if self.has_progress { 0 } else { u64::from(length) * BYTE_TIME_US };
        self.is_torn = false;
        self.sent_at = Instant::now();
        self.heard_at = self.sent_at + Duration::from_micros(transit_us);
        Ok(())
    }

    /// Receives one message. This is cancel safe, and allocates only as bytes arrive.
    pub async fn receive<T: DeserializeOwned>(&mut self, bytes_max: usize) -> Result<T, Problem> {
        decode(&self.receive_bytes(bytes_max).await?)
    }

    /// Like [`Link::receive`], but does not decode the message.
    pub(super) async fn receive_bytes(&mut self, bytes_max: usize) -> Result<Vec<u8>, Problem> {
        loop {
            // Until the length has arrived, it counts as zero, so that only the length is read.
            let length = self.incoming.first_chunk().map_or(0, |length| u32::from_be_bytes(*length) as usize);
            if length > bytes_max {
                return Err(Problem::Protocol(format!("a message exceeds {bytes_max} bytes")));
            }

            let end = LENGTH_BYTES + length;
            if self.incoming.len() >= end {
                let message = self.take_message(end);
                let is_report = length == 0 && self.has_progress && self.reports_received < PROGRESS_REPORTS_MAX;
                if !is_report {
                    self.reports_received = 0;
                    return Ok(message);
                }
                self.reports_received += 1;
                continue;
            }

            if self.incoming.len() > LENGTH_BYTES && self.sent_at.elapsed() >= PROGRESS_INTERVAL {
                self.report_progress().await?;
            }

            self.read_some(end - self.incoming.len()).await?;
        }
    }

    /// Removes the first `end` bytes from `incoming`, and returns the message in them.
    fn take_message(&mut self, end: usize) -> Vec<u8> {
        self.bytes_received += end as u64;
        let rest = self.incoming.split_off(end);
        std::mem::replace(&mut self.incoming, rest).split_off(LENGTH_BYTES)
    }

    /// Reads at least one and at most `missing` bytes into `incoming`. This is cancel safe.
    async fn read_some(&mut self, missing: usize) -> Result<(), Problem> {
        self.incoming.reserve(missing.min(PIECE_BYTES));
        let mut rest = (&mut self.reader).take(missing as u64);
        if until(self.heard_at + self.silence_max, rest.read_buf(&mut self.incoming)).await? == 0 {
            return Err(closed());
        }
        self.heard_at = self.heard_at.max(Instant::now());
        Ok(())
    }

    /// Reports progress while `work` runs. The reports end after [`SILENCE_MAX`], so that a stuck server is replaced.
    pub(super) async fn while_working<T>(&mut self, work: impl Future<Output = T>) -> T {
        let report = async {
            let began = Instant::now();
            loop {
                sleep(PROGRESS_INTERVAL).await;
                if began.elapsed() > SILENCE_MAX || self.report_progress().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = report => never,
        }
    }

    /// Sends a progress report. This is cancel safe, because the next write completes the report.
    async fn report_progress(&mut self) -> Result<(), Problem> {
        if !self.has_progress || self.is_torn {
            return Ok(());
        }
        if self.owed_bytes == 0 {
            self.owed_bytes = LENGTH_BYTES;
        }

        let deadline = Instant::now() + self.silence_max;
        while self.owed_bytes > 0 {
            match until(deadline, self.writer.write(&[0; LENGTH_BYTES][..self.owed_bytes])).await? {
                0 => return Err(closed()),
                written => self.owed_bytes -= written,
            }
        }
        until(deadline, self.writer.flush()).await?;
        self.sent_at = Instant::now();
        Ok(())
    }

    /// Writes a piece of a message, and fails after too long without progress.
    ///
    /// A full send buffer accepts nothing for a long time on a slow link, so incoming bytes also count as progress.
    async fn write(&mut self, piece: &[u8]) -> Result<(), Problem> {
        let Self { reader, writer, incoming, silence_max, .. } = self;
        let mut write = pin!(async {
            writer.write_all(piece).await?;
            writer.flush().await
        });

        loop {
            let room = READ_AHEAD_BYTES_MAX.saturating_sub(incoming.len());
            let mut ahead = (&mut *reader).take(room as u64);
            // A step ends with `None` once the piece is written, or else with the number of bytes that have arrived.
            let step = async {
                tokio::select! {
                    biased;
                    written = &mut write => written.map(|()| None),
                    read = ahead.read_buf(incoming), if room > 0 => read.map(Some),
                }
            };
            match until(Instant::now() + *silence_max, step).await? {
                None => return Ok(()),
                Some(0) => return Err(closed()),
                Some(_) => {}
            }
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

/// Decodes a message and the extension that follows it, unless that is absent or from a later version.
pub(super) fn decode_extended<T: DeserializeOwned, E: DeserializeOwned>(
    bytes: &[u8],
) -> Result<(T, Option<E>), Problem> {
    let (message, rest) = postcard::take_from_bytes(bytes).map_err(malformed)?;
    Ok((message, postcard::from_bytes(rest).ok().flatten()))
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

async fn until<T>(deadline: Instant, io: impl Future<Output = io::Result<T>>) -> Result<T, Problem> {
    let outcome = timeout_at(deadline, io).await.map_err(|_| timed_out())?;
    outcome.map_err(|error| Problem::Unreachable(error.to_string()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    const BYTES_A_SECOND: usize = 12_000;
    const MESSAGE_BYTES: usize = 1 << 20;

    async fn trickle(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) -> io::Result<()> {
        let mut buffer = vec![0; BYTES_A_SECOND];
        while let read @ 1.. = from.read(&mut buffer).await? {
            sleep(Duration::from_secs(1)).await;
            to.write_all(&buffer[..read]).await?;
        }
        Ok(())
    }

    /// The ends of a line of 96 kbit/s, with a buffer before it.
    fn slow_line(buffer_bytes: usize, has_progress: bool) -> [Link; 2] {
        let ((near, left), (right, far)) = (duplex(buffer_bytes), duplex(buffer_bytes));
        let (left, right) = (tokio::io::split(left), tokio::io::split(right));
        tokio::spawn(trickle(left.0, right.1));
        tokio::spawn(trickle(right.0, left.1));
        let silence_max = if has_progress { Duration::from_secs(8) } else { SILENCE_MAX };
        [near, far].map(|stream| Link { has_progress, silence_max, ..Link::new(Box::new(stream)) })
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_message_and_slow_work_are_not_silence() {
        for (buffer_bytes, has_progress) in [(4 << 20, true), (16 << 10, true), (4 << 20, false)] {
            let [mut near, mut far] = slow_line(buffer_bytes, has_progress);
            let ask = async {
                near.send(&vec![7_u8; MESSAGE_BYTES]).await?;
                near.receive::<usize>(MESSAGE_BYTES_MAX).await
            };
            let answer = async {
                let request: Vec<u8> = far.receive(MESSAGE_BYTES_MAX).await?;
                far.while_working(sleep(Duration::from_secs(30))).await;
                far.send(&request.len()).await
            };
            assert_eq!(tokio::join!(ask, answer), (Ok(MESSAGE_BYTES), Ok(())), "{buffer_bytes} {has_progress}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn endless_work_becomes_silence() {
        let ([mut near, mut far], began) = (slow_line(1 << 10, true), Instant::now());
        tokio::select! {
            () = far.while_working(std::future::pending()) => {}
            answer = near.receive::<u8>(1) => assert_eq!(answer, Err(timed_out())),
        }
        assert!((SILENCE_MAX..SILENCE_MAX + Duration::from_secs(10)).contains(&began.elapsed()));
    }
}

//! The log of a container, and its last lines.
//!
//! Before release 4.7, Podman garbles the tail of a log if a line was written in several pieces: it appends the pieces
//! to the line before, in reverse order. The whole log is right, and so is the part since a given time. With these
//! releases, the server takes only the time of the first line from the tail, and counts the lines from there itself.
//!
//! A follower of Podman's log misses lines, and not only the last ones, once the container has ended. So the server
//! passes a followed part on only if the container still runs after that part has arrived. It takes the rest from a
//! plain read.

use std::future::ready;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use tokio::time::{Instant, timeout, timeout_at};

use super::attach::{self, Framing};
use super::{Chunk, InsideError, Output};
use crate::runtime::{CALL_TIMEOUT, Runtime};
use crate::templates::Platform;

/// This many bytes at the start of a line include its timestamp.
const STAMP_BYTES: usize = 64;
/// A followed part ends after this time, or at this many bytes. Each chunk counts for its overhead too.
const PART_TIME: Duration = Duration::from_millis(200);
const PART_BYTES_MAX: usize = 1 << 20;

/// The log of one container.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Log<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) container_id: &'a str,
    /// With a TTY, the log has no frames.
    pub(crate) has_tty: bool,
}

impl Log<'_> {
    /// All of the log, or its last `tail` lines.
    pub(super) async fn read(self, follow: bool, tail: Option<u32>) -> Result<Output, InsideError> {
        let may_miss_lines = follow && self.runtime.platform() == Platform::Podman;
        let (start, lines_before) = match tail {
            // The follower reads twice, so its start must not move.
            Some(wanted) if may_miss_lines || (wanted > 0 && self.runtime.garbles_tails()) => {
                let start = format!("since={}", self.time_before(wanted).await?);
                let found = self.count(&start).await?.lines();
                (start, found.saturating_sub(wanted.into()))
            }
            Some(wanted) => (format!("tail={wanted}"), 0),
            None => ("tail=all".to_owned(), 0),
        };

        let mut output = if follow {
            let path = self.path(&format!("follow=true&{start}"));
            attach::follow(self.runtime.clone(), "read the log", path, Framing::from_tty(self.has_tty))
        } else {
            self.request(&format!("follow=false&{start}")).await?
        };
        if may_miss_lines {
            output = self.without_gaps(output, start);
        }
        Ok(skip_lines(output, lines_before))
    }

    /// Passes a followed log through a [`Follower`]. `start` is the query that selects its first line.
    fn without_gaps(self, followed: Output, start: String) -> Output {
        let follower = Follower {
            runtime: self.runtime.clone(),
            container_id: self.container_id.to_owned(),
            has_tty: self.has_tty,
            start,
            followed,
            passed_bytes: 0,
        };

        let parts = stream::try_unfold(Some(follower), |follower| async move {
            match follower {
                Some(follower) => Box::pin(follower.next_part()).await.map(Some),
                None => Ok(None),
            }
        });
        parts.try_flatten().boxed()
    }

    /// The last `lines` lines, and maybe some before them.
    pub(crate) async fn ending(self, lines: u32) -> Result<Output, InsideError> {
        if self.runtime.garbles_tails() {
            self.request(&format!("since={}", self.time_before(lines).await?)).await
        } else {
            self.request(&format!("tail={lines}")).await
        }
    }

    /// A Unix time before the last `lines` lines began. A line has the time of its end, so this asks for one more.
    async fn time_before(self, lines: u32) -> Result<i64, InsideError> {
        let tail = self.count(&format!("timestamps=true&tail={}", u64::from(lines) + 1)).await?;
        let is_whole_log = tail.lines() <= u64::from(lines);
        if is_whole_log {
            return Ok(0);
        }

        let start = String::from_utf8_lossy(&tail.start);
        let time = start.split(' ').next().and_then(|stamp| stamp.parse::<Timestamp>().ok());
        Ok(time.map_or(0, |time| time.as_second() - 1))
    }

    async fn count(self, query: &str) -> Result<LineCount, InsideError> {
        let counted =
            self.request(query).await?.try_fold(LineCount::default(), |count, chunk| ready(Ok(count.add(&chunk))));
        let late = |_| InsideError::cannot("find the end of the log", "it is too long for this release of Podman");
        timeout(CALL_TIMEOUT, counted).await.map_err(late)?
    }

    async fn request(self, query: &str) -> Result<Output, InsideError> {
        attach::get(self.runtime, "read the log", self.path(query), Framing::from_tty(self.has_tty)).await
    }

    fn path(self, query: &str) -> String {
        format!("/containers/{}/logs?stdout=true&stderr=true&{query}", self.container_id)
    }
}

/// Follows Podman's log part by part, and switches to a plain read when the container ends.
struct Follower {
    runtime: Runtime,
    container_id: String,
    has_tty: bool,
    /// The query that selects the first line.
    start: String,
    followed: Output,
    /// The data that the reader already has, which the plain read skips.
    passed_bytes: usize,
}

impl Follower {
    /// Returns the next part of the log, and the follower unless that part is the last.
    async fn next_part(mut self) -> Result<(Output, Option<Self>), InsideError> {
        if let Some((part, bytes)) = self.collect().await?
            && self.runtime.is_alive(&self.container_id).await?
        {
            self.passed_bytes += bytes;
            return Ok((stream::iter(part).map(Ok).boxed(), Some(self)));
        }

        // The last part may have gaps. It is dropped, and the plain read returns its lines again.
        let Self { runtime, container_id, has_tty, start, followed, mut passed_bytes } = self;
        drop(followed);
        let whole = Log { runtime: &runtime, container_id: &container_id, has_tty }.request(&start).await?;
        let rest = skip(whole, move |data| {
            let bytes = passed_bytes.min(data.len());
            data.advance(bytes);
            passed_bytes -= bytes;
        });
        Ok((rest, None))
    }

    /// The next chunks, and the length of their data. `None` if the followed log has ended.
    async fn collect(&mut self) -> Result<Option<(Vec<Chunk>, usize)>, InsideError> {
        let mut next = self.followed.try_next().await?;

        let mut part = Vec::new();
        let mut bytes = 0;
        let deadline = Instant::now() + PART_TIME;
        while let Some(chunk) = next {
            if let Chunk::Stdout(data) | Chunk::Stderr(data) = &chunk {
                bytes += data.len();
            }
            part.push(chunk);

            let is_full = bytes + part.len() * size_of::<Chunk>() >= PART_BYTES_MAX;
            if !is_full && let Ok(more) = timeout_at(deadline, self.followed.try_next()).await {
                next = more?;
            } else {
                return Ok(Some((part, bytes)));
            }
        }
        Ok(None)
    }
}

/// Counts the lines of an output, and keeps its beginning.
#[derive(Default)]
struct LineCount {
    newlines: u64,
    ends_inside_a_line: bool,
    /// The first [`STAMP_BYTES`].
    start: Vec<u8>,
}

impl LineCount {
    fn add(mut self, chunk: &Chunk) -> Self {
        if let Chunk::Stdout(data) | Chunk::Stderr(data) = chunk {
            self.newlines += data.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.ends_inside_a_line = !data.ends_with(b"\n");
            self.start.extend(data.iter().take(STAMP_BYTES - self.start.len()));
        }
        self
    }

    fn lines(&self) -> u64 {
        self.newlines + u64::from(self.ends_inside_a_line)
    }
}

pub(super) async fn count_lines(output: Output) -> Result<u64, InsideError> {
    Ok(output.try_fold(LineCount::default(), |count, chunk| ready(Ok(count.add(&chunk)))).await?.lines())
}

pub(super) fn skip_lines(output: Output, mut lines: u64) -> Output {
    skip(output, move |data| {
        while lines > 0 && !data.is_empty() {
            if data.get_u8() == b'\n' {
                lines -= 1;
            }
        }
    })
}

/// Lets `cut` remove the beginning of each chunk's data, and drops the chunks that become empty.
fn skip(output: Output, mut cut: impl FnMut(&mut Bytes) + Send + 'static) -> Output {
    let rest = output.try_filter_map(move |mut chunk| {
        let (Chunk::Stdout(data) | Chunk::Stderr(data)) = &mut chunk else { return ready(Ok(None)) };
        cut(data);
        ready(Ok((!data.is_empty()).then_some(chunk)))
    });
    rest.boxed()
}

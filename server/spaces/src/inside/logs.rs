//! The log of a container, and its last lines.
//!
//! Before release 4.7, Podman garbles the tail of a log if a line was written in several pieces: it appends the pieces
//! to the line before, in reverse order. The whole log is right, and so is the part since a given time. With these
//! releases, the server takes only the time of the first line from the tail, and counts the lines from there itself.

use std::future::ready;

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use tokio::time::timeout;

use super::{Chunk, InsideError, Output, attach};
use crate::runtime::{CALL_TIMEOUT, Runtime};

/// More than the time before a line.
const STAMP_BYTES: usize = 64;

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
        let Some(wanted) = tail.filter(|lines| *lines > 0 && self.runtime.garbles_tails()) else {
            let tail = tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
            return self.request(&format!("follow={follow}&tail={tail}")).await;
        };
        let since = self.time_before(wanted).await?;
        let found = self.count(&format!("since={since}")).await?.lines();
        let output = self.request(&format!("follow={follow}&since={since}")).await?;
        Ok(skip_lines(output, found.saturating_sub(wanted.into())))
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
        let start = String::from_utf8_lossy(&tail.start);
        let time = start.split(' ').next().and_then(|stamp| stamp.parse::<Timestamp>().ok());
        Ok(time.filter(|_| tail.lines() > lines.into()).map_or(0, |time| time.as_second() - 1))
    }

    async fn count(self, query: &str) -> Result<Count, InsideError> {
        let counted = self.request(query).await?.try_fold(Count::default(), |count, it| ready(Ok(count.add(&it))));
        let late = |_| InsideError::cannot("find the end of the log", "it is too long for this release of Podman");
        timeout(CALL_TIMEOUT, counted).await.map_err(late)?
    }

    async fn request(self, query: &str) -> Result<Output, InsideError> {
        let path = format!("/containers/{}/logs?stdout=true&stderr=true&{query}", self.container_id);
        attach::get(self.runtime, "read the log", path, self.has_tty).await
    }
}

#[derive(Default)]
struct Count {
    newlines: u64,
    ends_inside_a_line: bool,
    /// The first [`STAMP_BYTES`].
    start: Vec<u8>,
}

impl Count {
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

fn skip_lines(output: Output, mut lines: u64) -> Output {
    let mut skip = move |data: &mut Bytes| {
        while lines > 0 && !data.is_empty() {
            lines -= u64::from(data.get_u8() == b'\n');
        }
    };
    let rest = output.try_filter_map(move |mut chunk| {
        let (Chunk::Stdout(data) | Chunk::Stderr(data)) = &mut chunk else { return ready(Ok(None)) };
        skip(data);
        ready(Ok((!data.is_empty()).then_some(chunk)))
    });
    rest.boxed()
}

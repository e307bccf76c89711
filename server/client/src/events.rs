//! Incremental parser of server-sent events (HTML standard, section 9.2.6).

use std::collections::VecDeque;
use std::fmt::Display;
use std::mem;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::timeout;

use crate::connection::{RESPONSE_BYTES_MAX, StreamedBody};

/// A stream counts as dead after three missed heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// The events of one response, as the server sent them. [`ChangeFeed`](crate::ChangeFeed) adds types and reconnection.
#[derive(Debug)]
pub struct EventStream<B = StreamedBody> {
    body: B,
    reader: Reader,
    /// The events of the last chunk that `next` has not returned yet.
    parsed: VecDeque<ServerEvent>,
}

/// One server-sent event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerEvent {
    /// The event's type.
    pub name: String,
    /// The position from which a later request can resume.
    pub id: Option<String>,
    /// The payload.
    pub data: String,
}

/// Why an [`EventStream`] has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventStreamError {
    /// The response is complete.
    #[error("the server closed it")]
    Closed,
    /// The connection failed. Holds the reason.
    #[error("{0}")]
    Broken(String),
    /// The server or the network hangs.
    #[error("the server has sent nothing for {} s, not even a heartbeat", SILENCE_MAX.as_secs())]
    Silent,
    /// A line is not UTF-8, or an event exceeds [`RESPONSE_BYTES_MAX`].
    #[error("the feed is no stream of events")]
    Invalid,
}

impl<B: Body<Data = Bytes, Error: Display> + Unpin> EventStream<B> {
    /// Reads the events of `body`.
    pub fn new(body: B) -> Self {
        Self { body, reader: Reader::default(), parsed: VecDeque::new() }
    }

    /// Waits for the next event. Cancelling it loses none.
    pub async fn next(&mut self) -> Result<ServerEvent, EventStreamError> {
        loop {
            if let Some(event) = self.parsed.pop_front() {
                return Ok(event);
            }

            let frame = timeout(SILENCE_MAX, self.body.frame()).await.map_err(|_| EventStreamError::Silent)?;
            let frame = frame.ok_or(EventStreamError::Closed)?;
            let frame = frame.map_err(|error| EventStreamError::Broken(error.to_string()))?;
            let chunk = frame.into_data().unwrap_or_default();
            self.parsed = self.reader.read(&chunk, RESPONSE_BYTES_MAX)?.into();
        }
    }
}

/// Parses chunks that may end anywhere, even between the CR and the LF of a line break.
#[derive(Debug, Default)]
struct Reader {
    /// The line that has not ended yet.
    line: Vec<u8>,
    /// The event that has not ended yet.
    event: ServerEvent,
    /// The previous byte was a carriage return.
    after_return: bool,
}

impl Reader {
    /// Takes the next chunk, and returns the events that end in it.
    fn read(&mut self, bytes: &[u8], event_bytes_max: usize) -> Result<Vec<ServerEvent>, EventStreamError> {
        let mut events = Vec::new();
        for &byte in bytes {
            let follows_return = mem::replace(&mut self.after_return, byte == b'\r');
            match byte {
                // CR LF is one line break.
                b'\n' if follows_return => {}
                b'\n' | b'\r' => events.extend(self.end_line()?),
                _ => {
                    if self.line.len() + self.event.data.len() >= event_bytes_max {
                        return Err(EventStreamError::Invalid);
                    }
                    self.line.push(byte);
                }
            }
        }
        Ok(events)
    }

    /// Handles a complete line. An empty line ends the event, which is returned if it has a name.
    fn end_line(&mut self) -> Result<Option<ServerEvent>, EventStreamError> {
        let line = String::from_utf8(mem::take(&mut self.line)).map_err(|_| EventStreamError::Invalid)?;
        if !line.is_empty() {
            self.add_field(&line);
            return Ok(None);
        }

        let event = mem::take(&mut self.event);
        if event.name.is_empty() { Ok(None) } else { Ok(Some(event)) }
    }

    fn add_field(&mut self, line: &str) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match name {
            "event" => value.clone_into(&mut self.event.name),
            "id" => self.event.id = Some(value.to_owned()),
            "data" => {
                if !self.event.data.is_empty() {
                    self.event.data.push('\n');
                }
                self.event.data.push_str(value);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;

    use super::*;

    const STREAM: &[u8] =
        b"retry: 1000\n\nevent: change\nid: n-1\ndata: {\"a\":\ndata: 1}\n\n: comment\nevent:heartbeat\r\ndata: {}\r\n\r\n";

    #[test]
    fn events_parse_at_any_chunk_size() {
        let expected = [
            ServerEvent { name: "change".to_owned(), id: Some("n-1".to_owned()), data: "{\"a\":\n1}".to_owned() },
            ServerEvent { name: "heartbeat".to_owned(), id: None, data: "{}".to_owned() },
        ];
        for size in 1..=STREAM.len() {
            let mut reader = Reader::default();
            let events: Vec<_> = STREAM
                .chunks(size)
                .flat_map(|chunk| reader.read(chunk, 100).expect("it is a stream of events"))
                .collect();
            assert_eq!(events, expected, "cut at {size}");
        }
    }

    #[test]
    fn oversized_or_invalid_event_is_rejected() {
        let mut reader = Reader::default();
        let error = (0..=10).find_map(|_| reader.read(&[b'x'; 10], 100).err());
        assert_eq!(error, Some(EventStreamError::Invalid));
        assert_eq!(Reader::default().read(b"\xff\n", 100), Err(EventStreamError::Invalid));
    }

    #[tokio::test(start_paused = true)]
    async fn a_feed_without_heartbeats_ends_with_the_reason() {
        let silent = futures_util::stream::pending::<Result<Frame<Bytes>, std::io::Error>>();
        let reason = EventStream::new(StreamBody::new(silent)).next().await.expect_err("nothing came").to_string();
        assert!(reason.contains("sent nothing for 45 s"), "{reason}");
        let mut feed = EventStream::new(Full::new(Bytes::from_static(b"event: one\n\nevent: half")));
        assert_eq!(feed.next().await.expect("it came").name, "one");
        assert_eq!(feed.next().await, Err(EventStreamError::Closed));
    }
}

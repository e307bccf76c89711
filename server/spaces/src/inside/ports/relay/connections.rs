//! The connections of one relay: a state machine without I/O. Bytes from the relay go in, and frames for it come out.
//!
//! A user of the space can replace the relay, so its bytes are untrusted. The worst that they can do is to end the
//! connections to that space. They cannot make the server hold more than a window for each connection.

use std::collections::BTreeMap;
use std::io;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BytesMut};

use super::frame::{CREDIT_BYTES_MIN, DATA_BYTES_MAX, HEADER_BYTES, Header, Kind, WINDOW_BYTES};
use crate::inside::{CHUNK_BYTES_MAX, Chunk};

/// Writers wait while this much is unsent. It bounds the delay that one upload adds to the other connections.
const UNSENT_DATA_BYTES_MAX: usize = 128 << 10;
/// Other frames never wait. A relay that leaves this much unread counts as lost.
const UNSENT_BYTES_MAX: usize = 1 << 20;

/// Why a connection has ended abnormally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The relay has reported this reason.
    Failed(usize),
    RelayEnded,
}

/// The relay has sent a frame that the real one never sends.
#[derive(Debug)]
pub(super) struct Violation;

#[derive(Debug, Default)]
pub(super) struct Connections {
    by_id: BTreeMap<u32, ConnectionState>,
    last_id: u32,
    /// The start of a frame from the relay.
    partial_frame: BytesMut,
    unsent: BytesMut,
    /// The task that waits for `unsent`.
    sender: Option<Waker>,
    idle_intervals: u32,
    silent_intervals: u32,
    has_ended: bool,
}

#[derive(Debug, Default)]
struct ConnectionState {
    is_opened: bool,
    ending: Option<Ending>,

    /// The output that has arrived, and that the reader has yet to take.
    output: BytesMut,
    /// The output that the reader has taken, and whose credit the relay does not have back yet.
    taken_bytes: usize,
    output_phase: OutputPhase,
    reader: Option<Waker>,

    /// The input whose credit the relay has not returned yet.
    unconfirmed_bytes: usize,
    input_phase: InputPhase,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OutputPhase {
    #[default]
    Open,
    /// The service sends no more.
    Ended,
    /// The reader has got [`Chunk::OutputEnded`].
    Announced,
    /// The reader has got an error.
    Failed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum InputPhase {
    #[default]
    Open,
    /// The end is on its way to the service.
    Ending,
    Done,
}

/// The side of the relay.
impl Connections {
    /// Takes output of the relay, which may be cut anywhere.
    pub(super) fn handle_bytes(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        self.silent_intervals = 0;
        self.partial_frame.extend_from_slice(bytes);

        while let Some(header) = self.partial_frame.first_chunk() {
            let header = Header::decode(header).ok_or(Violation)?;
            let payload_bytes = if header.kind == Kind::Data { header.number } else { 0 };
            let Some(payload) = self.partial_frame.get(HEADER_BYTES..HEADER_BYTES + payload_bytes) else { break };

            // Frames can cross the `Close` of their connection.
            if let Some(connection) = self.by_id.get_mut(&header.id) {
                connection.on_frame(header, payload)?;
            }
            self.partial_frame.advance(HEADER_BYTES + payload_bytes);
        }
        Ok(())
    }

    /// The frames to send next. `None` once the relay has ended.
    pub(super) fn poll_frames(&mut self, context: &Context<'_>) -> Poll<Option<BytesMut>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if self.unsent.is_empty() {
            self.sender = Some(context.waker().clone());
            return Poll::Pending;
        }

        if self.unsent.len() >= UNSENT_DATA_BYTES_MAX {
            for connection in self.by_id.values_mut() {
                wake(&mut connection.writer);
            }
        }
        Poll::Ready(Some(self.unsent.split()))
    }

    /// Sends a ping. Returns for how many calls there has been no connection, and for how many no output of the relay.
    pub(super) fn handle_interval(&mut self) -> (u32, u32) {
        self.idle_intervals = if self.by_id.is_empty() { self.idle_intervals + 1 } else { 0 };
        self.silent_intervals += 1;
        self.send(Kind::Ping, 0, 0);
        (self.idle_intervals, self.silent_intervals)
    }

    /// Cuts all connections, and refuses new ones.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        wake(&mut self.sender);
        for connection in self.by_id.values_mut() {
            connection.fail(Ending::RelayEnded);
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    fn send(&mut self, kind: Kind, id: u32, number: usize) {
        if self.unsent.len() >= UNSENT_BYTES_MAX {
            return self.end();
        }
        self.unsent.extend_from_slice(&Header { kind, id, number }.encode());
        wake(&mut self.sender);
    }
}

/// The side of the streams. An id is valid from `open` to `close`.
impl Connections {
    pub(super) fn open(&mut self, port: u16) -> Result<u32, Ending> {
        if self.has_ended {
            return Err(Ending::RelayEnded);
        }

        // Pings have the id 0, and an old connection may still have its id after the ids have wrapped.
        self.last_id = self.last_id.wrapping_add(1);
        while self.last_id == 0 || self.by_id.contains_key(&self.last_id) {
            self.last_id = self.last_id.wrapping_add(1);
        }

        self.idle_intervals = 0;
        self.by_id.insert(self.last_id, ConnectionState::default());
        self.send(Kind::Open, self.last_id, port.into());
        Ok(self.last_id)
    }

    pub(super) fn poll_opened(&mut self, id: u32, context: &Context<'_>) -> Poll<Result<(), Ending>> {
        let connection = self.connection(id);
        if connection.is_opened {
            return Poll::Ready(Ok(()));
        }
        if let Some(ending) = connection.ending {
            return Poll::Ready(Err(ending));
        }
        connection.reader = Some(context.waker().clone());
        Poll::Pending
    }

    /// The data, then [`Chunk::OutputEnded`], and the end once the input is done too. An error follows all data.
    pub(super) fn poll_output(&mut self, id: u32, context: &Context<'_>) -> Poll<Option<Result<Chunk, Ending>>> {
        let connection = self.connection(id);
        if connection.output.is_empty() {
            return connection.poll_end(context);
        }

        let data = connection.output.split_to(connection.output.len().min(CHUNK_BYTES_MAX));
        connection.taken_bytes += data.len();
        if connection.taken_bytes >= CREDIT_BYTES_MIN {
            let credit = std::mem::take(&mut connection.taken_bytes);
            self.send(Kind::Credit, id, credit);
        }
        Poll::Ready(Some(Ok(Chunk::Stdout(data.freeze()))))
    }

    pub(super) fn poll_write(&mut self, id: u32, context: &Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let has_room = self.unsent.len() < UNSENT_DATA_BYTES_MAX;
        let connection = self.connection(id);
        if connection.input_phase != InputPhase::Open || connection.ending.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let credit = WINDOW_BYTES - connection.unconfirmed_bytes;
        if credit == 0 || !has_room {
            connection.writer = Some(context.waker().clone());
            return Poll::Pending;
        }

        let length = data.len().min(credit).min(DATA_BYTES_MAX);
        connection.unconfirmed_bytes += length;
        self.send(Kind::Data, id, length);
        self.unsent.extend_from_slice(&data[..length]);
        Poll::Ready(Ok(length))
    }

    pub(super) fn end_input(&mut self, id: u32) {
        let connection = self.connection(id);
        if connection.input_phase == InputPhase::Open {
            connection.input_phase = InputPhase::Ending;
            self.send(Kind::End, id, 0);
        }
    }

    pub(super) fn close(&mut self, id: u32) {
        self.by_id.remove(&id);
        self.send(Kind::Close, id, 0);
    }

    fn connection(&mut self, id: u32) -> &mut ConnectionState {
        self.by_id.get_mut(&id).expect("only `close` removes a connection")
    }
}

impl ConnectionState {
    fn on_frame(&mut self, Header { kind, number, .. }: Header, payload: &[u8]) -> Result<(), Violation> {
        let is_output_open = self.output_phase == OutputPhase::Open;
        match kind {
            Kind::Opened => self.is_opened = true,
            Kind::Data => {
                let credit = WINDOW_BYTES - self.output.len() - self.taken_bytes;
                if payload.len() > credit {
                    return Err(Violation);
                }
                // The relay's reader can go on for a moment after its writer has failed.
                if is_output_open {
                    self.output.extend_from_slice(payload);
                }
            }
            Kind::End if is_output_open => self.output_phase = OutputPhase::Ended,
            Kind::End => {}
            Kind::Credit => self.unconfirmed_bytes = self.unconfirmed_bytes.checked_sub(number).ok_or(Violation)?,
            Kind::InputDone => self.input_phase = InputPhase::Done,
            Kind::Failed => self.fail(Ending::Failed(number)),
            Kind::Open | Kind::Close | Kind::Ping => return Err(Violation),
        }

        wake(&mut self.reader);
        wake(&mut self.writer);
        Ok(())
    }

    fn fail(&mut self, ending: Ending) {
        self.ending.get_or_insert(ending);
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// What follows the data.
    fn poll_end(&mut self, context: &Context<'_>) -> Poll<Option<Result<Chunk, Ending>>> {
        match (self.output_phase, self.ending) {
            (OutputPhase::Ended, _) => {
                self.output_phase = OutputPhase::Announced;
                Poll::Ready(Some(Ok(Chunk::OutputEnded)))
            }
            (OutputPhase::Announced, _) if self.input_phase == InputPhase::Done => Poll::Ready(None),
            (OutputPhase::Failed, _) => Poll::Ready(None),
            (OutputPhase::Open | OutputPhase::Announced, Some(ending)) => {
                self.output_phase = OutputPhase::Failed;
                Poll::Ready(Some(Err(ending)))
            }
            (OutputPhase::Open | OutputPhase::Announced, None) => {
                self.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: Kind, id: u32, number: usize) -> Vec<u8> {
        let mut bytes = Header { kind, id, number }.encode().to_vec();
        bytes.resize(HEADER_BYTES + if kind == Kind::Data { number } else { 0 }, b'x');
        bytes
    }

    fn opened() -> (Connections, u32) {
        let mut connections = Connections::default();
        let id = connections.open(80).unwrap();
        connections.handle_bytes(&frame(Kind::Opened, id, 0)).unwrap();
        (connections, id)
    }

    #[test]
    fn frames_may_be_cut_anywhere() {
        let context = Context::from_waker(Waker::noop());
        let bytes = [frame(Kind::Data, 1, 3), frame(Kind::Data, 99, 2), frame(Kind::End, 1, 0)].concat();
        for size in 1..=bytes.len() {
            let (mut connections, id) = opened();
            for piece in bytes.chunks(size) {
                connections.handle_bytes(piece).unwrap();
            }
            assert_eq!(connections.poll_output(id, &context), Poll::Ready(Some(Ok(Chunk::Stdout("xxx".into())))));
            assert_eq!(connections.poll_output(id, &context), Poll::Ready(Some(Ok(Chunk::OutputEnded))));
            assert_eq!(connections.poll_output(id, &context), Poll::Pending);
        }
    }

    #[test]
    fn a_replaced_relay_cannot_exceed_the_limits() {
        let whole_window = frame(Kind::Data, 1, DATA_BYTES_MAX).repeat(WINDOW_BYTES / DATA_BYTES_MAX);
        assert!(opened().0.handle_bytes(&whole_window).is_ok());

        for bytes in [
            [whole_window, frame(Kind::Data, 1, 1)].concat(),
            frame(Kind::Data, 2, DATA_BYTES_MAX + 1),
            frame(Kind::Credit, 1, 1),
            frame(Kind::Open, 1, 80),
            vec![0xff; HEADER_BYTES],
        ] {
            assert!(opened().0.handle_bytes(&bytes).is_err(), "{:?}", &bytes[..HEADER_BYTES]);
        }
    }

    #[test]
    fn a_relay_that_returns_credit_without_reading_gets_no_more_input() {
        let context = Context::from_waker(Waker::noop());
        let (mut connections, id) = opened();
        while let Poll::Ready(written) = connections.poll_write(id, &context, &[0; 1_000]) {
            connections.handle_bytes(&frame(Kind::Credit, id, written.unwrap())).unwrap();
            assert!(connections.unsent.len() < UNSENT_BYTES_MAX / 2);
        }
    }
}

//! A relayed stream: an in-memory pipe between a session and the engine.
//!
//! The session reads and writes the *near* end of the pipe as if it were a socket. A task turns the bytes at the *far*
//! end into *steps*, the messages of a circuit, which the engine exchanges with the relay.
//!
//! A sender begins with one window of *credit*. Each `Step::Bytes` uses up its `weight`, and the receiver returns that
//! much in a `Step::Room` once it has passed the bytes to its session.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use knot_engine::{CIRCUIT_PIECE_BYTES, CIRCUIT_STEP_BYTES_MIN, CIRCUIT_WINDOW_BYTES, SessionId, Step};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::input::Input;

/// One window of data steps plus one of credit steps. The engine's flow control admits no more.
const STEPS_MAX: usize = 2 * CIRCUIT_WINDOW_BYTES / CIRCUIT_STEP_BYTES_MIN;
const PIPE_BYTES: usize = CIRCUIT_PIECE_BYTES;
/// Longest wait for send credit.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct CircuitHandle(mpsc::Sender<Step>);

impl CircuitHandle {
    /// Returns the pipe's end for the session, and the handle that takes the steps which arrive for it.
    pub(super) fn open(session: SessionId, inputs: mpsc::Sender<Input>) -> (DuplexStream, Self) {
        let (near, far) = duplex(PIPE_BYTES);
        let (steps, arriving) = mpsc::channel(STEPS_MAX);
        let (read, write) = split(far);
        let forwarder = Forwarder { session, inputs, credit: Semaphore::new(CIRCUIT_WINDOW_BYTES) };
        tokio::spawn(async move {
            tokio::join!(forwarder.forward_outgoing(read), forwarder.forward_incoming(write, arriving))
        });
        (near, Self(steps))
    }

    /// Returns false if the pipe is closed or full.
    pub(super) fn send(&self, step: Step) -> bool {
        self.0.try_send(step).is_ok()
    }
}

/// Moves bytes between the far end of the pipe and the engine.
struct Forwarder {
    session: SessionId,
    inputs: mpsc::Sender<Input>,
    /// Send credit in bytes.
    credit: Semaphore,
}

impl Forwarder {
    async fn forward_outgoing(&self, mut session: ReadHalf<DuplexStream>) {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CIRCUIT_PIECE_BYTES);
            let read = session.read_buf(&mut buffer).await;
            if !matches!(read, Ok(1..)) || !self.send_with_credit(buffer.split().freeze()).await {
                break;
            }
        }
        self.report(Step::End).await;
    }

    async fn send_with_credit(&self, bytes: Bytes) -> bool {
        let step = Step::Bytes(bytes);
        let weight = u32::try_from(step.weight()).unwrap_or(u32::MAX);
        match timeout(CREDIT_TIMEOUT, self.credit.acquire_many(weight)).await {
            Ok(Ok(credit)) => {
                credit.forget();
                self.report(step).await
            }
            Ok(Err(_)) | Err(_) => false,
        }
    }

    /// Passes arriving bytes to the session, and arriving credit to the sender. It continues after the session ends,
    /// since the last writes still need credit.
    async fn forward_incoming(&self, mut session: WriteHalf<DuplexStream>, mut arriving: mpsc::Receiver<Step>) {
        while let Some(step) = arriving.recv().await {
            match &step {
                Step::Bytes(bytes) => {
                    // Fails only if the session has ended.
                    let _ = session.write_all(bytes).await;
                    self.report(step.room_of()).await;
                }
                Step::Room(_) => self.credit.add_permits(step.weight()),
                Step::Open | Step::End => break,
            }
        }
        self.credit.close();
        let _ = session.shutdown().await;
    }

    async fn report(&self, step: Step) -> bool {
        self.inputs.send(Input::Circuit(self.session, step)).await.is_ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests panic on failure")]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(2);

    async fn reported(inputs: &mut mpsc::Receiver<Input>) -> Step {
        let Some(Input::Circuit(SESSION, step)) = inputs.recv().await else { panic!("a step of the session") };
        step
    }

    #[tokio::test(start_paused = true)]
    async fn write_without_credit_times_out() {
        let (inputs, mut reports) = mpsc::channel(16);
        let (mut near, circuit) = CircuitHandle::open(SESSION, inputs);
        let writer = tokio::spawn(async move {
            let _ = near.write_all(&vec![1; 3 * CIRCUIT_WINDOW_BYTES]).await;
        });
        let mut given = 0;
        while given < CIRCUIT_WINDOW_BYTES {
            given += reported(&mut reports).await.weight();
        }
        let begun = tokio::time::Instant::now();
        tokio::time::sleep(CREDIT_TIMEOUT / 2).await;
        assert!(reports.is_empty(), "there is no credit");
        assert!(circuit.send(Step::Room(u32::try_from(CIRCUIT_WINDOW_BYTES).unwrap())));
        for _ in 0..CIRCUIT_WINDOW_BYTES / CIRCUIT_PIECE_BYTES {
            assert!(matches!(reported(&mut reports).await, Step::Bytes(_)));
        }
        writer.abort();
        assert_eq!(reported(&mut reports).await, Step::End);
        assert!(begun.elapsed() < 2 * CREDIT_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn pending_bytes_are_sent_before_the_end() {
        let (inputs, mut reports) = mpsc::channel(16);
        let (mut near, circuit) = CircuitHandle::open(SESSION, inputs);
        assert!(circuit.send(Step::Bytes(Bytes::from_static(b"theirs"))));
        near.write_all(b"last words").await.unwrap();
        near.shutdown().await.unwrap();
        drop(near);
        let mut steps = [reported(&mut reports).await, reported(&mut reports).await, reported(&mut reports).await];
        steps.sort_by_key(|step| matches!(step, Step::Room(_)));
        assert_eq!(steps[0], Step::Bytes(Bytes::from_static(b"last words")));
        assert_eq!(steps[1], Step::End);
    }

    #[tokio::test(start_paused = true)]
    async fn remote_end_closes_the_pipe() {
        let (inputs, mut reports) = mpsc::channel(16);
        let (mut near, circuit) = CircuitHandle::open(SESSION, inputs);
        assert!(circuit.send(Step::Bytes(Bytes::from_static(b"hello"))));
        assert!(circuit.send(Step::End));
        let mut read = Vec::new();
        near.read_to_end(&mut read).await.unwrap();
        assert_eq!(read, b"hello");
        drop(near);
        assert!(matches!(reported(&mut reports).await, Step::Room(_)));
        assert_eq!(reported(&mut reports).await, Step::End);
        assert!(!circuit.send(Step::End));
    }
}

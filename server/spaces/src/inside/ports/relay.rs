//! The server's end of the *relay*, a program of knot that runs in a container and connects to its ports.
//!
//! One command carries all connections to the container. [`frame`] describes its frames, `launch` starts it, and
//! `connections` holds the state. The task in this file moves the bytes, and ends a relay that is idle or silent.
//!
//! The relay belongs to no user's stream and has no `Mark`, so it stays when one user's processes are ended.

mod connections;
#[path = "../../../relay/frame.rs"]
mod frame;
mod launch;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use self::connections::{Connections, Ending};
use self::frame::{Header, Kind};
use super::{CONNECT_TIMEOUT, Closing, not_listening, not_responding};
use crate::inside::{Channel, Chunk, Container, Input, InsideError, Output};

const PING_INTERVAL: Duration = Duration::from_secs(10);
/// A relay that has sent nothing for this many intervals counts as lost.
const SILENT_INTERVALS_MAX: u32 = 4;
/// A relay ends after this many intervals without a connection.
const IDLE_INTERVALS_MAX: u32 = 3;
/// Exceeds the relay's own limit, so that its reason arrives first.
const OPEN_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_mul(2);
/// Ctrl-^. If Podman reads it by itself, it holds it back as the first of the keys that detach a client.
const DETACH_KEY: u8 = 0x1e;

/// A running relay. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Relay(Arc<Mutex<Connections>>);

/// One connection. Dropping it closes the connection, with a reset unless its input is done.
struct Connection {
    relay: Relay,
    id: u32,
}

struct ConnectionInput(Arc<Connection>);

impl Relay {
    /// Copies the relay into the container, and starts it.
    pub(super) async fn start(container: &Container) -> Result<Self, InsideError> {
        let (input, output) = launch::launch(container).await?;
        let relay = Self(Arc::default());
        tokio::spawn(relay.clone().run(input, output));
        Ok(relay)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.connections().has_ended()
    }

    /// Connects to a port of the container's loopback address.
    pub(super) async fn connect(&self, port: u16, closing: Closing) -> Result<Channel, InsideError> {
        let id = self.connections().open(port).map_err(|ending| describe(ending, port))?;
        let connection = Arc::new(Connection { relay: self.clone(), id });

        let opened = poll_fn(|context| self.connections().poll_opened(id, context));
        let opened = timeout(OPEN_TIMEOUT, opened).await.map_err(|_| not_responding(port))?;
        opened.map_err(|ending| describe(ending, port))?;

        let input = Box::pin(ConnectionInput(connection.clone()));
        Ok(Channel { input, output: output_of(connection, port, closing), process: None })
    }

    /// Serves the relay until it ends. Closing its input then makes it exit.
    async fn run(self, mut input: Input, output: Output) {
        tokio::select! {
            () = self.send_frames(&mut input) => {}
            () = self.receive_frames(output) => {}
            () = self.watch() => {}
        }
        self.connections().end();
        let _ = timeout(PING_INTERVAL, input.shutdown()).await;
    }

    async fn send_frames(&self, input: &mut Input) {
        while let Some(mut frames) = poll_fn(|context| self.connections().poll_frames(context)).await {
            if frames.last() == Some(&DETACH_KEY) {
                frames.extend_from_slice(&Header { kind: Kind::Ping, id: 0, number: 0 }.encode());
            }
            if input.write_all(&frames).await.is_err() {
                return;
            }
        }
    }

    async fn receive_frames(&self, mut output: Output) {
        while let Ok(Some(chunk)) = output.try_next().await {
            if let Chunk::Stdout(data) = chunk
                && self.connections().handle_bytes(&data).is_err()
            {
                return tracing::warn!("the relay in a space has broken its protocol, so its connections are cut");
            }
        }
    }

    /// Pings the relay. Returns once it is idle or silent.
    async fn watch(&self) {
        loop {
            sleep(PING_INTERVAL).await;
            let mut connections = self.connections();
            let (idle_intervals, silent_intervals) = connections.handle_interval();

            let is_last_handle = Arc::strong_count(&self.0) == 1;
            if is_last_handle || idle_intervals > IDLE_INTERVALS_MAX || silent_intervals > SILENT_INTERVALS_MAX {
                // No connection may open between this decision and the end.
                return connections.end();
            }
        }
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn output_of(connection: Arc<Connection>, port: u16, closing: Closing) -> Output {
    let chunks = stream::poll_fn(move |context| connection.relay.connections().poll_output(connection.id, context));
    let is_last = move |chunk: &Result<Chunk, Ending>| {
        closing == Closing::MayReset && matches!(chunk, Ok(Chunk::OutputEnded) | Err(Ending::Failed(frame::RESET)))
    };
    let chunks = chunks.take_while(move |chunk| std::future::ready(!is_last(chunk)));
    chunks.map_err(move |ending| describe(ending, port)).boxed()
}

fn describe(ending: Ending, port: u16) -> InsideError {
    let why = match ending {
        Ending::Failed(frame::REFUSED) => return not_listening(port),
        Ending::Failed(frame::TIMED_OUT) => return not_responding(port),
        Ending::Failed(frame::RESET) => "the service has reset it",
        Ending::Failed(frame::NO_RESOURCES) => "the space may have reached its limit on processes or open files",
        Ending::Failed(_) => "the relay gives an unknown reason",
        Ending::RelayEnded => "knot's relay in the space has ended",
    };
    InsideError::Failed(format!("the connection to port {port} in the space was cut: {why}"))
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.relay.connections().close(self.id);
    }
}

impl AsyncWrite for ConnectionInput {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.0.relay.connections().poll_write(self.0.id, context, data)
    }

    /// What is written is sent without a flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.relay.connections().end_input(self.0.id);
        Poll::Ready(Ok(()))
    }
}

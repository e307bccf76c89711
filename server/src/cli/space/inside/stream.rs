//! The WebSocket into a space. [`knot_api::inside`] describes its messages.

use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use knot_api::inside::{Control, Event, MESSAGE_BYTES_MAX, Open, Reason, STDERR};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::cli::client::{Ask, Client, ClientArgs, ClientError};
use crate::cli::error::CliError;
use crate::cli::output::printable;
use crate::cli::space::lookup::{Purpose, find};

/// The most data in one message to the space.
pub(super) const CHUNK_BYTES: usize = 128 << 10;
/// The messages that wait in each direction.
const QUEUED_MAX: usize = 4;
/// Tells the server that this client is alive while its output is stalled, and it reads no pings.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// The server sends a ping every five seconds.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// A space, and the client that has found it.
pub(super) struct Space {
    pub(super) client: Client,
    pub(super) name: String,
    id: String,
}

/// What a command sends to the space.
pub(super) enum Input {
    Data(Bytes),
    Control(Control),
}

/// What a command receives from the space.
pub(super) enum Output {
    Stdout(Bytes),
    Stderr(Bytes),
    /// A message for the user, free of control characters.
    Notice(String),
    /// The service behind a port sends no more.
    Eof,
}

/// A stream that the server has declared ready.
pub(super) struct Stream {
    sink: SplitSink<Socket, Message>,
    source: SplitStream<Socket>,
    /// For an upload: whether its path is a folder.
    pub(super) is_folder: bool,
}

/// The bounded queue between a stream and the thread or task on its local side.
pub(super) fn queue<T>() -> (mpsc::Sender<T>, mpsc::Receiver<T>) {
    mpsc::channel(QUEUED_MAX)
}

impl Space {
    pub(super) async fn find(args: &ClientArgs, wanted: &str, purpose: Purpose) -> Result<Self, CliError> {
        let client = Client::from_args(args)?;
        let found = find(&client, wanted, purpose).await?;
        Ok(Self { name: printable(&found.name), id: found.space_id.clone(), client })
    }

    pub(super) fn path(&self, route: &str) -> String {
        format!("/api/spaces/{}/{route}", self.id)
    }

    /// Opens a stream, and waits until the server declares it ready.
    pub(super) async fn open(&self, open: &Open) -> Result<Stream, CliError> {
        let (mut sink, mut source) = Box::pin(self.connect()).await?.split();
        sink.send(text(open)).await.map_err(|_| lost())?;
        loop {
            match next(&mut source).await? {
                Incoming::Event(Event::Ready { is_folder }) => {
                    return Ok(Stream { sink, source, is_folder: is_folder.unwrap_or_default() });
                }
                Incoming::Event(_) | Incoming::Data(_) => {}
            }
        }
    }

    async fn connect(&self) -> Result<Socket, ClientError> {
        let ask = Ask::new(Method::GET, self.path("stream"))
            .header("connection", Some("Upgrade"))?
            .header("upgrade", Some("websocket"))?
            .header("sec-websocket-version", Some("13"))?
            .header("sec-websocket-key", Some(&generate_key()))?;

        // The answer owns the connection until the upgrade is complete.
        let mut answer = self.client.send(ask).await?;
        let upgrade = answer.head.extensions.remove::<OnUpgrade>();
        let upgrade = upgrade.ok_or_else(|| self.client.malformed("it did not open a WebSocket".to_owned()))?;
        let upgraded = upgrade.await.map_err(|error| self.client.malformed(error.to_string()))?;

        let limits = WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX)).write_buffer_size(0);
        Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Client, Some(limits)).await)
    }
}

impl Stream {
    /// Copies in both directions, and returns the exit code. Fails with [`CliError::Unread`] if `output` closes.
    pub(super) async fn relay(
        self,
        input: mpsc::Receiver<Input>,
        output: mpsc::Sender<Output>,
    ) -> Result<i64, CliError> {
        let Self { mut sink, mut source, .. } = self;
        // If sending fails, the reason is still to be read.
        let send = async {
            send_all(input, &mut sink).await;
            std::future::pending().await
        };
        tokio::select! {
            outcome = receive_all(&mut source, &output) => outcome,
            () = output.closed() => Err(CliError::Unread),
            never = send => never,
        }
    }
}

/// Sends the input and regular pings. It returns only when sending fails.
async fn send_all(mut input: mpsc::Receiver<Input>, sink: &mut SplitSink<Socket, Message>) {
    let mut pings = interval(PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pings.reset();
    loop {
        let message = tokio::select! {
            Some(input) = input.recv() => match input {
                Input::Data(data) => Message::Binary(data),
                Input::Control(control) => text(&control),
            },
            _ = pings.tick() => Message::Ping(Bytes::new()),
        };
        if sink.send(message).await.is_err() {
            return;
        }
    }
}

/// Passes on the output until the stream ends, and returns its exit code.
async fn receive_all(source: &mut SplitStream<Socket>, output: &mpsc::Sender<Output>) -> Result<i64, CliError> {
    loop {
        let received = match next(source).await? {
            Incoming::Data(mut data) => {
                if data.get_u8() == STDERR {
                    Output::Stderr(data)
                } else {
                    Output::Stdout(data)
                }
            }
            Incoming::Event(Event::Notice { message }) => Output::Notice(printable(&message)),
            Incoming::Event(Event::Eof) => Output::Eof,
            Incoming::Event(Event::Exit { code }) => return Ok(code),
            Incoming::Event(_) => continue,
        };
        output.send(received).await.map_err(|_| CliError::Unread)?;
    }
}

/// A message from the server.
enum Incoming {
    /// The first byte tells standard output from standard error, so the data is never empty.
    Data(Bytes),
    /// This is never `Event::Error`, which `next` returns as an error.
    Event(Event),
}

/// Waits for the next data or event. Fails if the connection breaks, closes or stays silent.
async fn next(source: &mut SplitStream<Socket>) -> Result<Incoming, CliError> {
    loop {
        let Ok(Some(Ok(received))) = timeout(SILENCE_TIMEOUT, source.next()).await else { return Err(lost()) };
        match received {
            Message::Binary(data) if !data.is_empty() => return Ok(Incoming::Data(data)),
            Message::Text(text) => {
                let event = serde_json::from_str(&text).unwrap_or(Event::Unknown);
                let Event::Error { reason, message } = &event else { return Ok(Incoming::Event(event)) };
                return Err(failure(reason, printable(message)));
            }
            Message::Close(_) => return Err(lost()),
            Message::Binary(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {}
        }
    }
}

/// Gives the error of a stream the exit code that fits its reason.
fn failure(reason: &Reason, error: String) -> CliError {
    let status = match reason {
        Reason::Invalid => return CliError::Usage(error),
        Reason::Unreachable => return CliError::Disconnected(error),
        Reason::Denied => StatusCode::FORBIDDEN,
        Reason::NotFound => StatusCode::NOT_FOUND,
        Reason::NotRunning => StatusCode::CONFLICT,
        Reason::TooMany | Reason::Failed | Reason::Other(_) | _ => return CliError::NotSo(error),
    };
    ClientError::Refused { status, error, hint: None }.into()
}

fn lost() -> CliError {
    CliError::Disconnected("the connection to the server was lost".to_owned())
}

fn text(message: &impl Serialize) -> Message {
    Message::text(serde_json::json!(message).to_string())
}

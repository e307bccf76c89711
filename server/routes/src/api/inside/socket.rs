//! Copies messages between a client's WebSocket and its stream. [`knot_api::inside`] describes them.

use std::time::Duration;

use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use knot_api::inside::{Event, MESSAGE_BYTES_MAX, Open, Reason};
use knot_domain::spaces::inside::{CHECK_INTERVAL, Entered, Entrant, Incoming, Outgoing, Received, StreamError};
use knot_node::net::BoxedStream;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::api::guard::authenticate;
use crate::api::state::{Shared, stopped};
use crate::serve::ClientConnection;

/// How long a client has to send its first message.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps proxies from closing an idle stream. It also finds a client that has gone while its input is blocked.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client has to take the error that ends its stream.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES: usize = 32 << 10;

type Sink = SplitSink<WebSocketStream<BoxedStream>, Message>;
type Source = SplitStream<WebSocketStream<BoxedStream>>;

/// An accepted request for a stream into a space.
#[derive(Clone)]
pub(super) struct SpaceStream {
    pub(super) api: Shared,
    /// `None` if a program serves the router by itself.
    pub(super) connection: Option<ClientConnection>,
    pub(super) entrant: Entrant,
    /// The credentials, to check them again.
    pub(super) headers: HeaderMap,
    pub(super) space_id: String,
}

/// Why no further messages are copied.
enum End {
    /// The client has disconnected, or has received the last event and closed the WebSocket.
    Gone,
    Failed(StreamError),
}

impl End {
    fn failed(reason: Reason, message: impl Into<String>) -> Self {
        Self::Failed(StreamError::new(reason, message))
    }
}

impl SpaceStream {
    /// Runs the WebSocket until it ends. `early` holds the bytes that were read past the upgrade request.
    pub(super) async fn serve(self, stream: BoxedStream, early: Bytes) {
        let limits = WebSocketConfig::default()
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(4 * MESSAGE_BYTES_MAX);
        let socket = WebSocketStream::from_partially_read(stream, early.into(), Role::Server, Some(limits)).await;
        let (mut sink, mut source) = socket.split();

        let mut stopping = self.api.stopping.clone();
        let end = tokio::select! {
            end = Box::pin(self.copy(&mut sink, &mut source)) => end,
            () = stopped(&mut stopping) => End::failed(Reason::Unreachable, "the server is shutting down"),
        };
        let _ = timeout(ERROR_TIMEOUT, close(sink, source, end)).await;
    }

    /// Reads the opening message, enters the space, and copies in both directions while the caller may stay.
    async fn copy(&self, sink: &mut Sink, source: &mut Source) -> End {
        let open: Open = match timeout(OPEN_TIMEOUT, read_open(source)).await {
            Ok(Ok(open)) => open,
            Ok(Err(end)) => return end,
            Err(_) => return End::failed(Reason::Invalid, "the first message did not arrive in time"),
        };

        if let Some(connection) = &self.connection
            && let Err(error) = connection.charge_to_space(&self.space_id, &open)
        {
            return End::Failed(error);
        }

        let copy = async {
            let Entered { outgoing, mut incoming, .. } =
                match self.api.spaces.enter(&self.entrant, &self.space_id, &open).await {
                    Ok(entered) => entered,
                    Err(error) => return End::Failed(error),
                };
            // After the last event, the stream counts until the client has read all output and closes the WebSocket.
            tokio::select! {
                end = copy_input(source, outgoing) => end,
                Err(end) = copy_output(&mut incoming, sink) => end,
            }
        };
        tokio::select! {
            end = copy => end,
            error = self.until_access_is_lost(&open) => End::Failed(error),
        }
    }

    /// Authenticates and authorizes the caller periodically, and returns the first failure.
    async fn until_access_is_lost(&self, open: &Open) -> StreamError {
        loop {
            sleep(CHECK_INTERVAL).await;
            let checked = match authenticate(&self.api, &Method::GET, &self.headers).await {
                Ok(Some(access)) => self.api.spaces.check_stream(access.caller(), &self.space_id, open).await,
                Ok(None) => Err(StreamError::new(Reason::Denied, "your login or token is no longer valid")),
                Err(error) => {
                    Err(StreamError::new(Reason::Failed, format!("cannot check your login: {}", error.parts().message)))
                }
            };
            if let Err(error) = checked {
                return error;
            }
        }
    }
}

/// Tells the client why its stream has failed, if it has, and closes the connection.
async fn close(mut sink: Sink, source: Source, end: End) {
    if let End::Failed(error) = end {
        send_last(&mut sink, &error.into()).await;
    }

    // Closing a socket with unread input would reset it, and could lose the error.
    let Ok(mut socket) = source.reunite(sink) else { return };
    let _ = SinkExt::flush(&mut socket).await;
    let _ = socket.get_mut().shutdown().await;
    let _ = tokio::io::copy(socket.get_mut(), &mut tokio::io::sink()).await;
}

async fn read_open(source: &mut Source) -> Result<Open, End> {
    match next_message(source).await? {
        Message::Text(text) => parse(&text),
        Message::Binary(_) | Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_) => {
            Err(End::failed(Reason::Invalid, "the first message must be text"))
        }
    }
}

/// Passes the client's data and control messages into the space.
async fn copy_input(source: &mut Source, mut outgoing: Outgoing) -> End {
    loop {
        match next_message(source).await {
            Ok(Message::Binary(data)) => outgoing.input(&data).await,
            Ok(Message::Text(text)) => match parse(&text) {
                Ok(control) => outgoing.control(control).await,
                Err(end) => return end,
            },
            Ok(Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_)) => {}
            Err(end) => return end,
        }
    }
}

/// Passes the space's output and events to the client. Succeeds once it has sent the last event.
async fn copy_output(incoming: &mut Incoming, sink: &mut Sink) -> Result<(), End> {
    let mut pings = interval(PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pings.reset();

    loop {
        let message = tokio::select! {
            received = incoming.next() => match received {
                Received::Output(data) => Message::Binary(data),
                Received::Event(event @ (Event::Exit { .. } | Event::Error { .. })) => {
                    send_last(sink, &event).await;
                    return Ok(());
                }
                Received::Event(event) => text_message(&event),
                _ => continue,
            },
            _ = pings.tick() => Message::Ping(Bytes::new()),
        };
        sink.send(message).await.map_err(|_| End::Gone)?;
    }
}

/// Sends the final event, followed by a close frame.
async fn send_last(sink: &mut Sink, event: &Event) {
    if sink.send(text_message(event)).await.is_ok() {
        let _ = sink.send(Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }))).await;
    }
}

/// The next text or binary message. tungstenite answers pings.
async fn next_message(source: &mut Source) -> Result<Message, End> {
    loop {
        match timeout(SILENCE_TIMEOUT, source.next()).await {
            Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => {}
            Ok(Some(Err(Error::Capacity(_)))) => {
                return Err(End::failed(Reason::Invalid, format!("a message has more than {MESSAGE_BYTES_MAX} bytes")));
            }
            Ok(Some(Ok(Message::Close(_)) | Err(_)) | None) => return Err(End::Gone),
            Ok(Some(Ok(message))) => return Ok(message),
            Err(_) => return Err(End::failed(Reason::Unreachable, "the client did not respond for a minute")),
        }
    }
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T, End> {
    serde_json::from_str(text).map_err(|error| {
        let why: String = error.to_string().chars().take(300).collect();
        End::failed(Reason::Invalid, format!("invalid message: {why}"))
    })
}

fn text_message(event: &Event) -> Message {
    Message::text(serde_json::json!(event).to_string())
}

//! One connection to a web port, as a stream of bytes. It ends when the visitor loses access.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::StatusCode;
use knot_api::inside::{Control, Event, Reason};
use knot_domain::accounts::Caller;
use knot_domain::spaces::inside::{CHECK_INTERVAL, Entered, Entrant, Incoming, Outgoing, Received};
use knot_netcheck::Pipe;
use knot_netcheck::dial::WebRoute;
use knot_node::tls::{Trust, peer_tls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf, duplex};
use tokio::time::{sleep, timeout};

use super::proxy::{RESPONSE_TIMEOUT, bad_gateway};
use super::{Refused, Visit};
use crate::api::inside::bearer;
use crate::api::state::{Shared, stopped};

const BUFFER_BYTES: usize = 64 << 10;
/// How long the application has to read the last input.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to the port in its space, with TLS if the application expects that.
pub(super) async fn open(api: &Shared, visit: &Visit, caller: Option<Caller>) -> Result<Box<dyn Pipe>, Refused> {
    let entrant = caller.map(|caller| Entrant::new(caller, bearer(&visit.headers()).as_ref()));
    let entered = api.spaces.web_ports().connect(entrant.as_ref(), &visit.address).await;
    let Entered { outgoing, mut incoming, .. } = entered.map_err(|error| refused(error.reason(), error.to_string()))?;
    if let Received::Event(Event::Error { reason, message }) = incoming.next().await {
        return Err(refused(&reason, message));
    }

    let pipe = spawn_relay(api.clone(), visit.clone(), incoming, outgoing);
    if !visit.has_tls {
        return Ok(pipe);
    }
    // The stream already ends at the container's loopback address, so a certificate would prove nothing more.
    let unverified = peer_tls(&Trust { skip_verify: true, ..Trust::default() }).map_err(|error| bad_gateway(&error))?;
    WebRoute::new("localhost", 443, None, Some(unverified)).open(pipe).await.map_err(|error| bad_gateway(&error))
}

/// Turns the messages of a stream into a byte stream. A task copies between the two, and checks the visitor's access.
fn spawn_relay(api: Shared, visit: Visit, incoming: Incoming, outgoing: Outgoing) -> Box<dyn Pipe> {
    let (input, from_client) = duplex(BUFFER_BYTES);
    let (mut to_client, output) = duplex(BUFFER_BYTES);
    let failure = Arc::new(OnceLock::new());
    let pipe = tokio::io::join(Output { data: output, failure: failure.clone() }, input);

    tokio::spawn(async move {
        let mut stopping = api.stopping.clone();
        let outcome = tokio::select! {
            outcome = copy_output(incoming, &mut to_client) => outcome,
            outcome = copy_input(from_client, outgoing) => outcome,
            why = Box::pin(until_access_is_lost(&api, &visit)) => Err(why),
            () = stopped(&mut stopping) => Err("the server is shutting down".to_owned()),
        };
        // Record the failure before `to_client` is dropped, because the reader checks for it at the end of the output.
        if let Err(why) = outcome {
            failure.get_or_init(|| why);
        }
    });
    Box::new(pipe)
}

pub(super) fn refused(reason: &Reason, message: String) -> Refused {
    let status = match reason {
        Reason::Denied => StatusCode::FORBIDDEN,
        Reason::TooMany => StatusCode::TOO_MANY_REQUESTS,
        Reason::NotRunning => StatusCode::SERVICE_UNAVAILABLE,
        Reason::Invalid | Reason::NotFound | Reason::Unreachable | Reason::Failed | Reason::Other(_) | _ => {
            StatusCode::BAD_GATEWAY
        }
    };
    Refused(status, message)
}

/// Passes on what the application sends. An error counts only if it comes before the end of that output.
async fn copy_output(mut incoming: Incoming, to_client: &mut DuplexStream) -> Result<(), String> {
    let mut has_ended = false;
    loop {
        match incoming.next().await {
            // The first byte of a message only says whether it is standard output or standard error.
            Received::Output(data) => to_client.write_all(&data[1..]).await.map_err(|error| error.to_string())?,
            Received::Event(Event::Eof) => has_ended = to_client.shutdown().await.is_ok(),
            Received::Event(Event::Error { message, .. }) if !has_ended => return Err(message),
            Received::Event(Event::Exit { .. } | Event::Error { .. }) => return Ok(()),
            Received::Event(_) | _ => {}
        }
    }
}

/// Passes on what the client sends. While the application does not read, nothing shows whether that client still
/// exists, so the wait has a limit.
async fn copy_input(mut from_client: DuplexStream, mut outgoing: Outgoing) -> Result<(), String> {
    let stalled = |_| "the application has read nothing for ten minutes".to_owned();
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
        timeout(RESPONSE_TIMEOUT, outgoing.input(&buffer[..length])).await.map_err(stalled)?;
    }

    timeout(RESPONSE_TIMEOUT, outgoing.control(Control::Eof)).await.map_err(stalled)?;
    sleep(CLOSE_TIMEOUT).await;
    Ok(())
}

/// Checks the visitor's access periodically, and returns the reason once it is gone.
async fn until_access_is_lost(api: &Shared, visit: &Visit) -> String {
    loop {
        sleep(CHECK_INTERVAL).await;
        let caller = visit.caller(api).await.unwrap_or_default();
        if let Err(why) = api.spaces.web_ports().check(caller.as_ref(), &visit.address).await {
            return why.to_string();
        }
    }
}

/// The application's output. It ends with an error if the stream was cut, so that a truncated response does not look
/// complete.
struct Output {
    data: DuplexStream,
    failure: Arc<OnceLock<String>>,
}

impl AsyncRead for Output {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.data).poll_read(context, buffer))?;

        let is_at_end = room > 0 && buffer.remaining() == room;
        if is_at_end && let Some(why) = self.failure.get() {
            return Poll::Ready(Err(io::Error::other(why.clone())));
        }
        Poll::Ready(Ok(()))
    }
}

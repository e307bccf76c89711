//! `knot space forward`. Each connection gets a stream of its own.
//!
//! A connection closes normally only after its stream is complete. Otherwise it is reset, so that the local program
//! cannot take a part of the data for the whole.

use std::io;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use knot_api::inside::{Control, Open, SpaceAccess};
use serde_json::json;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::stream::{CHUNK_BYTES, Input, Output, Space, queue};
use crate::cli::error::{CliError, Exit};
use crate::cli::output::print;
use crate::cli::typed::get;

/// Further connections wait in the listener's queue. This stays below the server's limit for one user.
const CONNECTIONS_MAX: usize = 48;
/// Ends a connection that only the service has closed. Pools keep such connections, and each holds a stream.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(30);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A port of this machine, and the port in the space that it leads to.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct PortPair {
    local: u16,
    remote: u16,
}

impl FromStr for PortPair {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        match (local.parse(), remote.parse()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(Self { local, remote }),
            _ => Err("write LOCAL:PORT such as 8080:80, with ports up to 65535"),
        }
    }
}

/// Runs until it is interrupted, or the user may no longer enter the space.
pub(super) async fn run(space: &Space, address: IpAddr, ports: &[PortPair], as_json: bool) -> Result<(), CliError> {
    if !get::<SpaceAccess>(&space.client, &space.path("access")).await?.may_enter {
        // The server refuses this stream, and its error explains why.
        space.open(&Open::Logs { follow: false, tail: Some(0) }).await?;
    }

    let mut listeners = Vec::new();
    for &pair in ports {
        let listener = listen(space, address, pair, as_json).await?;
        let port = pair.remote;
        listeners
            .push(stream::poll_fn(move |context| listener.poll_accept(context).map(|accepted| Some((accepted, port)))));
    }
    if !address.is_loopback() {
        eprintln!("warning: everybody who can reach {address} can use these ports without a login");
    }

    let mut arrivals = stream::select_all(listeners);
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some((accepted, port)) = arrivals.next(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((connection, _)) => connections.push(Box::pin(forward(space, connection, port))),
                Err(error) => {
                    eprintln!("warning: cannot accept a connection: {error}");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(outcome) = connections.next() => match outcome {
                Ok(()) | Err(CliError::Unread) => {}
                Err(error) if matches!(error.exit(), Exit::Denied | Exit::NotFound) => return Err(error),
                Err(error) => eprintln!("warning: {error}"),
            },
        }
    }
}

/// Binds the local port of a pair, and prints its address.
async fn listen(space: &Space, address: IpAddr, pair: PortPair, as_json: bool) -> Result<TcpListener, CliError> {
    let PortPair { local, remote } = pair;
    let failed = |source| CliError::Io { what: format!("cannot listen on port {local} of {address}"), source };
    let listener = TcpListener::bind((address, local)).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;

    if as_json {
        print(json!({"address": bound, "port": remote}))?;
    } else {
        print(format_args!("forwarding {bound} to port {remote} of {}", space.name))?;
    }
    Ok(listener)
}

/// Relays one local connection to `port` in the space.
async fn forward(space: &Space, mut connection: TcpStream, port: u16) -> Result<(), CliError> {
    let _ = connection.set_nodelay(true);
    // With a linger time of zero, closing resets the connection, even if the process is killed.
    let _ = SockRef::from(&connection).set_linger(Some(Duration::ZERO));
    let stream = space.open(&Open::Forward { port }).await?;

    let (input, to_space) = queue();
    let (from_space, output) = queue();
    let (reader, writer) = connection.split();
    let (has_output_ended, output_end) = watch::channel(false);
    let send = send_input(reader, &input, output_end);
    let receive = write_output(output, writer, has_output_ended);
    tokio::select! {
        (relayed, ()) = async { tokio::join!(stream.relay(to_space, from_space), receive) } => relayed?,
        // The local program has reset or abandoned its connection.
        _ = send => return Ok(()),
    };

    // The stream is complete, so the connection may close normally.
    let _ = SockRef::from(&connection).set_linger(None);
    Ok(())
}

/// Passes the local program's data to the stream. It returns only if the connection fails, or stays idle after the
/// service has closed its side.
async fn send_input(
    mut reader: ReadHalf<'_>,
    input: &mpsc::Sender<Input>,
    mut output_end: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(CHUNK_BYTES / 2);
        let abandoned = async {
            let _ = output_end.wait_for(|has_ended| *has_ended).await;
            sleep(HALF_CLOSED_TIMEOUT).await;
        };
        let mut limited = (&mut reader).take(CHUNK_BYTES as u64);
        let bytes = tokio::select! {
            read = limited.read_buf(&mut buffer) => read?,
            () = abandoned => return Ok(()),
        };
        if bytes == 0 {
            break;
        }
        let _ = input.send(Input::Data(buffer.split().freeze())).await;
    }

    // The service may still answer, so the end of the input must not end the connection.
    let _ = input.send(Input::Control(Control::Eof)).await;
    std::future::pending().await
}

/// Passes the service's data to the local program, until the stream ends or a write fails.
async fn write_output(
    mut output: mpsc::Receiver<Output>,
    mut writer: WriteHalf<'_>,
    has_output_ended: watch::Sender<bool>,
) {
    while let Some(received) = output.recv().await {
        let written = match received {
            Output::Stdout(data) => writer.write_all(&data).await,
            Output::Eof => {
                has_output_ended.send_replace(true);
                let _ = SockRef::from(writer.as_ref()).set_linger(None);
                writer.shutdown().await
            }
            Output::Stderr(_) | Output::Notice(_) => Ok(()),
        };
        if written.is_err() {
            break;
        }
    }
}

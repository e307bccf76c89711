//! An HTTP proxy between a client and one server, with the faults of `clients/cases/README.md`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use serde::Deserialize;
use serde_json::Value;

/// This also limits the requests of a case, because the proxy closes the connection after each.
const CONNECTIONS_MAX: usize = 256;
/// What a response or event lacks at its end if the proxy cuts it.
const CUT_BYTES: usize = 8;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Fault {
    down: bool,
    answer: Option<Answer>,
    writes: Option<WriteFault>,
    events_per_feed: Option<usize>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Answer {
    status: u16,
    body: Value,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum WriteFault {
    LoseResponse,
    HalveResponse,
}

pub(super) struct FaultProxy {
    pub(super) url: String,
    fault: Arc<Mutex<Fault>>,
}

impl FaultProxy {
    pub(super) fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { url: format!("http://{}", listener.local_addr().unwrap()), fault: Arc::default() };
        let fault = proxy.fault.clone();
        thread::spawn(move || {
            for client in listener.incoming().take(CONNECTIONS_MAX).flatten() {
                let fault = fault.lock().unwrap().clone();
                thread::spawn(move || serve(client, server, fault));
            }
        });
        proxy
    }

    pub(super) fn set(&self, fault: Fault) {
        *self.fault.lock().unwrap() = fault;
    }
}

fn serve(mut client: TcpStream, server: SocketAddr, fault: Fault) -> io::Result<()> {
    let request = read_request(&client)?;
    if fault.down {
        return Ok(());
    }
    if let Some(Answer { status, body }) = fault.answer {
        let body = body.to_string();
        return write!(
            client,
            "HTTP/1.1 {status} \r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
            body.len()
        );
    }

    let mut server = TcpStream::connect(server)?;
    server.write_all(&request)?;

    if let Some(writes) = fault.writes
        && !request.starts_with(b"GET ")
    {
        let mut response = Vec::new();
        server.read_to_end(&mut response)?;
        return match writes {
            WriteFault::LoseResponse => Ok(()),
            WriteFault::HalveResponse => client.write_all(&response[..response.len() - CUT_BYTES]),
        };
    }
    if let Some(count) = fault.events_per_feed
        && request.starts_with(b"GET /api/changes")
    {
        return pass_events(server, client, count);
    }
    io::copy(&mut server, &mut client).map(drop)
}

/// Reads one request, and adds `Connection: close`, so that its response ends with the connection.
fn read_request(client: &TcpStream) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(client);
    let (mut head, mut body_bytes) = (String::new(), 0);
    for line in reader.by_ref().lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if let Some(length) = line.strip_prefix("content-length: ") {
            body_bytes = length.parse().unwrap();
        }
        head += &format!("{line}\r\n");
    }

    let mut request = (head + "connection: close\r\n\r\n").into_bytes();
    reader.take(body_bytes).read_to_end(&mut request)?;
    Ok(request)
}

/// Passes `count` events, and the beginning of the next. Unlike the lines of HTTP, those of an event end without `\r`.
fn pass_events(server: TcpStream, mut client: TcpStream, count: usize) -> io::Result<()> {
    let mut server = BufReader::new(server);
    let mut next_event = || {
        let mut event = Vec::new();
        while !event.ends_with(b"\n\n") {
            if server.read_until(b'\n', &mut event)? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
        Ok(event)
    };

    for _ in 0..count {
        client.write_all(&next_event()?)?;
    }
    let event = next_event()?;
    client.write_all(&event[..event.len() - CUT_BYTES])
}

//! A minimal keep-alive HTTP/1.1 client. A small request costs one write and one read.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use memchr::memmem;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The longest time that a server may stay silent.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const BUFFER_BYTES_MAX: usize = 64 << 20;
const READ_BYTES: usize = 64 << 10;
/// How much of an unexpected response an error quotes.
const QUOTED_BYTES_MAX: usize = 500;

/// A connection that carries one request at a time, and reuses its buffers.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    /// The header lines of every request.
    headers: String,
    request: Vec<u8>,
    input: Vec<u8>,
    /// How much of `input` is consumed.
    at: usize,
    /// The decoded body, if it came in chunks.
    body: Vec<u8>,
}

/// A response whose body lies in the buffers of its connection.
#[derive(Clone, Copy, Debug)]
pub struct Response<'a> {
    status: u16,
    body: &'a [u8],
}

/// A response that never ends.
#[derive(Debug)]
pub(crate) struct Stream(Connection);

/// What the client needs from the head of a response.
struct Head {
    status: u16,
    /// The length of the body, or `None` if it comes in chunks.
    length: Option<usize>,
}

impl Connection {
    /// Connects to `address`. Every request will carry `token` as a bearer token.
    pub async fn open(address: SocketAddr, token: Option<&str>) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let authorization = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
        let headers = format!("host: {address}\r\n{authorization}");
        Ok(Self { stream, headers, request: Vec::new(), input: Vec::new(), at: 0, body: Vec::new() })
    }

    /// Sends a request, and reads the whole response.
    pub async fn ask(&mut self, method: &str, path: &str, body: &str) -> io::Result<Response<'_>> {
        self.ask_with(method, path, "", body).await
    }

    /// Like [`ask`](Self::ask), with additional `headers`, each of which ends with CRLF.
    pub(crate) async fn ask_with(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> io::Result<Response<'_>> {
        let Head { status, length } = self.send(method, path, headers, body).await?;
        if let Some(length) = length {
            let range = self.take(length).await?;
            return Ok(Response { status, body: &self.input[range] });
        }
        self.body.clear();
        while self.read_chunk().await? {}
        Ok(Response { status, body: &self.body })
    }

    /// Expects 200 and a JSON body.
    pub async fn json(&mut self, method: &str, path: &str, body: &str) -> io::Result<Value> {
        Ok(serde_json::from_slice(self.ask(method, path, body).await?.expect_status(200)?)?)
    }

    /// Sends a request whose response must be 200 with a chunked body.
    pub(crate) async fn stream(mut self, method: &str, path: &str, body: &str) -> io::Result<Stream> {
        self.body.clear();
        match self.send(method, path, "", body).await? {
            Head { status: 200, length: None } => Ok(Stream(self)),
            Head { status, .. } => Err(io::Error::other(format!("{path} returned {status}, and no stream"))),
        }
    }

    /// Sends a request, and reads the head of its response.
    async fn send(&mut self, method: &str, path: &str, headers: &str, body: &str) -> io::Result<Head> {
        self.request.clear();
        write!(
            self.request,
            "{method} {path} HTTP/1.1\r\n{}{headers}content-length: {}\r\n\r\n{body}",
            self.headers,
            body.len()
        )?;
        tokio::time::timeout(TIMEOUT, self.stream.write_all(&self.request)).await??;

        let head = self.take_through(b"\r\n\r\n").await?;
        let head = String::from_utf8_lossy(&self.input[head]);
        parse_head(&head).ok_or_else(|| io::Error::other(format!("invalid HTTP response: {head}")))
    }

    /// Appends a chunk to `body`. Returns false at the end of the response.
    async fn read_chunk(&mut self) -> io::Result<bool> {
        let line = self.take_through(b"\r\n").await?;
        let length = usize::from_str_radix(String::from_utf8_lossy(&self.input[line]).trim_end(), 16);
        let length = length.ok().filter(|length| *length <= BUFFER_BYTES_MAX.saturating_sub(self.body.len()));
        let length = length.ok_or_else(|| io::Error::other("invalid or oversized HTTP chunk"))?;

        if length == 0 {
            // The last chunk is followed by trailers and an empty line.
            while self.take_through(b"\r\n").await?.len() > 2 {}
            return Ok(false);
        }

        // A CRLF follows the data.
        let chunk = self.take(length + 2).await?;
        self.body.extend_from_slice(&self.input[chunk][..length]);
        Ok(true)
    }

    /// Consumes the input up to the end of the next `delimiter`.
    async fn take_through(&mut self, delimiter: &[u8]) -> io::Result<Range<usize>> {
        loop {
            match memmem::find(&self.input[self.at..], delimiter) {
                Some(found) => return self.take(found + delimiter.len()).await,
                None => self.read().await?,
            }
        }
    }

    /// Consumes `length` bytes. The range is valid until the next read.
    async fn take(&mut self, length: usize) -> io::Result<Range<usize>> {
        while self.input.len() - self.at < length {
            self.read().await?;
        }
        self.at += length;
        Ok(self.at - length..self.at)
    }

    /// Discards the consumed input, and waits for more.
    async fn read(&mut self) -> io::Result<()> {
        self.input.drain(..std::mem::take(&mut self.at));
        if self.input.len() > BUFFER_BYTES_MAX {
            return Err(io::Error::other("oversized HTTP response"));
        }

        self.input.reserve(READ_BYTES);
        match tokio::time::timeout(TIMEOUT, self.stream.read_buf(&mut self.input)).await?? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
            _ => Ok(()),
        }
    }
}

impl<'a> Response<'a> {
    /// Returns the body. The error for 503 has the kind `ResourceBusy`, since a starting server responds with that.
    pub fn expect_status(self, status: u16) -> io::Result<&'a [u8]> {
        if self.status == status {
            return Ok(self.body);
        }
        let kind = if self.status == 503 { io::ErrorKind::ResourceBusy } else { io::ErrorKind::Other };
        let body = String::from_utf8_lossy(&self.body[..self.body.len().min(QUOTED_BYTES_MAX)]);
        Err(io::Error::new(kind, format!("expected status {status}, got {}: {body}", self.status)))
    }
}

impl Stream {
    /// Copies the body to `sink` up to the end of the next `marker`.
    pub(crate) async fn copy_through(&mut self, marker: &str, sink: &mut impl Write) -> io::Result<()> {
        let connection = &mut self.0;
        let finder = memmem::Finder::new(marker);

        // Heartbeats would keep the timeout of a single read from expiring.
        let copy = async {
            loop {
                let found = finder.find(&connection.body);
                let end = match found {
                    Some(at) => at + marker.len(),
                    // The last bytes stay, because they may be the start of a marker.
                    None => connection.body.len().saturating_sub(marker.len()),
                };
                sink.write_all(&connection.body[..end])?;
                connection.body.drain(..end);

                if found.is_some() {
                    return Ok(());
                }
                if !connection.read_chunk().await? {
                    return Err(io::Error::other(format!("the stream ended before {marker}")));
                }
            }
        };
        tokio::time::timeout(crate::process::STEP_TIMEOUT, copy).await?
    }
}

fn parse_head(head: &str) -> Option<Head> {
    let status = head.split(' ').nth(1)?.parse().ok()?;
    for (name, value) in head.lines().filter_map(|line| line.split_once(':')) {
        if name.eq_ignore_ascii_case("content-length") {
            return Some(Head { status, length: Some(value.trim().parse().ok()?) });
        }
        if name.eq_ignore_ascii_case("transfer-encoding") {
            return Some(Head { status, length: None });
        }
    }
    None
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// A connection to a server that sends `responses` byte by byte, whatever it is asked.
    pub(crate) async fn scripted(responses: String) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = Connection::open(listener.local_addr().unwrap(), None).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        tokio::spawn(async move {
            for byte in responses.bytes() {
                stream.write_all(&[byte]).await?;
                tokio::task::yield_now().await;
            }
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        });
        connection
    }

    pub(crate) fn response(status: u16, body: &str) -> String {
        format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    }

    const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";

    #[tokio::test]
    async fn one_connection_reads_responses_of_both_framings() {
        let chunked = format!("{CHUNKED}A\r\n0123456789\r\n2\r\n\r\n\r\n0\r\ntrailer: 1\r\n\r\n");
        let mut connection = scripted([response(201, "one"), chunked, response(503, "busy")].concat()).await;
        assert_eq!(connection.ask("PUT", "/", "").await.unwrap().expect_status(201).unwrap(), b"one");
        assert_eq!(connection.ask("GET", "/", "").await.unwrap().expect_status(200).unwrap(), b"0123456789\r\n");
        assert_eq!(connection.json("GET", "/", "").await.unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    }

    #[tokio::test]
    async fn a_truncated_response_is_an_error() {
        for truncated in [response(200, "whole").replace("whole", "who"), format!("{CHUNKED}1\r\na\r\n")] {
            assert!(scripted(truncated).await.ask("GET", "/", "").await.is_err());
        }
    }

    #[tokio::test]
    async fn a_stream_finds_markers_across_chunks() {
        let connection = scripted(format!("{CHUNKED}6\r\nfirstE\r\n8\r\nNDtwoEND\r\n0\r\n\r\n")).await;
        let mut stream = connection.stream("GET", "/", "").await.unwrap();
        for expected in ["firstEND", "twoEND"] {
            let mut copied = Vec::new();
            stream.copy_through("END", &mut copied).await.unwrap();
            assert_eq!(copied, expected.as_bytes());
        }
        assert!(stream.copy_through("END", &mut io::sink()).await.is_err());
    }
}

//! A minimal keep-alive HTTP/1.1 client.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const ANSWER_BYTES_MAX: usize = 64 << 20;
const READ_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    token: String,
    request: Vec<u8>,
    answer: Vec<u8>,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr, token: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, token: token.to_owned(), request: Vec::new(), answer: Vec::new() })
    }

    pub(crate) async fn get(&mut self, path: &str) -> io::Result<String> {
        match self.ask("GET", path, &[]).await? {
            (200, body) => Ok(String::from_utf8_lossy(body).into_owned()),
            (status, body) => Err(refused(status, body)),
        }
    }

    pub(crate) async fn ask(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<(u16, &[u8])> {
        self.send(method, path, body).await?;
        self.answer.clear();
        let (status, head, length) = loop {
            self.read().await?;
            if let Some(head) = head_len(&self.answer) {
                let text = std::str::from_utf8(&self.answer[..head]).map_err(io::Error::other)?;
                break (status(text)?, head, content_length(text)?);
            }
        };
        let end = head + length.min(ANSWER_BYTES_MAX);
        while self.answer.len() < end {
            self.read().await?;
        }
        Ok((status, &self.answer[head..end]))
    }

    async fn send(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<()> {
        use std::io::Write as _;
        self.request.clear();
        write!(
            self.request,
            "{method} {path} HTTP/1.1\r\nhost: bench\r\nauthorization: Bearer {}\r\ncontent-length: {}\r\n\r\n",
            self.token,
            body.len()
        )?;
        self.request.extend_from_slice(body);
        self.stream.write_all(&self.request).await
    }

    async fn read(&mut self) -> io::Result<()> {
        self.answer.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.answer).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

fn refused(status: u16, body: &[u8]) -> io::Error {
    io::Error::other(format!("{status} {}", String::from_utf8_lossy(body)))
}

fn head_len(answer: &[u8]) -> Option<usize> {
    answer.windows(4).position(|window| window == b"\r\n\r\n").map(|at| at + 4)
}

fn status(head: &str) -> io::Result<u16> {
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    status.ok_or_else(|| io::Error::other(format!("not an answer: {head:?}")))
}

fn content_length(head: &str) -> io::Result<usize> {
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().ok())?
    });
    length.ok_or_else(|| io::Error::other("an answer without content-length"))
}

//! How to start Redis, and its protocol RESP.
//!
//! A document is the string value of the key `collection/key`. The first server is the primary. It syncs its log
//! before it responds, and replicates afterwards, which is what knot promises without `w`.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::process::Command;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::documents::Collection;
use crate::http::{BUFFER_BYTES_MAX, TIMEOUT};
use crate::system::{Member, Program};

const LINE_BYTES_MAX: u64 = 4 << 10;

#[derive(Debug)]
pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
    request: Vec<u8>,
}

/// The command that starts a server.
pub(crate) fn prepare(program: &Program, member: &Member, primary: &Member) -> Command {
    let mut command = program.command(&member.folder);
    command.arg("--dir").arg(&member.folder).arg("--logfile").arg(member.folder.join("server.log"));
    command.args(["--bind", &member.http.ip().to_string(), "--port", &member.http.port().to_string()]);
    command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    // A snapshot or a rewrite runs in a child process, whose processor time the benchmark would miss.
    command.args(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
    // By default, the first sync of a replica waits for 5 s.
    command.args(["--repl-diskless-sync-delay", "0"]);
    if member.name != primary.name {
        command.args(["--replicaof", &primary.http.ip().to_string(), &primary.http.port().to_string()]);
    }
    command
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), request: Vec::new() })
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) -> io::Result<()> {
        self.call(&["SET", key, value]).await.map(drop)
    }

    pub(crate) async fn get(&mut self, key: &str) -> io::Result<Vec<u8>> {
        self.call(&["GET", key]).await
    }

    pub(crate) async fn count(&mut self, collection: Collection) -> io::Result<u64> {
        let pattern = format!("{}/*", collection.name());
        let count = self.call(&["EVAL", "return #redis.call('KEYS', ARGV[1])", "0", &pattern]).await?;
        String::from_utf8_lossy(&count).parse().map_err(io::Error::other)
    }

    /// How much of the primary's stream the server has applied, once it is in a cluster of `size`.
    pub(crate) async fn offset(&mut self, size: usize) -> io::Result<Option<String>> {
        let info = self.call(&["INFO", "replication"]).await?;
        let info = String::from_utf8_lossy(&info);
        let is_linked = info.contains("master_link_status:up") || info.matches("state=online").count() == size - 1;
        if !is_linked {
            return Ok(None);
        }

        let offset = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:"));
        Ok(offset.map(str::to_owned))
    }

    /// Sends a command, and returns the reply, which must be a string or an integer.
    async fn call(&mut self, words: &[&str]) -> io::Result<Vec<u8>> {
        self.request.clear();
        write!(self.request, "*{}\r\n", words.len())?;
        for word in words {
            write!(self.request, "${}\r\n{word}\r\n", word.len())?;
        }

        let exchange = async {
            self.stream.write_all(&self.request).await?;
            read_reply(&mut self.stream).await
        };
        tokio::time::timeout(TIMEOUT, exchange).await?
    }
}

async fn read_reply(input: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut line = String::new();
    (&mut *input).take(LINE_BYTES_MAX).read_line(&mut line).await?;
    let line = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;

    // A simple string or an integer is just this line.
    if let Some(text) = line.strip_prefix(['+', ':']) {
        return Ok(text.into());
    }

    // A bulk string has its length in this line. Its content and a CRLF follow.
    let length = line.strip_prefix('$').and_then(|digits| digits.parse::<usize>().ok());
    let Some(length) = length.filter(|length| *length <= BUFFER_BYTES_MAX) else {
        let kind = if line.starts_with("-LOADING") { io::ErrorKind::ResourceBusy } else { io::ErrorKind::Other };
        return Err(io::Error::new(kind, format!("unexpected reply: {line}")));
    };
    let mut value = vec![0; length + 2];
    input.read_exact(&mut value).await?;
    value.truncate(length);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replies_are_read_one_after_another() {
        let mut input = &b"+OK\r\n$4\r\na\r\nb\r\n:12\r\n"[..];
        for expected in ["OK", "a\r\nb", "12"] {
            assert_eq!(read_reply(&mut input).await.unwrap(), expected.as_bytes());
        }
    }

    #[tokio::test]
    async fn an_error_a_missing_key_and_a_truncated_reply_fail() {
        for reply in ["-READONLY replica\r\n", "$-1\r\n", "$4\r\nab", "+O", ""] {
            assert!(read_reply(&mut reply.as_bytes()).await.is_err(), "{reply}");
        }
    }
}

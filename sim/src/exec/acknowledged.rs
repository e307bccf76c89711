//! Checks that the servers still hold the writes that they have confirmed.
//!
//! The simulator does not know the program's writes. But each response to a write has a causal token, which names it.
//! A server's process appends these tokens to a file as it sends them. In the end, the server must accept each one.
//! The servers agree by then, so all of them hold what this one does.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::sync::Arc;

use crate::checker::Invariant;
use crate::harness::agreement::Agreement;
use crate::harness::{Answer, Request};
use crate::machine::unready::{IoContext, Unready};

/// Each line has a token, a space, and the start of its request.
const FILE_NAME: &str = "acknowledged";
/// Only this many of a server's latest responses are checked.
const CHECKED_MAX: usize = 50_000;
/// The server takes no more tokens in one request.
const TOKENS_PER_REQUEST: usize = 8;
const REQUEST_BYTES_MAX: usize = 200;
const HEADER: &str = "knot-causal";

/// The file of one server's process.
#[derive(Clone, Debug)]
pub(super) struct AcknowledgedLog(Arc<File>);

/// Follows the requests and responses of one HTTP connection.
#[derive(Debug)]
pub(super) struct Exchange {
    log: AcknowledgedLog,
    /// The method and the path of the request that awaits its response.
    request: Option<String>,
}

struct Acknowledged {
    token: String,
    request: String,
}

impl AcknowledgedLog {
    /// `folder` is that of the machine.
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(OpenOptions::new().create(true).append(true).open(folder.join(FILE_NAME))?)))
    }
}

impl Exchange {
    pub(super) const fn new(log: AcknowledgedLog) -> Self {
        Self { log, request: None }
    }

    pub(super) fn on_received(&mut self, bytes: &[u8]) {
        if self.request.is_none() {
            let start = String::from_utf8_lossy(&bytes[..bytes.len().min(REQUEST_BYTES_MAX)]);
            self.request = Some(start.split(" HTTP/").next().unwrap_or_default().replace(char::is_control, " "));
        }
    }

    /// Records the token, if these bytes begin a successful response that has one.
    pub(super) fn on_sending(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !bytes.starts_with(b"HTTP/1.") || bytes.starts_with(b"HTTP/1.1 100") {
            return Ok(());
        }
        let request = self.request.take().unwrap_or_default();
        let head_bytes = memchr::memmem::find(bytes, b"\r\n\r\n").unwrap_or_default();
        let head = String::from_utf8_lossy(&bytes[..head_bytes]);

        let is_success = head.split(' ').nth(1).is_some_and(|status| status.starts_with('2'));
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        match headers.find(|(name, _)| name.eq_ignore_ascii_case(HEADER)) {
            Some((_, token)) if is_success => (&*self.log.0).write_all(format!("{token} {request}\n").as_bytes()),
            Some(_) | None => Ok(()),
        }
    }
}

/// Reports the first write that each server has lost. Returns the number of writes that it has checked.
pub(super) async fn check(agreement: &Agreement, folder: &Path) -> Result<usize, Unready> {
    let mut checked = 0;
    for &node in &agreement.nodes {
        let file = folder.join(&agreement.scenario.nodes[node].name).join(FILE_NAME);
        let writes = read_latest(&file).at_path(&file)?;
        checked += writes.len();
        if let Some(detail) = find_lost(agreement, node, &writes).await {
            agreement.findings.lock().violation(Invariant::AcknowledgedKept, agreement.site.now(), node, detail);
        }
    }
    Ok(checked)
}

fn read_latest(file: &Path) -> io::Result<Vec<Acknowledged>> {
    let mut latest = VecDeque::new();
    for line in BufReader::new(File::open(file)?).lines() {
        if let Some((token, request)) = line?.split_once(' ') {
            latest.push_back(Acknowledged { token: token.to_owned(), request: request.to_owned() });
        }
        if latest.len() > CHECKED_MAX {
            latest.pop_front();
        }
    }
    Ok(latest.into())
}

async fn find_lost(agreement: &Agreement, node: usize, writes: &[Acknowledged]) -> Option<String> {
    for group in writes.chunks(TOKENS_PER_REQUEST) {
        if group.len() > 1 && refusal(agreement, node, group).await.is_none() {
            continue;
        }
        for write in group {
            if let Some(why) = refusal(agreement, node, std::slice::from_ref(write)).await {
                return Some(format!("it lacks a write that its response to `{}` has confirmed: {why}", write.request));
            }
        }
    }
    None
}

/// The server's answer, unless it holds all these writes.
async fn refusal(agreement: &Agreement, node: usize, writes: &[Acknowledged]) -> Option<String> {
    let tokens: Vec<&str> = writes.iter().map(|write| write.token.as_str()).collect();
    let request = Request::get("/api/documents/knot-sim/any").with(HEADER, &tokens.join(","));
    match request.ask(&agreement.site, node).await {
        Ok(Answer { status: 200 | 404 | 410, .. }) => None,
        Ok(Answer { status, body, .. }) => Some(format!("{status} {}", body["error"].as_str().unwrap_or_default())),
        Err(error) => Some(error.to_string()),
    }
}

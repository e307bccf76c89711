//! Blocking access to a server's backup and restore routes.

use std::io::{self, Read};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use knot_api::backup::{RestoreOutcome, RestoreRequest, SavedDocument};
use knot_api::build;
use knot_api::status::Pong;
use knot_domain::accounts::{OWN_COLLECTIONS, SHARES};
use knot_domain::backup::BackupReader;
use knot_domain::durations::duration_text;
use knot_engine::documents::{DocumentId, Scope};
use knot_formats::size::{BODY_BYTES_MAX, BODY_TIMEOUT, DOCUMENT_TEXT_BYTES_MAX, RESTORES_MAX};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::access::Access;
use super::files::{failure, next_document, value_of};
use crate::cli::client::{Ask, Client, ClientArgs, ClientError};
use crate::cli::connect::Answer;
use crate::cli::error::CliError;
use crate::cli::output::{print, printable};
use crate::cli::typed::{get, receive, request};

const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
const ENVELOPE_BYTES: usize = r#"{"documents":[]}"#.len();
/// Size limit of one batch. A document above it is sent in a separate request.
const BATCH_BYTES_MAX: usize = BODY_BYTES_MAX - ENVELOPE_BYTES;

/// One server, and the runtime on which blocking code waits for it.
pub(super) struct Remote {
    client: Client,
    pub(super) zone: String,
    runtime: Runtime,
    as_json: bool,
}

impl Remote {
    pub(super) fn new(args: &ClientArgs) -> Result<Self, CliError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failure)?;
        let client = Client::from_args(args)?;
        let zone = printable(&runtime.block_on(get::<Pong>(&client, "/api/ping"))?.zone);
        Ok(Self { client: client.pinned(), zone, runtime, as_json: args.json })
    }

    /// Starts to download a backup of the server.
    pub(super) fn backup(&self) -> Result<BackupReader<'_>, CliError> {
        let answer = self.runtime.block_on(self.client.send(Ask::new(Method::POST, "/api/backup".to_owned())))?;
        let download = Download { runtime: &self.runtime, answer, unread: Bytes::new() };
        BackupReader::open(Box::new(download), &mut || None).map_err(failure)
    }

    /// The server's current users, passwords and tokens. Only a backup reveals the passwords.
    pub(super) fn access(&self) -> Result<Access, CliError> {
        let mut backup = self.backup()?;
        let mut access = Access::default();
        while let Some(document) = next_document(&mut backup)? {
            if Access::depends_on(document.id()) {
                access.insert(document.id(), &value_of(&document)?);
            }
        }
        Ok(access)
    }

    pub(super) fn upload(&self, is_dry_run: bool) -> Upload<'_> {
        Upload {
            remote: self,
            is_dry_run,
            batch: Vec::new(),
            batch_bytes: 0,
            records: Vec::new(),
            totals: Totals::default(),
        }
    }
}

/// The body of a response as a blocking reader.
struct Download<'a> {
    runtime: &'a Runtime,
    answer: Answer,
    unread: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let next = async { tokio::time::timeout(SILENCE_TIMEOUT, self.answer.body.frame()).await };
            let Some(frame) = self.runtime.block_on(next)? else { return Ok(0) };
            let frame = frame.map_err(|_| io::Error::other("the connection ended early; see the server's log"))?;
            self.unread = frame.into_data().unwrap_or_default();
        }
        (&mut self.unread).reader().read(to)
    }
}

/// Sends writes and deletes to the server in batches, and counts their outcomes. A dry run lists them instead.
pub(super) struct Upload<'a> {
    remote: &'a Remote,
    is_dry_run: bool,
    batch: Vec<SavedDocument>,
    batch_bytes: usize,
    /// System records go last, because they can end the caller's access.
    records: Vec<SizedDocument>,
    totals: Totals,
}

/// `writes` and `deletes` count what was requested. The other fields count the outcomes.
#[derive(Default, serde::Serialize)]
struct Totals {
    writes: u64,
    deletes: u64,
    changed: u64,
    unchanged: u64,
    skipped: u64,
    failed: u64,
}

impl Upload<'_> {
    /// Queues a write, or a delete if `value` is `None`.
    pub(super) fn push(&mut self, id: &DocumentId, value: Option<&Value>) -> Result<(), CliError> {
        self.push_expiring(id, value, None)
    }

    /// Like [`Upload::push`], for a document that may have a time to live.
    pub(super) fn push_expiring(
        &mut self,
        id: &DocumentId,
        value: Option<&Value>,
        ttl: Option<Duration>,
    ) -> Result<(), CliError> {
        self.totals.writes += u64::from(value.is_some());
        self.totals.deletes += u64::from(value.is_none());

        let item = match SizedDocument::new(id, value) {
            Ok(item) => item.expiring(ttl),
            Err(error) => {
                self.report_failure(&format!("{id}: {error}"));
                return Ok(());
            }
        };

        if self.is_dry_run {
            let verb = if value.is_some() { "write" } else { "delete" };
            return if self.remote.as_json { Ok(()) } else { print(format_args!("{verb} {id}")) };
        }
        if id.collection().starts_with(OWN_COLLECTIONS) {
            self.records.push(item);
            return Ok(());
        }
        if item.bytes > BATCH_BYTES_MAX { self.send_large(id, item) } else { self.add(item) }
    }

    /// Reports a saved token or share that the cluster has revoked. It counts as a write that was skipped.
    pub(super) fn skip_revoked(&mut self, what: &str) {
        self.totals.writes += 1;
        self.report_revoked(what);
    }

    /// For a dry run: counts a write of the value that the server has.
    pub(super) fn skip_unchanged(&mut self) {
        self.totals.writes += 1;
        self.totals.unchanged += 1;
    }

    /// For a dry run: reports a write that the server would refuse.
    pub(super) fn skip_invalid(&mut self, why: &str) {
        self.totals.writes += 1;
        self.report_failure(why);
    }

    /// Sends the current batch, and returns whether no document has failed yet.
    pub(super) fn has_succeeded_so_far(&mut self) -> Result<bool, CliError> {
        self.flush()?;
        Ok(self.totals.failed == 0)
    }

    /// Sends the remaining documents, then the system records, and prints the totals.
    pub(super) fn finish(mut self) -> Result<(), CliError> {
        self.flush()?;
        for record in std::mem::take(&mut self.records) {
            self.add(record)?;
        }
        self.flush()?;

        let Totals { writes, deletes, changed, skipped, failed, .. } = self.totals;
        if !self.is_dry_run {
            self.totals.unchanged = (writes + deletes).saturating_sub(changed + skipped + failed);
        }
        print(self.summary())?;
        if failed == 0 { Ok(()) } else { Err(failure(format!("{failed} failed; it is safe to repeat the command"))) }
    }

    fn summary(&self) -> String {
        if self.remote.as_json {
            return json!(self.totals).to_string();
        }

        let Totals { writes, deletes, changed, unchanged: kept, skipped, .. } = self.totals;
        let skips = if skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
        if !self.is_dry_run {
            format!("{writes} to write, {deletes} to delete: {changed} changed, {kept} unchanged{skips}")
        } else if kept > 0 {
            let writes = writes - kept;
            format!("{writes} to write, {deletes} to delete, {kept} already equal{skips}; nothing was changed")
        } else {
            format!("{writes} to write, {deletes} to delete{skips}; nothing was changed")
        }
    }

    fn add(&mut self, item: SizedDocument) -> Result<(), CliError> {
        if self.batch.len() == RESTORES_MAX || self.batch_bytes + item.bytes > BATCH_BYTES_MAX {
            self.flush()?;
        }
        // The extra byte is the comma before the next document.
        self.batch_bytes += item.bytes + 1;
        self.batch.push(item.document);
        Ok(())
    }

    /// Sends a document that exceeds a batch. Earlier releases refuse it, which must not stop the other documents.
    fn send_large(&mut self, id: &DocumentId, item: SizedDocument) -> Result<(), CliError> {
        self.flush()?;
        match self.send(vec![item.document], item.bytes) {
            Err(ClientError::Refused {
                status: StatusCode::PAYLOAD_TOO_LARGE | StatusCode::BAD_REQUEST,
                error,
                ..
            }) => {
                self.report_failure(&format!("{id}: {error}"));
                Ok(())
            }
            sent => sent.map_err(|error| self.report_stop(error)),
        }
    }

    pub(super) fn flush(&mut self) -> Result<(), CliError> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let batch = std::mem::take(&mut self.batch);
        let bytes = std::mem::take(&mut self.batch_bytes);
        self.send(batch, bytes).map_err(|error| self.report_stop(error))
    }

    /// `bytes` is the size of `documents` as JSON.
    fn send(&mut self, documents: Vec<SavedDocument>, bytes: usize) -> Result<(), ClientError> {
        let timeout = SILENCE_TIMEOUT + BODY_TIMEOUT * u32::try_from(bytes / BODY_BYTES_MAX).unwrap_or_default();
        let ask = request(Method::POST, "/api/restore", &build!(RestoreRequest { documents }))?.waiting(timeout);
        let outcome = self.remote.runtime.block_on(receive::<RestoreOutcome>(&self.remote.client, ask))?;

        self.totals.changed += outcome.changed as u64;
        for why in &outcome.failed {
            self.report_failure(why);
        }
        for id in &outcome.skipped {
            self.report_revoked(&format!("the {} {id}", if id.contains(SHARES) { "share" } else { "token" }));
        }
        Ok(())
    }

    fn report_stop(&self, error: ClientError) -> CliError {
        eprintln!("stopped after {} confirmed changes; it is safe to repeat the command", self.totals.changed);
        error.into()
    }

    fn report_revoked(&mut self, what: &str) {
        self.totals.skipped += 1;
        eprintln!("warning: skipped {}: it was revoked and stays so; create a new one", printable(what));
    }

    fn report_failure(&mut self, why: &str) {
        self.totals.failed += 1;
        eprintln!("{}", printable(why));
    }
}

/// A document of a request, and its size as JSON.
pub(super) struct SizedDocument {
    document: SavedDocument,
    bytes: usize,
}

impl SizedDocument {
    /// Encodes a write, or a delete if `value` is `None`. Fails if no request can carry the value.
    pub(super) fn new(id: &DocumentId, value: Option<&Value>) -> Result<Self, String> {
        let zone = match id.scope() {
            Scope::Global => None,
            Scope::Zone(zone) => Some(zone.to_string()),
        };
        let value = value.map(|value| value.as_object().cloned().ok_or("not a JSON object")).transpose()?;
        let collection = id.collection().to_owned();
        let key = id.key().to_owned();
        let document = build!(SavedDocument { zone, collection, key, delete: value.is_none(), value });

        let bytes = serde_json::to_vec(&document).map_err(|error| error.to_string())?.len();
        if bytes > DOCUMENT_TEXT_BYTES_MAX - ENVELOPE_BYTES {
            return Err(format!("larger than one request of {DOCUMENT_TEXT_BYTES_MAX} bytes"));
        }
        Ok(Self { document, bytes })
    }

    fn expiring(mut self, ttl: Option<Duration>) -> Self {
        // An edit that keeps a deadline records the time that was left, which can be below a server's minimum of 1 s.
        self.document.ttl = ttl.map(|ttl| duration_text(ttl.max(Duration::from_secs(1))));
        self.bytes += self.document.ttl.as_ref().map_or(0, |ttl| r#","ttl":"""#.len() + ttl.len());
        self
    }
}

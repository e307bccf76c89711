//! Parses an import into requests, on a thread that runs ahead of the server.

use std::collections::HashSet;
use std::io::{BufRead, BufReader, Read};
use std::mem;

use knot_engine::documents::Scope;
use knot_http::import::{Entry, Parser, Record};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::mpsc;

use super::checkpoint::Checkpoint;
use super::collection::Collection;
use crate::cli::error::CliError;
use crate::cli::output::printable;

pub(super) const BATCH_RECORDS: usize = 32_768;
/// Batches start small and double, so that progress and errors show early.
const FIRST_BATCH_RECORDS: usize = 512;
const BATCH_BYTES: usize = 6 << 20;
const READ_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Batch {
    /// `None` if no record is valid.
    pub(super) collection: Option<Collection>,
    pub(super) body: Vec<u8>,
    /// The input line of each record in `body`.
    pub(super) lines: Vec<u64>,
    pub(super) failures: Vec<(u64, String)>,
    pub(super) warnings: Vec<String>,
    pub(super) digest: [u8; 32],
    pub(super) read_bytes: u64,
    keys: HashSet<String>,
}

/// Flags override an export's own names, which override the file name.
pub(super) struct Destination {
    pub(super) collection: Option<String>,
    pub(super) zone: Option<String>,
    pub(super) file_stem: Option<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Envelope {
    Put { key: String, value: Value },
    Delete { key: String, deleted: bool },
}

pub(super) struct Batcher {
    parser: Parser,
    destination: Destination,
    resumed: Checkpoint,
    batches: mpsc::Sender<Batch>,
    batch: Batch,
    batch_records: usize,
    hasher: blake3::Hasher,
    records: u64,
    read_bytes: u64,
}

impl Batcher {
    pub(super) fn new(parser: Parser, destination: Destination, resumed: Checkpoint) -> (Self, mpsc::Receiver<Batch>) {
        let (batches, receiver) = mpsc::channel(1);
        let (batch, batch_records, hasher) = (Batch::default(), FIRST_BATCH_RECORDS, blake3::Hasher::new());
        (
            Self { parser, destination, resumed, batches, batch, batch_records, hasher, records: 0, read_bytes: 0 },
            receiver,
        )
    }

    /// Also sends the records before an error.
    pub(super) fn run(mut self, input: impl Read) -> Result<(), CliError> {
        let result = self.read(BufReader::with_capacity(READ_BYTES, input));
        if self.records > self.resumed.counts.total() {
            self.flush();
        }
        result
    }

    fn read(&mut self, mut input: impl BufRead) -> Result<(), CliError> {
        while !self.batches.is_closed() {
            let failed = |source| CliError::Io { what: "cannot read the input".to_owned(), source };
            let chunk = input.fill_buf().map_err(failed)?;
            let bytes = chunk.len();
            self.parser.handle_input((bytes > 0).then_some(chunk));
            input.consume(bytes);
            self.read_bytes += bytes as u64;
            while let Some(record) =
                self.parser.poll_record().map_err(|e| CliError::NotSo(printable(&e.to_string())))?
            {
                self.add(record)?;
            }
            if bytes == 0 {
                break;
            }
        }
        if self.records < self.resumed.counts.total() { Err(input_changed()) } else { Ok(()) }
    }

    fn add(&mut self, Record { line, entry, .. }: Record) -> Result<(), CliError> {
        match entry {
            Ok(entry) => self.add_entry(line, entry)?,
            Err(problem) => self.batch.failures.push((line, format!("{:.1000}", problem.to_string()))),
        }
        self.records += 1;
        let (skipped, Batch { lines, failures, body, .. }) = (self.resumed.counts.total(), &self.batch);
        if self.records == skipped && self.hasher.finalize() != self.resumed.digest {
            return Err(input_changed());
        }
        if self.records <= skipped {
            self.batch = Batch::default();
        } else if lines.len() + failures.len() >= self.batch_records || body.len() >= BATCH_BYTES {
            self.flush();
        }
        Ok(())
    }

    fn add_entry(&mut self, line: u64, Entry { source, key, value }: Entry) -> Result<(), CliError> {
        let collection = self.destination.resolve(source)?;
        if self.batch.collection.as_ref().is_some_and(|current| *current != collection) {
            self.flush();
        }
        if !self.batch.keys.insert(key.clone()) && self.batch.warnings.is_empty() {
            self.batch.warnings.push(format!("line {line} repeats the key {key:?}: such records write one document"));
        }
        let envelope = match value {
            Some(value) => Envelope::Put { key, value },
            None => Envelope::Delete { key, deleted: true },
        };
        let start = self.batch.body.len();
        serde_json::to_writer(&mut self.batch.body, &envelope).expect("JSON values serialize");
        self.batch.body.push(b'\n');
        self.hasher.update(collection.to_string().as_bytes()).update(&self.batch.body[start..]);
        self.batch.lines.push(line);
        self.batch.collection = Some(collection);
        Ok(())
    }

    fn flush(&mut self) {
        self.batch.warnings.extend(self.parser.take_warnings());
        let digest = self.hasher.finalize().into();
        let batch = Batch { digest, read_bytes: self.read_bytes, ..mem::take(&mut self.batch) };
        let _ = self.batches.blocking_send(batch);
        self.batch_records = BATCH_RECORDS.min(2 * self.batch_records);
    }
}

impl Destination {
    fn resolve(&self, source: Option<(Scope, String)>) -> Result<Collection, CliError> {
        let (scope, name) = source.unzip();
        let zone = if let Some(Scope::Zone(zone)) = scope { Some(zone.to_string()) } else { None };
        let name = self.collection.clone().or(name).or_else(|| self.file_stem.clone());
        let name = name.ok_or_else(|| CliError::Usage("name the collection with --collection".to_owned()))?;
        Ok(Collection { zone: self.zone.clone().or(zone), name })
    }
}

fn input_changed() -> CliError {
    CliError::Usage("the input differs from the part already imported: start again without --resume".to_owned())
}

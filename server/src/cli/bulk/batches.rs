//! Parses an import into requests, on a thread that runs ahead of the server.
//!
//! A *record* is one row or JSON value of the input. A resumed import parses its input from the start. It skips the
//! records that the checkpoint has counted, and compares their hash with the checkpoint's, so that it notices a changed
//! input.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::mem;

use knot_api::bulk::BulkRecord;
use knot_engine::documents::Scope;
use knot_formats::import::{Entry, Envelope, Parser, Problem, Record};
use tokio::sync::mpsc;

use super::checkpoint::Checkpoint;
use super::collection::Collection;
use super::grouping::{Encoded, Grouping, HELD_BYTES_MAX};
use crate::cli::error::CliError;
use crate::cli::output::printable;

pub(super) const BATCH_RECORDS: usize = 32_768;
/// Batches start small and double, so that progress and errors show early.
const FIRST_BATCH_RECORDS: usize = 512;
const BATCH_BYTES: usize = 6 << 20;
const READ_BYTES: usize = 64 << 10;

/// The records of one request, and the problems that the parser has found among them.
#[derive(Default)]
pub(super) struct Batch {
    /// `None` if no record is valid.
    pub(super) collection: Option<Collection>,
    /// The collection that the last record has named itself.
    source: Option<(Scope, String)>,
    pub(super) body: Vec<u8>,
    /// The input line of each record in `body`.
    pub(super) lines: Vec<u64>,
    /// The input line and the error of each invalid record.
    pub(super) failures: Vec<(u64, String)>,
    pub(super) warnings: Vec<String>,
    /// The hash of all valid records up to the end of this batch.
    pub(super) digest: [u8; 32],
    /// How much of the input has been read, for the progress bar.
    pub(super) read_bytes: u64,
}

pub(super) enum Source {
    /// A file can be read twice, so a first pass finds the types of its CSV columns.
    RegularFile(File),
    Stream(Box<dyn io::Read + Send>),
}

/// Chooses the collection of each record. Flags override an export's own names, which override the file name.
pub(super) struct Destination {
    pub(super) collection: Option<String>,
    pub(super) zone: Option<String>,
    pub(super) file_stem: Option<String>,
}

/// Reads the input, and sends its records to the importing task in batches.
pub(super) struct Batcher {
    parser: Parser,
    destination: Destination,
    resumed: Checkpoint,
    batches: mpsc::Sender<Batch>,
    batch: Batch,
    /// A dry run gathers its records here before they enter batches.
    grouping: Option<Grouping>,
    /// The number of records at which the current batch is full.
    batch_records: usize,
    hasher: blake3::Hasher,
    /// The collection of the last hashed record.
    hashed_collection: Option<Collection>,
    records: u64,
    read_bytes: u64,
}

impl Batcher {
    pub(super) fn new(parser: Parser, destination: Destination, resumed: Checkpoint) -> (Self, mpsc::Receiver<Batch>) {
        let (batches, receiver) = mpsc::channel(1);
        let batcher = Self {
            parser,
            destination,
            resumed,
            batches,
            batch: Batch::default(),
            grouping: None,
            batch_records: FIRST_BATCH_RECORDS,
            hasher: blake3::Hasher::new(),
            hashed_collection: None,
            records: 0,
            read_bytes: 0,
        };
        (batcher, receiver)
    }

    /// Keeps the records of one document in one request. A dry run needs this: it stores nothing, so the server sees
    /// the effect of an earlier record only within a request.
    pub(super) fn grouping(self, is_on: bool) -> Self {
        Self { grouping: is_on.then(Grouping::default), ..self }
    }

    /// Sends all of the input. If reading fails, it still sends the records before the error.
    pub(super) fn run(mut self, source: Source) -> Result<(), CliError> {
        let input = match source {
            Source::Stream(stream) => stream,
            Source::RegularFile(mut file) => {
                self.parser
                    .survey(BufReader::with_capacity(READ_BYTES, &file))
                    .map_err(unreadable)?
                    .map_err(invalid)?;
                file.rewind().map_err(unreadable)?;
                Box::new(file)
            }
        };

        let result = self.read(BufReader::with_capacity(READ_BYTES, input));
        self.send_groups();
        if self.records > self.resumed.counts.total() {
            self.flush();
        }
        result
    }

    fn read(&mut self, mut input: impl BufRead) -> Result<(), CliError> {
        while !self.batches.is_closed() {
            let chunk = input.fill_buf().map_err(unreadable)?;
            let bytes = chunk.len();
            self.parser.handle_input((bytes > 0).then_some(chunk));
            input.consume(bytes);
            self.read_bytes += bytes as u64;

            while self.add_next()? {}
            if bytes == 0 {
                break;
            }
        }

        if self.records < self.resumed.counts.total() { Err(input_changed()) } else { Ok(()) }
    }

    /// Adds the next record, and returns whether there was one.
    fn add_next(&mut self) -> Result<bool, CliError> {
        // A dry run holds its records back, by document.
        if self.grouping.is_none()
            && let Some(Envelope { line, text, source, .. }) = self.parser.poll_envelope()
        {
            // The line of an export passes through, and the server checks its document.
            if self.batch.collection.is_some() && self.batch.source.as_ref() == source {
                self.batch.push(line, text);
            } else {
                let (source, text) = (source.cloned(), text.to_vec());
                let collection = self.destination.resolve(source.clone())?;
                self.append(Encoded { line, source, collection, text });
            }
            return self.on_added(line).map(|()| true);
        }

        let Some(Record { line, entry, .. }) = self.parser.poll_record().map_err(invalid)? else { return Ok(false) };
        match entry {
            Ok(entry) => self.add_entry(line, entry)?,
            Err(problem) => self.batch.failures.push((line, format!("{:.1000}", problem.to_string()))),
        }
        self.on_added(line).map(|()| true)
    }

    fn on_added(&mut self, line: u64) -> Result<(), CliError> {
        self.records += 1;

        let skipped = self.resumed.counts.total();
        if self.records <= skipped {
            self.hash_batch();
        }
        if self.records == skipped && self.hasher.finalize() != self.resumed.digest {
            return Err(input_changed());
        }

        if self.records <= skipped {
            // The earlier run has handled this record. It was needed only for the hash.
            self.batch = Batch::default();
        } else if self.grouping.as_ref().is_some_and(Grouping::is_full) {
            self.batch.warnings.push(format!(
                "line {line}: a dry run holds {} MiB of records at a time, so it miscounts later records that repeat an earlier key",
                HELD_BYTES_MAX >> 20
            ));
            self.send_groups();
        } else {
            self.flush_if_full();
        }
        Ok(())
    }

    fn add_entry(&mut self, line: u64, Entry { source, key, value }: Entry) -> Result<(), CliError> {
        let collection = self.destination.resolve(source.clone())?;
        let text = serde_json::to_vec(&BulkRecord::new(key.clone(), value)).expect("JSON values serialize");
        let record = Encoded { line, source, collection, text };
        match &mut self.grouping {
            Some(grouping) => grouping.push(key, record),
            None => self.append(record),
        }
        Ok(())
    }

    /// Adds a record to the batch. A request has one collection, so another collection starts a new batch.
    fn append(&mut self, Encoded { line, source, collection, text }: Encoded) {
        if self.batch.collection.as_ref().is_some_and(|current| *current != collection) {
            self.flush();
        }
        self.batch.push(line, &text);
        self.batch.source = source;
        self.batch.collection = Some(collection);
    }

    /// Adds the batch to the hash, which does not depend on where batches end. Call it once for each batch.
    fn hash_batch(&mut self) {
        if let Some(collection) = &self.batch.collection
            && self.hashed_collection.as_ref() != Some(collection)
        {
            self.hasher.update(collection.to_string().as_bytes());
            self.hashed_collection = Some(collection.clone());
        }
        self.hasher.update(&self.batch.body);
    }

    /// Moves the records of a dry run into batches, and splits no group between two of them.
    fn send_groups(&mut self) {
        for group in self.grouping.as_mut().map(Grouping::take).unwrap_or_default() {
            for record in group {
                self.append(record);
            }
            self.flush_if_full();
        }
    }

    fn flush_if_full(&mut self) {
        let Batch { lines, failures, body, .. } = &self.batch;
        if lines.len() + failures.len() >= self.batch_records || body.len() >= BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.batch.warnings.extend(self.parser.take_warnings());
        self.hash_batch();
        let digest = self.hasher.finalize().into();
        let batch = Batch { digest, read_bytes: self.read_bytes, ..mem::take(&mut self.batch) };
        // If the import has stopped, `read` sees the closed channel and ends.
        let _ = self.batches.blocking_send(batch);
        self.batch_records = BATCH_RECORDS.min(2 * self.batch_records);
    }
}

impl Batch {
    fn push(&mut self, line: u64, text: &[u8]) {
        self.body.extend_from_slice(text);
        self.body.push(b'\n');
        self.lines.push(line);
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

fn unreadable(source: io::Error) -> CliError {
    CliError::Io { what: "cannot read the input".to_owned(), source }
}

fn invalid(problem: Problem) -> CliError {
    CliError::NotSo(printable(&problem.to_string()))
}

fn input_changed() -> CliError {
    let problem = "the input differs from the part already imported, or an earlier release has imported that";
    CliError::Usage(format!("{problem}: start again without --resume"))
}

//! `knot doc import`.
//!
//! A thread parses the input into batches, and this module sends them one at a time. It saves a checkpoint after each
//! batch, from which `--resume` continues.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use knot_api::build;
use knot_api::bulk::{BulkMode, BulkQuery};
use knot_engine::documents::{COLLECTION_BYTES_MAX, is_label};
use knot_formats::import::{Counts, Decimal, Format, Options, Parser};
use serde_json::json;

use super::batches::{Batch, Batcher, Destination, Source};
use super::checkpoint::{Checkpoint, CheckpointFile};
use super::collection::ensure_complete;
use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{print, printable};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot doc import users.csv --key email --dry-run
  gzip -dc all.jsonl.gz | knot doc import - --resume";

const TERMINAL_FAILURES_MAX: u64 = 20;
/// The time between two progress lines, when there is no terminal for a bar.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub(in crate::cli) struct ImportArgs {
    /// The file, or - for stdin
    file: PathBuf,
    /// The collection [default: from the export, or the file name]
    #[arg(long, value_name = "NAME")]
    collection: Option<String>,
    /// Use this zone's documents
    #[arg(long)]
    zone: Option<String>,
    /// The field that holds the key, or a path such as owner.email [default: key, id or _id]
    #[arg(long, value_name = "FIELD")]
    key: Option<String>,
    /// Derive keys from the content
    #[arg(long, conflicts_with = "key")]
    generate_keys: bool,
    /// `create` skips existing documents, and `merge` patches them
    #[arg(long, default_value = "replace", value_parser = ["replace", "create", "merge"])]
    mode: String,
    /// CSV columns that stay text, or '*'
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    text: Vec<String>,
    /// The decimal separator in CSV
    #[arg(long, value_parser = ["point", "comma"])]
    decimal: Option<String>,
    /// Delete each document after this time, such as 1h, unless it is written again
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Check and count without writing
    #[arg(long)]
    dry_run: bool,
    /// Continue an interrupted import
    #[arg(long, conflicts_with = "dry_run")]
    resume: bool,
    /// Wait for W other servers
    #[arg(long, value_name = "W")]
    replicas: Option<usize>,
    #[command(flatten)]
    client: ClientArgs,
}

/// An import in progress.
struct Import<'a> {
    args: &'a ImportArgs,
    client: Client,
    counts: Counts,
    /// The URL of the server that acknowledged the latest batch.
    server: Option<String>,
    collections: BTreeSet<String>,
    /// `None` in a dry run, and if the progress cannot be saved.
    checkpoints: Option<CheckpointFile>,
    bar: ProgressBar,
    logged_at: Instant,
}

pub(super) async fn run(args: &ImportArgs) -> Result<(), CliError> {
    let client = Client::from_args(&args.client)?;
    let unreadable = |source| CliError::cannot("read", &args.file, source);
    let (input, length) = args.open().map_err(unreadable)?;
    client.ensure_authenticated().await?;

    let checkpoints = args.checkpoint_file(client.url());
    let resumed = match &checkpoints {
        Some(file) if args.resume => file.read().unwrap_or_default(),
        Some(_) | None => Checkpoint::default(),
    };
    let counts = resumed.counts;
    let server = resumed.server.clone();
    if args.resume {
        eprintln!("resuming after {} records", counts.total());
    }

    let parser = Parser::new(args.parsing()).with_large_documents();
    let (batcher, mut batches) = Batcher::new(parser, args.destination(), resumed);
    let is_dry_run = args.dry_run;
    // Unlike a blocking task, a thread that waits for stdin does not delay the exit.
    let reading = std::thread::spawn(move || batcher.grouping(is_dry_run).run(input));

    let mut import = Import {
        args,
        client,
        counts,
        server,
        collections: BTreeSet::new(),
        checkpoints,
        bar: progress_bar(length),
        logged_at: Instant::now(),
    };
    let sending = async {
        while let Some(batch) = batches.recv().await {
            import.send(batch).await?;
        }
        reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    };
    let result = sending.await;
    import.bar.finish_and_clear();

    let can_resume = import.counts != counts && import.checkpoints.is_some();
    if result.is_err() && can_resume {
        eprintln!("stopped after {} records: continue with --resume", import.counts.total());
    }
    result.and_then(|()| import.finish())
}

impl Import<'_> {
    async fn send(&mut self, batch: Batch) -> Result<(), CliError> {
        let Batch { collection, body, lines, mut failures, warnings, digest, read_bytes, .. } = batch;
        for warning in &warnings {
            self.log(&format!("warning: {warning}"));
        }

        let mut counts = Counts { failed: failures.len() as u64, ..Counts::default() };
        if let Some(collection) = collection {
            let written = collection.write(&self.client, self.args.query(), body).await?;
            self.track_server();
            counts += written.counts;
            for (index, why) in written.failures {
                if let Some(line) = lines.get(index) {
                    failures.push((*line, why));
                }
            }
            self.collections.insert(collection.to_string());
        }

        self.log_failures(failures);
        self.counts += counts;
        self.save_checkpoint(digest);
        self.show_progress(read_bytes);
        Ok(())
    }

    /// Prints the failures of a batch that `counts` does not include yet. A terminal gets only an import's first few.
    fn log_failures(&self, mut failures: Vec<(u64, String)>) {
        failures.sort_by_key(|(line, _)| *line);
        for (earlier, (line, message)) in (self.counts.failed..).zip(failures) {
            if self.bar.is_hidden() || earlier < TERMINAL_FAILURES_MAX {
                self.log(&format!("line {line}: {message}"));
            } else if earlier == TERMINAL_FAILURES_MAX {
                self.log("more records failed: redirect stderr to a file to list all");
            }
        }
    }

    fn save_checkpoint(&mut self, digest: [u8; 32]) {
        let Some(file) = &self.checkpoints else { return };
        let checkpoint = Checkpoint { counts: self.counts, digest, server: self.server.clone() };
        if let Err(error) = file.write(&checkpoint) {
            self.log(&format!("warning: cannot save the progress for --resume: {error}; set XDG_STATE_HOME"));
            self.checkpoints = None;
        }
    }

    fn show_progress(&mut self, read_bytes: u64) {
        self.bar.set_message(format!("{} records", self.counts.total()));
        self.bar.set_position(read_bytes);
        if self.bar.is_hidden() && self.logged_at.elapsed() >= LOG_INTERVAL {
            self.logged_at = Instant::now();
            self.log(&self.bar.message());
        }
    }

    /// Warns after a failover, because acknowledged records may exist only on the server that failed.
    fn track_server(&mut self) {
        let previous = self.server.replace(self.client.url().to_owned());
        if let Some(previous) = previous
            && previous != self.client.url()
            && !self.args.dry_run
        {
            self.log(&format!(
                "warning: earlier records may exist only on {previous}; if it is lost, repeat the import without --resume"
            ));
        }
    }

    fn finish(self) -> Result<(), CliError> {
        if let Some(file) = &self.checkpoints {
            file.remove();
        }
        if self.counts.total() == 0 {
            eprintln!("warning: the input has no records");
        }

        if self.args.client.json {
            print(json!(self.counts))?;
        } else {
            let Counts { created, changed, unchanged, deleted, failed, .. } = self.counts;
            let target = match self.collections.first() {
                Some(only) if self.collections.len() == 1 => only.clone(),
                _ => format!("{} collections", self.collections.len()),
            };
            let note = if self.args.dry_run { " (dry run: nothing was written)" } else { "" };
            print(format_args!(
                "{target}: {created} created, {changed} changed, {unchanged} unchanged, {deleted} deleted, {failed} failed{note}"
            ))?;
        }
        ensure_complete(&self.counts)
    }

    fn log(&self, message: &str) {
        self.bar.suspend(|| eprintln!("{}", printable(message)));
    }
}

impl ImportArgs {
    /// Opens the input. Also returns its length in bytes, if that is known.
    fn open(&self) -> io::Result<(Source, Option<u64>)> {
        if self.file == Path::new("-") {
            return Ok((Source::Stream(Box::new(io::stdin())), None));
        }
        let file = File::open(&self.file)?;
        let metadata = file.metadata()?;
        if metadata.is_file() && metadata.len() > 0 {
            Ok((Source::RegularFile(file), Some(metadata.len())))
        } else {
            Ok((Source::Stream(Box::new(file)), None))
        }
    }

    /// Each combination of server, input, destination and mode has a checkpoint of its own.
    fn checkpoint_file(&self, url: &str) -> Option<CheckpointFile> {
        if self.dry_run {
            return None;
        }
        let identity = (url, std::path::absolute(&self.file).ok(), &self.collection, &self.zone, &self.mode);
        CheckpointFile::for_import(&format!("{identity:?}"))
    }

    fn parsing(&self) -> Options {
        let format = match self.file.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
            Some("csv" | "tsv") => Some(Format::Csv),
            Some("json" | "jsonl" | "ndjson") => Some(Format::Json),
            _ => None,
        };
        Options {
            format,
            key: self.key.clone(),
            generate_keys: self.generate_keys,
            text: self.text.clone(),
            decimal: self.decimal.as_ref().map(|name| if name == "comma" { Decimal::Comma } else { Decimal::Point }),
            allows_several_collections: self.collection.is_none() && self.zone.is_none(),
        }
    }

    fn query(&self) -> BulkQuery {
        let mode = Some(match self.mode.as_str() {
            "create" => BulkMode::Create,
            "merge" => BulkMode::Merge,
            _ => BulkMode::Replace,
        });
        build!(BulkQuery { mode, dry_run: self.dry_run, w: self.replicas, ttl: self.ttl.clone() })
    }

    fn destination(&self) -> Destination {
        // Requiring an extension excludes `-` and `/dev/fd/63`.
        let stem = self.file.extension().and(self.file.file_stem()).and_then(|stem| stem.to_str());
        let file_stem = stem.filter(|stem| is_label(stem, COLLECTION_BYTES_MAX)).map(str::to_owned);
        Destination { collection: self.collection.clone(), zone: self.zone.clone(), file_stem }
    }
}

fn progress_bar(length: Option<u64>) -> ProgressBar {
    let template = if length.is_some() { "{bar:30} {percent}%  {msg}, {eta} left" } else { "{msg} in {elapsed}" };
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::with_draw_target(length, ProgressDrawTarget::stderr()).with_style(style)
}

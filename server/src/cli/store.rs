//! `knot store`: checks and salvages the segment files of a stopped server, and compacts those of a running one.
//! Its other commands handle single [`files`] of the data folder.
//!
//! A *survey* reads every document in a folder, and counts it as intact, doubtful or lost. `check` only prints those
//! counts. `salvage` also writes the readable documents to a backup or an export.

mod files;
mod survey;

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use indicatif::{DecimalBytes, ProgressBar, ProgressStyle};
use knot_api::store::StoreStatus;
use knot_domain::accounts::{OWN_COLLECTIONS, Secret};
use knot_domain::backup::BackupWriter;
use knot_engine::archive::ArchiveEntry;
use knot_engine::documents::DocumentId;
use knot_formats::export::LineFormat;
use serde_json::Value;

use self::survey::{Doubtful, Folder, Survey};
use super::backup::files::{failure, is_standard, write_to};
use super::client::{Ask, Client, ClientArgs};
use super::error::CliError;
use super::output::print;
use super::typed::{get, receive};
use crate::backups::{encryption, read_passphrase};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot store check knot-data
  knot store salvage knot-data --backup rescued.backup
  knot store salvage knot-data/segments.damaged-1 --export rescued.jsonl
  knot store compact
  knot store copy knot-data /mnt/spare/knot-data
  knot store show knot-data certificate
  knot store remove knot-data retired
`check` and `salvage` never change the folder. They exit with 1 if anything is doubtful or lost.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(super) enum StoreCommand {
    /// Say which documents in a folder are intact, doubtful and lost
    #[command(after_help = EXAMPLES)]
    Check {
        /// A stopped server's data folder, a copy of one, or a folder of segments
        folder: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Write what is left in a folder to a backup or an export
    #[command(after_help = EXAMPLES)]
    Salvage(SalvageArgs),
    /// Have a running server return the space of its garbage, and wait for that
    #[command(after_help = EXAMPLES)]
    Compact(ClientArgs),
    /// Copy a stopped server's data folder
    Copy {
        /// The data folder
        folder: PathBuf,
        /// The new folder, which must not exist
        to: PathBuf,
    },
    /// Let the next start go on although data is lost, as its error describes
    AcceptDataLoss {
        /// A stopped server's data folder
        folder: PathBuf,
    },
    /// Print a file of a data folder
    Show {
        /// The data folder
        folder: PathBuf,
        /// The file
        what: files::Shown,
    },
    /// Remove a file from a data folder; that takes effect at the next start
    Remove {
        /// The data folder
        folder: PathBuf,
        /// The file
        what: files::Removed,
    },
}

#[derive(Debug, Args)]
pub(super) struct SalvageArgs {
    /// A stopped server's data folder, a copy of one, or a folder of segments
    folder: PathBuf,
    /// Write a backup, with history and accounts; - for standard output
    #[arg(long, value_name = "FILE", required_unless_present = "export", conflicts_with = "export")]
    backup: Option<PathBuf>,
    /// Write JSON Lines, as `knot doc export --all` does; - for standard output
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Leave out the documents that a lost write may have changed or deleted
    #[arg(long)]
    skip_doubtful: bool,
    /// Encrypt the backup with this passphrase
    #[arg(long, value_name = "FILE", conflicts_with = "export")]
    passphrase_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(command: StoreCommand) -> Result<(), CliError> {
    match command {
        StoreCommand::Check { folder, json } => {
            let survey = Folder::open(&folder)?.survey(Doubtful::Keep, &mut |_, _| Ok(()))?;
            print(survey.report(json))?;
            ensure_intact(&survey)
        }
        StoreCommand::Salvage(args) => salvage(&args),
        StoreCommand::Compact(client) => super::block_on(compact(&client)),
        StoreCommand::Copy { folder, to } => files::copy(&folder, &to),
        StoreCommand::AcceptDataLoss { folder } => files::accept_data_loss(&folder),
        StoreCommand::Show { folder, what } => files::show(&folder, what),
        StoreCommand::Remove { folder, what } => files::remove(&folder, what),
    }
}

fn salvage(args: &SalvageArgs) -> Result<(), CliError> {
    let Some(file) = args.backup.as_deref().or(args.export.as_deref()) else { unreachable!("clap requires one") };
    let folder = Folder::open(&args.folder)?;
    check_output(file, &folder, args.backup.is_some())?;
    let passphrase = args.passphrase_file.as_deref().map(read_passphrase).transpose().map_err(failure)?;
    let doubtful = if args.skip_doubtful { Doubtful::Skip } else { Doubtful::Keep };

    let mut survey = Survey::default();
    write_to(file, |to| {
        survey = if args.backup.is_some() {
            write_backup(&folder, doubtful, passphrase, to)?
        } else {
            write_export(&folder, doubtful, to)?
        };
        Ok(())
    })?;

    if is_standard(file) {
        eprintln!("{}", survey.report(args.json));
    } else {
        print(survey.report(args.json))?;
    }
    ensure_intact(&survey)
}

fn write_backup(
    folder: &Folder,
    doubtful: Doubtful,
    passphrase: Option<Secret>,
    to: &mut dyn Write,
) -> Result<Survey, CliError> {
    let encryption = encryption(passphrase).map_err(failure)?;
    let mut backup = BackupWriter::new(to, &folder.manifest()?, encryption).map_err(failure)?;
    let survey = folder.survey(doubtful, &mut |entry, _| backup.push(entry).map_err(failure))?;
    backup.finish().map_err(failure)?;
    Ok(survey)
}

fn write_export(folder: &Folder, doubtful: Doubtful, to: &mut dyn Write) -> Result<Survey, CliError> {
    let mut to = io::BufWriter::new(to);
    let survey = folder.survey(doubtful, &mut |entry, value| match (entry, value) {
        (ArchiveEntry::Document(document), Some(value)) => export(&mut to, document.id(), value).map_err(failure),
        _ => Ok(()),
    })?;
    to.flush().map_err(failure)?;
    Ok(survey)
}

/// Refuses an output that would do harm.
fn check_output(file: &Path, folder: &Folder, is_binary: bool) -> Result<(), CliError> {
    let refusal = |problem: &str| CliError::Usage(format!("{} {problem}", file.display()));
    if is_standard(file) {
        if is_binary && io::stdout().is_terminal() {
            return Err(refusal("is a terminal, and a backup is binary; name a file"));
        }
        return Ok(());
    }

    // The folder that is being rescued must not change.
    let parent = std::path::absolute(file).ok().and_then(|file| file.parent()?.canonicalize().ok());
    if parent.is_some() && parent == folder.path().canonicalize().ok() {
        return Err(refusal("is among the segments; choose another folder"));
    }

    // An existing file may be all that an earlier attempt has rescued.
    if file.exists() {
        return Err(refusal("exists; choose another name"));
    }
    Ok(())
}

/// Writes a document as `knot doc export --all` does, and like it leaves out the system records.
fn export(to: &mut impl Write, id: &DocumentId, value: &Value) -> io::Result<()> {
    if id.collection().starts_with(OWN_COLLECTIONS) {
        return Ok(());
    }
    let mut line = Vec::new();
    LineFormat::new(id.scope(), id.collection()).append(&mut line, id.key(), value.to_string().as_bytes());
    to.write_all(&line)
}

fn ensure_intact(survey: &Survey) -> Result<(), CliError> {
    if survey.is_intact() { Ok(()) } else { Err(CliError::Unwell) }
}

async fn compact(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::for_one_server(args)?;
    let before = receive::<StoreStatus>(&client, Ask::new(Method::POST, "/api/store/compact".to_owned())).await?;

    let style = ProgressStyle::with_template("{wide_bar} {decimal_bytes} of {decimal_total_bytes} in {elapsed}");
    let bar = ProgressBar::no_length().with_style(style.map_err(failure)?);
    let after = loop {
        let status = get::<StoreStatus>(&client, "/api/store").await?;
        let Some(progress) = &status.compaction else { break status };
        bar.set_length(progress.total_bytes);
        bar.set_position(progress.done_bytes);

        // Under load, the next compaction begins at once. One that was already running is not the requested one.
        if status.compactions > before.compactions + u64::from(before.compaction.is_some()) {
            break status;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    bar.finish_and_clear();

    if after.compactions <= before.compactions || after.failed_compactions > before.failed_compactions {
        return Err(failure("the compaction did not finish; the server's log says why"));
    }
    let [from, to] = [&before, &after].map(|status| DecimalBytes(status.live_bytes + status.garbage_bytes));
    after.print_or(args, format_args!("compacted {from} to {to}"))
}

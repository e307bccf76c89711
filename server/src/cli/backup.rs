//! `knot backup`: downloads, lists, verifies and restores backups.

mod access;
pub(super) mod files;
mod place;
mod preview;
mod remote;
mod restore;
pub(super) mod state;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use indicatif::{DecimalBytes, ProgressBar, ProgressStyle};
use knot_domain::accounts::Secret;
use knot_domain::backup::{BackupError, BackupReader};
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;
use serde_json::json;

use self::files::{
    FoundBackup, Source, ensure_complete, failure, is_standard, next_document, value_of, warn_if_unconfirmed,
};
use self::place::Place;
use self::remote::Remote;
use super::client::ClientArgs;
use super::error::CliError;
use super::output::{counted, print, printable};
use crate::backups::{encryption, read_passphrase};
use crate::config::s3::S3Url;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot backup create today.backup --encrypt
  knot backup verify today.backup
  knot backup list s3://backups/knot
  knot backup restore s3://backups/knot/ --collection users
  knot backup restore today.backup --document users/ann
  knot backup restore today.backup --new-cluster --config knot.toml
  knot backup restore other-zone.backup --new-cluster --zone-only --config knot.toml";

#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// Back up a running server: global documents and its zone
    #[command(after_help = EXAMPLES)]
    Create {
        /// The backup: a file, - for standard output, or s3://BUCKET/FOLDER/NAME
        file: PathBuf,
        /// Ask for a passphrase and encrypt
        #[arg(long)]
        encrypt: bool,
        /// Encrypt with this passphrase [default for S3: that of the scheduled backups]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the backups in a folder of S3
    #[command(after_help = EXAMPLES)]
    List {
        /// s3://BUCKET/FOLDER [default: that of the scheduled backups]
        url: Option<S3Url>,
        /// The configuration that says how to reach S3 [env: KNOT_CONFIG]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Rebuild every document of a backup, without a server
    #[command(after_help = EXAMPLES)]
    Verify {
        #[command(flatten)]
        source: Source,
        /// The configuration that says how to reach S3 [env: KNOT_CONFIG]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Restore documents or a cluster
    #[command(after_help = EXAMPLES)]
    Restore(restore::RestoreArgs),
}

pub(super) fn run(command: BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Create { file, encrypt, mut passphrase_file, client } => {
            if passphrase_file.is_none() && !encrypt {
                passphrase_file = place::configured_passphrase(&file, client.config.as_deref())?;
            }
            let passphrase = match passphrase_file {
                Some(path) => Some(read_passphrase(&path).map_err(failure)?),
                None => encrypt.then(ask_new_passphrase).transpose()?,
            };
            create(&file, passphrase, &client)
        }
        BackupCommand::List { url, config, json } => place::list(url, config.as_deref(), json),
        BackupCommand::Verify { source, config, json } => verify(source.find(config.as_deref())?, json),
        BackupCommand::Restore(args) => restore::run(args),
    }
}

/// Rebuilds every live document of a backup.
fn verify(mut source: FoundBackup, as_json: bool) -> Result<(), CliError> {
    let mut backup = source.open()?;
    while let Some(document) = next_document(&mut backup)? {
        value_of(&document)?;
    }

    print(describe("verified", &backup, backup.bytes_read(), backup.is_encrypted(), as_json))?;
    warn_if_unconfirmed(backup.manifest());
    ensure_complete(&backup)
}

fn create(file: &Path, passphrase: Option<Secret>, client: &ClientArgs) -> Result<(), CliError> {
    if is_standard(file) && std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        return Err(CliError::Usage("a backup is binary: redirect standard output, or name a file".to_owned()));
    }
    let place = Place::for_writing(file, client.config.as_deref())?;
    let replaces = place.is_stored()?;
    if replaces && matches!(BackupReader::open(place.read()?, &mut || None), Err(BackupError::NotABackup)) {
        return Err(CliError::Usage(format!("{} exists and is not a backup; choose another name", file.display())));
    }

    let remote = Remote::new(client)?;
    let is_encrypted = passphrase.is_some();
    let mut backup = remote.backup()?;
    let progress = ProgressBar::no_length()
        .with_style(ProgressStyle::with_template("{decimal_bytes} in {elapsed}").map_err(failure)?);
    place.write(|to| {
        backup.copy(&mut progress.wrap_write(to), encryption(passphrase).map_err(failure)?).map_err(failure)?;
        // An incomplete backup is worth saving, but must not replace an earlier one.
        if replaces && let Err(error) = ensure_complete(&backup) {
            return Err(failure(format!("kept the earlier backup, so choose another name: {error}")));
        }
        Ok(())
    })?;

    let report = describe("saved", &backup, progress.position(), is_encrypted, client.json);
    progress.finish_and_clear();
    if is_standard(file) {
        eprintln!("{report}");
    } else {
        print(report)?;
    }
    warn_if_unconfirmed(backup.manifest());
    ensure_complete(&backup)
}

fn ask_new_passphrase() -> Result<Secret, CliError> {
    let no_terminal = |_| CliError::Usage("cannot ask for a passphrase; pass --passphrase-file".to_owned());
    let passphrase = rpassword::prompt_password("Passphrase: ").map_err(no_terminal)?;
    if passphrase.is_empty() || rpassword::prompt_password("Confirm passphrase: ").map_err(no_terminal)? != passphrase {
        return Err(CliError::Usage("the passphrases are empty or do not match".to_owned()));
    }
    Ok(Secret::new(passphrase))
}

/// Summarises a backup that has been read to its end.
fn describe(verb: &str, backup: &BackupReader<'_>, bytes: u64, is_encrypted: bool, as_json: bool) -> String {
    let manifest = backup.manifest();
    let contents = backup.contents().cloned().unwrap_or_default();
    let created = rfc3339(Wall(manifest.created_ms));
    if as_json {
        let report = json!({
            "created": created, "server": manifest.server, "zone": manifest.zone, "other_zones": manifest.other_zones,
            "cluster": manifest.cluster, "documents": contents.documents, "deleted": contents.deleted,
            "damaged": contents.damaged, "bytes": bytes, "encrypted": is_encrypted,
        });
        return report.to_string();
    }

    let mut text = format!(
        "{verb} {} of {} (zone {}) as of {created}: {}, {}",
        counted(contents.documents, "document"),
        manifest.server,
        manifest.zone,
        DecimalBytes(bytes),
        if is_encrypted { "encrypted" } else { "not encrypted" }
    );
    if !manifest.other_zones.is_empty() {
        let zones: Vec<&str> = manifest.other_zones.iter().map(String::as_str).collect();
        text.push_str(&format!("; other zones need their own backup: {}", zones.join(", ")));
    }
    printable(&text)
}

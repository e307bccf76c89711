//! Backup files on disk, and their schedule.
//!
//! Time is cut into intervals from the Unix epoch, and each interval gets one file per zone, such as
//! `knot-1a2b3c4d-eu-20260101T000003Z.backup`. An empty *marker file* beside it shows its state by a suffix. If
//! the operator has configured a *command*, that receives each file to take it off the machine. So does a
//! folder in S3, which then has its own series of backups.

mod bucket;
mod command;
mod launcher;
mod name;
mod offsite;
mod partial;
mod series;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use knot_domain::accounts::{Accounts, Secret};
use knot_domain::backup::{Backup, Encryption, TASK};
use knot_domain::coordinator::{Run, Task};
use knot_node::handle::Stopped;
use knot_node::net::BoxedFuture;
use knot_node::{sandbox, storage, text};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

pub(crate) use self::bucket::Bucket;
pub(crate) use self::launcher::check_command;
pub(crate) use self::name::BackupName;
use self::offsite::{Offsite, Quality, Upload, Uploader};
pub(crate) use self::partial::PartialFile;
use self::partial::with_suffix;
use self::series::{CurrentBackup, Series};
use crate::config::BackupConfig;
use crate::config::s3::S3Url;

const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);
const PASSPHRASE_BYTES_MAX: usize = 4_096;
/// An empty file with this suffix says that the command has yet to take the backup.
const UNSENT: &str = ".unsent";
/// An empty file with this suffix says that the backup lacks damaged documents.
const INCOMPLETE: &str = ".incomplete";
/// A command may take the interval between backups, and at least this long.
const COMMAND_LIMIT_MIN: Duration = Duration::from_secs(600);

/// Writes one backup per zone in each interval since the Unix epoch.
pub(crate) struct ScheduledBackup {
    config: BackupConfig,
    accounts: Arc<Accounts>,
    is_standalone: bool,
    /// The cluster's uploads to S3, as of the end of the last run.
    uploads: Mutex<Vec<Upload>>,
}

impl Task for ScheduledBackup {
    fn name(&self) -> &'static str {
        TASK
    }

    fn is_zonal(&self) -> bool {
        true
    }

    fn interval(&self) -> Duration {
        CHECK_INTERVAL_MAX.min(self.config.interval / 4)
    }

    /// Otherwise a coordinator without S3 would keep all backups on its disk.
    fn is_preferred(&self) -> bool {
        self.config.s3.is_some()
    }

    fn memory(&self) -> Value {
        json!(*self.uploads.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn run(&self, last: Option<Run>) -> BoxedFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            let recorded = last.as_ref().and_then(|last| Vec::deserialize(&last.memory).ok());
            let mut uploads = recorded.unwrap_or_default();
            let outcome = self.back_up(last.as_ref(), &mut uploads).await;
            *self.uploads.lock().unwrap_or_else(PoisonError::into_inner) = uploads;
            outcome
        })
    }
}

impl ScheduledBackup {
    pub(crate) fn new(config: BackupConfig, accounts: Arc<Accounts>, is_standalone: bool) -> Self {
        Self { config, accounts, is_standalone, uploads: Mutex::default() }
    }

    /// Writes the backup of this interval, unless that is done, and takes it to its destinations.
    async fn back_up(&self, last: Option<&Run>, uploads: &mut Vec<Upload>) -> Result<Option<String>, String> {
        let (series, uploader) = self.survey().await.map_err(|error| error.to_string())?;
        let keep = self.config.keep as usize;
        let offsite = self.config.s3.clone().map(|place| Offsite::new(place, keep, uploader, uploads));

        // A new folder in S3 gets a backup at once.
        let interval_ms = series.interval_ms();
        let has_succeeded = last.is_some_and(|last| !last.failed && interval_ms.contains(&last.at));
        if has_succeeded && offsite.as_ref().is_none_or(|offsite| offsite.has_upload_since(interval_ms.start)) {
            return Ok(None);
        }

        let CurrentBackup { file, summary, is_confirmed } =
            self.write(series).await.map_err(|error| self.explain(error))?;
        let is_complete = !with_suffix(&file, INCOMPLETE).exists();
        let quality = match (is_complete, is_confirmed) {
            (true, true) => Quality::Good,
            (true, false) => Quality::Unconfirmed,
            (false, _) => Quality::Incomplete,
        };

        // A failure of one destination must not keep the backup from the other.
        let sent = self.send(&file, summary).await;
        let uploaded = match offsite {
            Some(offsite) => Some(upload(offsite, &file, quality, uploads).await?),
            None => None,
        };
        let summary = sent?;
        if !is_complete {
            return Err(format!("{} lacks damaged documents, so older files are kept", file.display()));
        }

        let Some(url) = uploaded else { return Ok(summary) };
        if self.config.is_staging {
            fs::remove_file(&file).map_err(|error| self.explain(error))?;
        }
        let written = summary.unwrap_or_else(|| format!("wrote {} earlier", file.display()));
        Ok(Some(format!("{written}; uploaded it to {url}")))
    }

    fn explain(&self, error: io::Error) -> String {
        let dir = &self.config.dir;
        format!("cannot back up to {}: {}", dir.display(), sandbox::explain(dir, error))
    }

    async fn survey(&self) -> Result<(Series, Uploader), Stopped> {
        let now_ms = self.accounts.now();
        let config = self.config.clone();
        let is_standalone = self.is_standalone;
        let handle = self.accounts.handle();
        handle.query(move |engine, _| (Series::new(config, engine, now_ms), Uploader::new(engine, is_standalone))).await
    }

    /// Passes the file to the command, unless that has taken it already. Adds to the summary.
    async fn send(&self, file: &Path, summary: Option<String>) -> Result<Option<String>, String> {
        let unsent = with_suffix(file, UNSENT);
        let Some(line) = &self.config.command else { return Ok(summary) };
        if !unsent.exists() {
            return Ok(summary);
        }

        let sent = command::pipe(file, line, self.config.interval.max(COMMAND_LIMIT_MIN)).await;
        let limits = if sandbox::is_active() { "; the unit's ProtectHome and ProtectSystem apply to it" } else { "" };
        sent.map_err(|error| format!("{} has not left this machine: {error}{limits}", file.display()))?;
        fs::remove_file(unsent).map_err(|error| self.explain(error))?;

        let written = summary.unwrap_or_else(|| format!("wrote {} earlier", file.display()));
        Ok(Some(format!("{written}; the command has taken it")))
    }

    /// Makes sure that this interval has a file.
    async fn write(&self, series: Series) -> io::Result<CurrentBackup> {
        // A server that has not synced may lack documents, and its file would count as this interval's backup.
        let Some(backup) = Backup::begin_unless_partial(&self.accounts).await.map_err(io::Error::other)? else {
            return Err(io::Error::other(
                "this server has not synced with the other servers of its cluster and its zone yet",
            ));
        };
        spawn_blocking(move || series.add(backup)).await?
    }
}

/// Copies the file to S3, and returns the folder there. It updates `uploads` even if it fails halfway.
async fn upload(
    mut offsite: Offsite,
    file: &Path,
    quality: Quality,
    uploads: &mut Vec<Upload>,
) -> Result<S3Url, String> {
    let file = file.to_owned();
    let adding = spawn_blocking(move || (offsite.add(&file, quality), offsite));
    let (added, offsite) = adding.await.map_err(|error| error.to_string())?;
    *uploads = offsite.uploads;
    added.map(|()| offsite.folder)
}

pub(crate) fn check_writable(dir: &Path) -> io::Result<()> {
    storage::check_writable(dir)
        .map_err(|(_, error)| io::Error::other(format!("cannot back up to {}: {error}", dir.display())))
}

pub(crate) fn read_passphrase(path: &Path) -> io::Result<Secret> {
    let read = || {
        let mut bytes = Vec::new();
        File::open(path)
            .map_err(|error| sandbox::explain(path, error))?
            .take(PASSPHRASE_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)?;
        let text = text::decode(&bytes).map_err(io::Error::other)?;
        let passphrase = text.trim_end_matches(['\r', '\n']);
        if passphrase.is_empty() || bytes.len() > PASSPHRASE_BYTES_MAX {
            return Err(io::Error::other(format!("it must hold 1 to {PASSPHRASE_BYTES_MAX} bytes of text")));
        }
        Ok(Secret::new(passphrase))
    };
    read().map_err(|error| io::Error::other(format!("cannot read the passphrase in {}: {error}", path.display())))
}

/// Pairs the passphrase, if there is one, with a new random salt.
pub(crate) fn encryption(passphrase: Option<Secret>) -> io::Result<Option<Encryption>> {
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(io::Error::other)?;
    Ok(passphrase.map(|passphrase| Encryption { passphrase, salt }))
}

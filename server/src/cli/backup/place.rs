//! Where `knot backup` reads or writes a backup: a file, a standard stream, or an object in S3.

use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use indicatif::DecimalBytes;
use serde_json::json;

use super::files::{failure, is_standard, read_from, write_to};
use crate::backups::{BackupName, Bucket};
use crate::cli::error::CliError;
use crate::cli::output::{print, print_table, printable, table};
use crate::config::Settings;
use crate::config::s3::S3Url;

/// A backup that is dated later than this from now would hide newer ones.
const CLOCK_ERROR_MS: i64 = 3_600_000;

#[derive(Debug)]
pub(super) enum Place {
    /// A file, or `-`.
    Local(PathBuf),
    Object(Bucket, S3Url),
}

/// What the argument of a command names.
enum Named {
    Local,
    Object(S3Url),
    Folder(S3Url),
}

impl Place {
    /// `config` is the file that says how to reach S3.
    pub(super) fn for_writing(argument: &Path, config: Option<&Path>) -> Result<Self, CliError> {
        match parse(argument)? {
            Named::Local => Ok(Self::Local(argument.to_owned())),
            Named::Object(url) => Ok(Self::Object(open(&url, &Settings::load(config)?)?, url)),
            Named::Folder(_) => Err(CliError::Usage("name a file in the folder".to_owned())),
        }
    }

    /// A folder in S3 stands for its newest scheduled backup, or for that of `zone`.
    pub(super) fn for_reading(argument: &Path, zone: Option<&str>, config: Option<&Path>) -> Result<Self, CliError> {
        match parse(argument)? {
            Named::Local | Named::Object(_) if zone.is_some() => {
                Err(CliError::Usage("--from-zone needs a folder such as s3://BUCKET/FOLDER/".to_owned()))
            }
            Named::Local => Ok(Self::Local(argument.to_owned())),
            Named::Object(url) => Ok(Self::Object(open(&url, &Settings::load(config)?)?, url)),
            Named::Folder(folder) => {
                let bucket = open(&folder, &Settings::load(config)?)?;
                let url = newest(&bucket, &folder, zone)?;
                eprintln!("reading {}", printable(&url.to_string()));
                Ok(Self::Object(bucket, url))
            }
        }
    }

    pub(super) fn read(&self) -> Result<Box<dyn Read>, CliError> {
        match self {
            Self::Local(path) => read_from(path),
            Self::Object(bucket, url) => match bucket.download(url) {
                Ok(download) => Ok(Box::new(download)),
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    Err(failure(format!("{url} does not exist; for the newest backup of a folder, end with /")))
                }
                Err(error) => Err(failure(format!("cannot read {url}: {error}"))),
            },
        }
    }

    /// Lets `write` fill the place. A file or an object appears only if that succeeds.
    pub(super) fn write(&self, write: impl FnOnce(&mut dyn Write) -> Result<(), CliError>) -> Result<(), CliError> {
        match self {
            Self::Local(path) => write_to(path, write),
            Self::Object(bucket, url) => {
                let unwritable = |error| failure(format!("cannot write {url}: {error}"));
                let mut upload = bucket.upload(url).map_err(unwritable)?;
                write(&mut upload)?;
                upload.finish().map_err(unwritable)
            }
        }
    }

    /// Whether it holds something that can be read more than once.
    pub(super) fn is_stored(&self) -> Result<bool, CliError> {
        match self {
            Self::Local(path) => {
                Ok(!is_standard(path) && path.metadata().is_ok_and(|found| found.is_file() && found.len() > 0))
            }
            Self::Object(bucket, url) => match bucket.download(url) {
                Ok(_) => Ok(true),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
                Err(error) => Err(failure(format!("cannot look for {url}: {error}"))),
            },
        }
    }
}

/// `knot backup list`. Without a URL, it lists the configured folder.
pub(super) fn list(url: Option<S3Url>, config: Option<&Path>, as_json: bool) -> Result<(), CliError> {
    let settings = Settings::load(config)?;
    let configured = settings.config.backup.as_ref().and_then(|backup| backup.s3.as_ref());
    let Some(folder) = url.as_ref().or(configured.map(|(url, _)| url)) else {
        return Err(CliError::Usage("name a folder such as s3://BUCKET/FOLDER".to_owned()));
    };

    let objects = open(folder, &settings)?.list(folder).map_err(|error| cannot_list(folder, &error))?;
    let rows = objects.iter().map(|object| (folder.join(&object.name).to_string(), object.bytes));
    if as_json {
        let data: Vec<_> = rows.map(|(url, bytes)| json!({"url": url, "bytes": bytes})).collect();
        return print(json!({ "data": data }));
    }

    let mut shown = table(&["BACKUP", "SIZE"]);
    shown.add_rows(rows.map(|(url, bytes)| [printable(&url), DecimalBytes(bytes).to_string()]));
    print_table(shown)
}

/// Fails unless the folder has exactly one series that fits. A restore must not guess between clusters or zones.
fn newest(bucket: &Bucket, folder: &S3Url, zone: Option<&str>) -> Result<S3Url, CliError> {
    let objects = bucket.list_scheduled(folder).map_err(|error| cannot_list(folder, &error))?;
    let mut names: Vec<BackupName> = objects.iter().filter_map(|object| BackupName::parse(&object.name)).collect();
    names.retain(|name| zone.is_none_or(|zone| name.zone == zone));
    names.sort();
    names.reverse();
    names.dedup_by(|older, newer| older.has_series_of(newer));

    let urls: Vec<S3Url> = names.iter().map(|name| folder.join(&name.to_string())).collect();
    match &urls[..] {
        [url] if names[0].is_after(jiff::Timestamp::now().as_millisecond() + CLOCK_ERROR_MS) => {
            Err(CliError::Usage(printable(&format!("{url} is dated in the future, so name the backup to read"))))
        }
        [url] => Ok(url.clone()),
        [] => {
            let of_zone = zone.map(|zone| format!(" of zone {zone}")).unwrap_or_default();
            Err(CliError::Absent(printable(&format!("{folder} has no scheduled backup{of_zone}"))))
        }
        urls => {
            let newest: Vec<String> = urls.iter().map(ToString::to_string).collect();
            let remedy = if zone.is_none() { "pass --from-zone, or name one" } else { "name one" };
            Err(CliError::Usage(printable(&format!(
                "{folder} has backups of several clusters or zones; {remedy}: {}",
                newest.join(", ")
            ))))
        }
    }
}

/// The file of the passphrase with which the server encrypts its own uploads, if `argument` is in S3.
pub(super) fn configured_passphrase(argument: &Path, config: Option<&Path>) -> Result<Option<PathBuf>, CliError> {
    if matches!(parse(argument)?, Named::Local) {
        return Ok(None);
    }
    Ok(Settings::load(config)?.config.backup.and_then(|backup| backup.passphrase_file))
}

fn parse(argument: &Path) -> Result<Named, CliError> {
    let Some(text) = argument.to_str().filter(|text| S3Url::is_meant(text)) else { return Ok(Named::Local) };
    let url: S3Url = text.parse().map_err(|message: String| CliError::Usage(printable(&message)))?;
    Ok(if url.key.is_empty() || text.ends_with('/') { Named::Folder(url) } else { Named::Object(url) })
}

fn open(url: &S3Url, settings: &Settings) -> Result<Bucket, CliError> {
    Bucket::open(url, &settings.s3).map_err(|error| CliError::Usage(error.to_string()))
}

fn cannot_list(folder: &S3Url, error: &std::io::Error) -> CliError {
    failure(format!("cannot list {folder}: {error}"))
}

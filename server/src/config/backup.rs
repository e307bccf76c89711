//! Reads `[server.backup]`, which schedules backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::ConfigError;
use super::parse_duration;
use super::raw::RawSettings;

const INTERVAL: Duration = Duration::from_secs(86_400);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(365 * 86_400);
const KEEP: u32 = 7;
const KEEP_MAX: u32 = 10_000;

/// The settings of `[server.backup]`, which schedule backups. Not available on a leaf.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupConfig {
    /// The folder that receives the backups.
    pub dir: PathBuf,
    /// The time between backups, from 1 second to 365 days; 24 hours by default.
    pub interval: Duration,
    /// How many backups to keep; at least 1, and 7 by default.
    pub keep: u32,
    /// The file that holds the passphrase. Without it, backups are not encrypted.
    pub passphrase_file: Option<PathBuf>,
    /// The shell command that receives each backup on its standard input, to take it off the machine.
    pub command: Option<String>,
}

/// Returns `None` if no folder for backups is given.
pub(super) fn read(settings: &RawSettings<'_>, home: Option<&Path>) -> Result<Option<BackupConfig>, ConfigError> {
    let dir = settings.file("server.backup.dir", home)?;
    let passphrase_file = settings.file("server.backup.passphrase_file", home)?;
    let Some(dir) = dir else {
        settings.ensure_section_unset("server.backup.", "requires `dir`")?;
        return Ok(None);
    };
    if settings.get("server.origin.server").is_some() {
        return Err(settings.refuse("server.backup.dir", "is not available on a leaf: back up its cluster"));
    }

    let interval = settings.duration("server.backup.interval", interval)?.unwrap_or(INTERVAL);
    let keep = settings.number("server.backup.keep", 1..=KEEP_MAX)?.unwrap_or(KEEP);
    let command = settings.text("server.backup.command", command)?;
    Ok(Some(BackupConfig { dir, interval, keep, passphrase_file, command }))
}

fn command(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        Err("it is empty: name a command, or remove the key".to_owned())
    } else {
        Ok(text.to_owned())
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) {
        return Err(format!("`{text}` is out of range: write \"1s\" to \"365d\""));
    }
    Ok(interval)
}

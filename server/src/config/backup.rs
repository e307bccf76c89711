//! `[server.backup]`.

use std::path::PathBuf;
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

pub(super) fn read(
    settings: &RawSettings<'_>,
    dir: Option<PathBuf>,
    passphrase_file: Option<PathBuf>,
) -> Result<Option<BackupConfig>, ConfigError> {
    let Some(dir) = dir else {
        let others =
            ["server.backup.interval", "server.backup.keep", "server.backup.passphrase_file", "server.backup.command"];
        let given = others.into_iter().find(|path| settings.get(path).is_some());
        return given.map_or(Ok(None), |path| Err(settings.incomplete(path, "requires `dir`")));
    };
    if settings.get("server.origin.server").is_some() {
        return Err(settings.incomplete("server.backup.dir", "is not available on a leaf: back up its cluster"));
    }
    let interval = settings.get("server.backup.interval").map_or(Ok(INTERVAL), |raw| raw.check(interval))?;
    let keep = settings.get("server.backup.keep").map_or(Ok(KEEP), |raw| raw.number(1..=KEEP_MAX))?;
    let command = settings.get("server.backup.command").map(|raw| raw.check(command)).transpose()?;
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
    let interval = Some(parse_duration(text)?).filter(|interval| (INTERVAL_MIN..=INTERVAL_MAX).contains(interval));
    interval.ok_or_else(|| format!("`{text}` is out of range: write \"1s\" to \"365d\""))
}

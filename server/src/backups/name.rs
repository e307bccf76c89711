//! The name of a scheduled backup, such as `knot-1a2b3c4d-eu-20260101T000003Z.backup`.

use std::fmt;
use std::path::Path;

use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;

/// The form of the time in a name, with each digit as 0.
const TIME_FORM: &str = "00000000T000000Z";
const ID_DIGITS: usize = 8;
/// Begins every name.
pub(super) const PREFIX: &str = "knot-";

/// The names with one `series_id` and zone form a *series*, and sort by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    /// The start of the cluster's id in a folder, and of a member's id in S3.
    pub(crate) series_id: String,
    pub(crate) zone: String,
    time: String,
    /// In S3, the start of the uploader's id. Both sides of a partition can write a backup in the same second.
    server: Option<String>,
}

impl BackupName {
    pub(super) fn new(series_id: &str, zone: &str, at_ms: i64) -> Self {
        // The first 15 characters, such as `20260101T000003`, leave out the milliseconds.
        let time = rfc3339(Wall(at_ms)).replace(['-', ':'], "");
        Self { series_id: shorten(series_id), zone: zone.to_owned(), time: format!("{time:.15}Z"), server: None }
    }

    /// Returns `None` for any other name.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (series_id, rest) = name.strip_prefix(PREFIX)?.strip_suffix(".backup")?.split_once('-')?;
        let (zone, time) = rest.rsplit_once('-')?;
        let (time, server) = time.split_once('.').map_or((time, None), |(time, server)| (time, Some(server)));
        let has_ids = series_id.len() == ID_DIGITS && server.is_none_or(|server| server.len() == ID_DIGITS);
        if !has_ids || time.replace(|c: char| c.is_ascii_digit(), "0") != TIME_FORM {
            return None;
        }
        let server = server.map(str::to_owned);
        Some(Self { series_id: series_id.to_owned(), zone: zone.to_owned(), time: time.to_owned(), server })
    }

    /// The name in S3 of a local backup.
    pub(super) fn offsite(self, series_id: &str, server: &str) -> Self {
        Self { series_id: shorten(series_id), server: Some(shorten(server)), ..self }
    }

    pub(super) const fn is_offsite(&self) -> bool {
        self.server.is_some()
    }

    pub(crate) fn is_after(&self, at_ms: i64) -> bool {
        self.time > Self::new(&self.series_id, &self.zone, at_ms).time
    }

    pub(super) fn from_path(file: &Path) -> Option<Self> {
        Self::parse(file.file_name()?.to_str()?)
    }

    pub(crate) fn has_series_of(&self, other: &Self) -> bool {
        self.series_id == other.series_id && self.zone == other.zone
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let server = self.server.as_ref().map(|server| format!(".{server}")).unwrap_or_default();
        write!(f, "{PREFIX}{}-{}-{}{server}.backup", self.series_id, self.zone, self.time)
    }
}

fn shorten(id: &str) -> String {
    format!("{id:.ID_DIGITS$}")
}

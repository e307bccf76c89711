//! The name of a scheduled backup, such as `knot-1a2b3c4d-eu-20260101T000003Z.backup`.

use std::fmt;
use std::path::Path;

use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;

/// The form of the time in a name, with each digit as 0.
const TIME_FORM: &str = "00000000T000000Z";
const CLUSTER_DIGITS: usize = 8;
/// Begins every name.
pub(super) const PREFIX: &str = "knot-";

/// The names of one cluster and zone form a *series*, and sort by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    /// The start of the cluster's id. In S3, it is that of the server that has begun the series.
    pub(crate) cluster: String,
    pub(crate) zone: String,
    time: String,
}

impl BackupName {
    pub(super) fn new(cluster: &str, zone: &str, at_ms: i64) -> Self {
        // The first 15 characters, such as `20260101T000003`, leave out the milliseconds.
        let time = rfc3339(Wall(at_ms)).replace(['-', ':'], "");
        Self { cluster: format!("{cluster:.CLUSTER_DIGITS$}"), zone: zone.to_owned(), time: format!("{time:.15}Z") }
    }

    /// Returns `None` for any other name.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (cluster, rest) = name.strip_prefix(PREFIX)?.strip_suffix(".backup")?.split_once('-')?;
        let (zone, time) = rest.rsplit_once('-')?;
        if cluster.len() != CLUSTER_DIGITS || time.replace(|c: char| c.is_ascii_digit(), "0") != TIME_FORM {
            return None;
        }
        Some(Self { cluster: cluster.to_owned(), zone: zone.to_owned(), time: time.to_owned() })
    }

    pub(super) fn with_cluster(self, cluster: &str) -> Self {
        Self { cluster: format!("{cluster:.CLUSTER_DIGITS$}"), ..self }
    }

    pub(crate) fn is_after(&self, at_ms: i64) -> bool {
        *self > Self::new(&self.cluster, &self.zone, at_ms)
    }

    pub(super) fn from_path(file: &Path) -> Option<Self> {
        Self::parse(file.file_name()?.to_str()?)
    }

    pub(crate) fn has_series_of(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.zone == other.zone
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}-{}.backup", self.cluster, self.zone, self.time)
    }
}

//! The scheduled backups of one cluster and zone in a local folder.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use knot_domain::backup::Backup;
use knot_node::handle::ServerEngine;

use super::partial::{PARTIAL, PartialFile, remove_leftover, with_suffix};
use super::{BackupName, INCOMPLETE, UNSENT, encryption, read_passphrase};
use crate::config::BackupConfig;

/// The backup of the current interval.
pub(super) struct CurrentBackup {
    pub(super) file: PathBuf,
    /// What this run reports about it. `None` if an earlier run has written the file.
    pub(super) summary: Option<String>,
    /// Whether this run has written it, on a server that had the writes of all others.
    pub(super) is_confirmed: bool,
}

/// The files of one cluster and zone. Other files in the folder are never touched.
pub(super) struct Series {
    config: BackupConfig,
    cluster: String,
    zone: String,
    /// The server has a damage report, so another attempt would be incomplete too.
    has_damage: bool,
    now_ms: i64,
}

impl Series {
    pub(super) fn new(config: BackupConfig, engine: &ServerEngine, now_ms: i64) -> Self {
        let cluster = engine.cluster().to_string();
        let zone = engine.me().record.zone.clone();
        Self { config, cluster, zone, has_damage: !engine.damaged(0, 1).is_empty(), now_ms }
    }

    /// The current interval, in Unix time.
    pub(super) fn interval_ms(&self) -> Range<i64> {
        let length_ms = i64::try_from(self.config.interval.as_millis()).unwrap_or(i64::MAX);
        let start_ms = self.now_ms - self.now_ms.rem_euclid(length_ms);
        start_ms..start_ms.saturating_add(length_ms)
    }

    /// Writes the file of the current interval, unless it exists, and deletes the files beyond `keep`.
    pub(super) fn add(&self, backup: Backup) -> io::Result<CurrentBackup> {
        let BackupConfig { dir, keep, passphrase_file, command, is_staging, .. } = &self.config;
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut earlier = self.list("")?;
        let path = self.path(self.now_ms);

        // The file may exist although no run has recorded it, as when the data disk was full.
        let position = earlier.iter().rposition(|file| self.is_current(file));
        let existing = position.map(|position| earlier.remove(position));
        if let Some(file) = &existing
            && !self.is_worth_replacing(file)
        {
            return Ok(CurrentBackup { file: file.clone(), summary: None, is_confirmed: false });
        }

        for partial in self.list(PARTIAL)? {
            remove_leftover(&partial)?;
        }
        let passphrase = passphrase_file.as_deref().map(read_passphrase).transpose()?;
        let is_confirmed = !backup.manifest().is_unconfirmed;
        let mut output = PartialFile::create(&path)?;
        let contents = backup.write(&mut output.file, encryption(passphrase)?).map_err(io::Error::other)?;
        let is_complete = contents.damaged == 0;

        // An incomplete backup that is merely staged has been uploaded, or is no better than the new one.
        if *is_staging {
            for superseded in earlier.extract_if(.., |file| with_suffix(file, INCOMPLETE).exists()) {
                fs::remove_file(superseded)?;
            }
        }

        // The markers are created before the file gets its name, so that it never appears without them.
        for (marker, applies) in [(UNSENT, command.is_some()), (INCOMPLETE, !is_complete)] {
            for old_marker in self.list(marker)? {
                fs::remove_file(old_marker)?;
            }
            if applies {
                File::create(with_suffix(&path, marker))?;
            }
        }
        output.finish()?;

        // The new file is durable now, and replaces the incomplete one of this interval.
        if let Some(replaced) = existing
            && replaced != path
        {
            fs::remove_file(replaced)?;
        }
        // After an incomplete backup, older files may hold the only copies of the damaged documents.
        if is_complete {
            // The new file counts as one of the files to keep.
            let earlier_kept = if *is_staging { 0 } else { *keep as usize - 1 };
            for expired in earlier.iter().rev().skip(earlier_kept) {
                fs::remove_file(expired)?;
            }
        }

        let mut summary = format!("wrote {} documents to {}", contents.documents, path.display());
        if !is_confirmed {
            summary.push_str("; this server could not tell whether it had the writes of all others");
        }
        Ok(CurrentBackup { file: path, summary: Some(summary), is_confirmed })
    }

    fn is_current(&self, file: &Path) -> bool {
        // Names sort by time.
        self.path(self.interval_ms().start) <= file && file <= self.path(self.now_ms)
    }

    /// Whether `file` lacks damaged documents, and this server reports no damage any more.
    fn is_worth_replacing(&self, file: &Path) -> bool {
        !self.has_damage && with_suffix(file, INCOMPLETE).exists()
    }

    fn path(&self, at_ms: i64) -> PathBuf {
        self.config.dir.join(BackupName::new(&self.cluster, &self.zone, at_ms).to_string())
    }

    /// Lists the files whose name is one of this series followed by `suffix`, oldest first.
    fn list(&self, suffix: &str) -> io::Result<Vec<PathBuf>> {
        let own = BackupName::new(&self.cluster, &self.zone, 0);
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.config.dir)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| BackupName::parse(name.to_str()?.strip_suffix(suffix)?));
            if name.is_some_and(|name| name.has_series_of(&own) && !name.is_offsite()) {
                files.push(path);
            }
        }
        files.sort();
        Ok(files)
    }
}

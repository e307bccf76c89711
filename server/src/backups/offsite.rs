//! The series of scheduled backups in a folder of S3.

use std::fs::File;
use std::io;
use std::path::Path;

use super::bucket::{Bucket, Listed};
use super::{BackupName, INCOMPLETE};
use crate::config::s3::{S3Access, S3Url};

pub(super) struct Offsite {
    pub(super) folder: S3Url,
    pub(super) access: S3Access,
    /// At least 1.
    pub(super) keep: usize,
}

impl Offsite {
    /// Whether the folder has a backup of the series of `own`, other than `own`.
    pub(super) fn has_others(&self, own: &BackupName) -> Result<bool, String> {
        let folder = &self.folder;
        let listed = Bucket::open(folder, &self.access).and_then(|bucket| bucket.list(folder));
        let listed = listed.map_err(|error| format!("cannot list {folder}: {error}"))?;
        Ok(listed.iter().filter_map(parse_name).any(|name| name.has_series_of(own) && name != *own))
    }

    /// Uploads the file unless the folder has it, and then deletes the backups of its series beyond `keep`.
    pub(super) fn add(&self, file: &Path, is_complete: bool) -> Result<(), String> {
        let folder = &self.folder;
        let cannot_upload = |error: io::Error| format!("cannot upload {} to {folder}: {error}", file.display());
        let new = BackupName::from_path(file).expect("its series has named it");
        // With the suffix, a restore of the newest backup does not choose it.
        let name = if is_complete { new.to_string() } else { format!("{new}{INCOMPLETE}") };

        let bucket = Bucket::open(folder, &self.access).map_err(cannot_upload)?;
        let listed = bucket.list(folder).map_err(cannot_upload)?;
        let earlier: Vec<&Listed> =
            listed.iter().filter(|object| object.name != name && is_in_series(object, &new)).collect();

        let bytes = file.metadata().map_err(cannot_upload)?.len();
        if !listed.iter().any(|object| object.name == name && object.bytes == bytes) {
            copy(file, &bucket, &folder.join(&name)).map_err(cannot_upload)?;
        }

        // After an incomplete backup, older ones may hold the only copies of the damaged documents.
        if !is_complete {
            return Ok(());
        }
        // The new backup counts as one of those to keep, even if a wrong clock has made it look old.
        for expired in earlier.iter().rev().skip(self.keep - 1) {
            let url = folder.join(&expired.name);
            bucket.delete(&url).map_err(|error| format!("uploaded {name}, but cannot delete {url}: {error}"))?;
        }
        Ok(())
    }
}

fn is_in_series(object: &Listed, series: &BackupName) -> bool {
    parse_name(object).is_some_and(|name| name.has_series_of(series))
}

fn parse_name(object: &Listed) -> Option<BackupName> {
    BackupName::parse(object.name.strip_suffix(INCOMPLETE).unwrap_or(&object.name))
}

fn copy(file: &Path, bucket: &Bucket, url: &S3Url) -> io::Result<()> {
    let mut upload = bucket.upload(url)?;
    io::copy(&mut File::open(file)?, &mut upload)?;
    upload.finish()
}

//! The series of scheduled backups in a folder of S3.
//!
//! A cluster that is set up again has its earlier id, so that id cannot name a series here. Instead, a series takes
//! the id of a member, which no other installation has.
//!
//! The cluster records its uploads, continues their series, and deletes only those. If it loses an entry, through a
//! crash or a partition, that object stays.

use std::fs::File;
use std::io;
use std::path::Path;

use knot_node::handle::ServerEngine;
use serde::{Deserialize, Serialize};

use super::bucket::Bucket;
use super::{BackupName, INCOMPLETE};
use crate::config::s3::{S3Access, S3Url};

/// Beyond this many uploads, the oldest is forgotten. Only incomplete backups can add up to that.
const UPLOADS_MAX: usize = 1_000;

/// The backups of one series that this cluster has uploaded to one folder.
pub(super) struct Offsite {
    pub(super) folder: S3Url,
    access: S3Access,
    /// At least 1.
    keep: usize,
    uploader: Uploader,
    /// The id in the names.
    series: String,
    /// In the order of the uploads, which a wrong clock does not affect.
    pub(super) uploads: Vec<Upload>,
}

/// The server that is about to upload.
pub(super) struct Uploader {
    node: String,
    /// Names a new series. It counts the members that are down too, so both sides of a partition choose the same.
    lowest_member: String,
    /// Identifies its data, and changes with a restore. It is the cluster's id, but all standalone servers share that.
    owner: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Upload {
    url: String,
    quality: Quality,
    /// That of its [`Uploader`].
    owner: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Quality {
    Good,
    /// Its server could not tell whether it had the writes of all others.
    Unconfirmed,
    /// It lacks damaged documents.
    Incomplete,
}

impl Uploader {
    pub(super) fn new(engine: &ServerEngine, is_standalone: bool) -> Self {
        let node = engine.me().record.node.to_string();
        let members = engine.members().filter(|member| member.is_expected()).map(|member| member.record.node);
        let lowest_member = members.min().map_or_else(|| node.clone(), |lowest| lowest.to_string());
        let owner = if is_standalone { node.clone() } else { engine.cluster().to_string() };
        Self { node, lowest_member, owner }
    }
}

impl Offsite {
    /// A restored cluster has the `recorded` uploads of the old one, and must leave them.
    pub(super) fn new(place: (S3Url, S3Access), keep: usize, uploader: Uploader, recorded: &[Upload]) -> Self {
        let (folder, access) = place;
        let mut uploads: Vec<Upload> =
            recorded.iter().filter(|upload| upload.owner == uploader.owner).cloned().collect();
        let last = uploads.last().and_then(|last| parse_name(last.object_name()));
        let series = last.map_or_else(|| uploader.lowest_member.clone(), |name| name.series_id);

        uploads.retain(|upload| upload.url == folder.join(upload.object_name()).to_string());
        Self { folder, access, keep, uploader, series, uploads }
    }

    /// Whether the last upload is a complete backup of this Unix time or later.
    pub(super) fn has_upload_since(&self, start_ms: i64) -> bool {
        let last = self.uploads.last().and_then(|last| BackupName::parse(last.object_name()));
        last.is_some_and(|name| name >= BackupName::new(&name.series_id, &name.zone, start_ms))
    }

    /// Uploads the file unless that has been done, and then deletes the uploads that it supersedes.
    pub(super) fn add(&mut self, file: &Path, quality: Quality) -> Result<(), String> {
        let name =
            BackupName::from_path(file).expect("its series has named it").offsite(&self.series, &self.uploader.node);
        let folder = self.folder.clone();
        let cannot_upload = |error: io::Error| format!("cannot upload {} to {folder}: {error}", file.display());
        // With the suffix, a restore of the newest backup does not choose it.
        let name = if quality == Quality::Incomplete { format!("{name}{INCOMPLETE}") } else { name.to_string() };
        let url = folder.join(&name);

        let bucket = Bucket::open(&folder, &self.access).map_err(cannot_upload)?;
        if self.uploads.iter().all(|upload| upload.object_name() != name) {
            copy(file, &bucket, &url).map_err(cannot_upload)?;
            self.uploads.push(Upload { url: url.to_string(), quality, owner: self.uploader.owner.clone() });
            self.uploads.drain(..self.uploads.len().saturating_sub(UPLOADS_MAX.max(2 * self.keep + 1)));
        }

        while let Some(position) = first_superseded(&self.uploads, self.keep) {
            let url = folder.join(self.uploads[position].object_name());
            bucket.delete(&url).map_err(|error| format!("uploaded {name}, but cannot delete {url}: {error}"))?;
            self.uploads.remove(position);
        }
        Ok(())
    }
}

impl Upload {
    fn object_name(&self) -> &str {
        self.url.rsplit('/').next().unwrap_or_default()
    }
}

/// Finds an upload that `keep` later ones make needless.
fn first_superseded(uploads: &[Upload], keep: usize) -> Option<usize> {
    (0..uploads.len()).find(|position| {
        let later = uploads[position + 1..].iter().filter(|later| match later.quality {
            Quality::Good => true,
            // It may be from a server that is partitioned from most writes.
            Quality::Unconfirmed => uploads[*position].quality == Quality::Unconfirmed,
            // Older backups may hold the only copies of the damaged documents.
            Quality::Incomplete => false,
        });
        later.count() >= keep
    })
}

fn parse_name(object: &str) -> Option<BackupName> {
    BackupName::parse(object.strip_suffix(INCOMPLETE).unwrap_or(object))
}

fn copy(file: &Path, bucket: &Bucket, url: &S3Url) -> io::Result<()> {
    bucket.check_response(url)?;
    let mut upload = bucket.upload(url)?;
    io::copy(&mut File::open(file)?, &mut upload)?;
    upload.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_good_backup_supersedes_a_good_one() {
        let kept = |series: &str| {
            let quality = |letter| match letter {
                'g' => Quality::Good,
                'u' => Quality::Unconfirmed,
                _ => Quality::Incomplete,
            };
            let mut uploads: Vec<Upload> = series
                .chars()
                .map(|letter| Upload { url: letter.to_string(), quality: quality(letter), owner: String::new() })
                .collect();
            while let Some(position) = first_superseded(&uploads, 2) {
                uploads.remove(position);
            }
            uploads.into_iter().map(|upload| upload.url).collect::<String>()
        };

        for (before, after) in [("ggg", "gg"), ("gguuu", "gguu"), ("ggiii", "ggiii"), ("ggiig", "giig"), ("uigg", "gg")]
        {
            assert_eq!(kept(before), after, "{before}");
        }
    }
}

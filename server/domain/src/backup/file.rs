//! A backup is a sequence of frames: a manifest, compressed blocks of entries, and totals. Reading or writing one needs
//! memory for one block plus one document's history.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{Read, Write};

use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use knot_engine::Instant;
use knot_engine::archive::{self, ArchiveEntry, ClusterIdentity};
use knot_node::handle::{Handle, ServerEngine};
use knot_node::storage::StoreSnapshot;
use serde::{Deserialize, Serialize};

use super::error::BackupError;
use super::frames::{Encryption, FRAME_BYTES_MAX, FrameReader, FrameWriter};
use crate::accounts::Secret;

/// The writer ends a block once it has this size, before compression.
const BLOCK_BYTES: usize = 256 << 10;
const BLOCK_BYTES_MAX: usize = FRAME_BYTES_MAX / 2;
const COMPRESSION: Compression = Compression::new(2);
const DAMAGED_NAMES_MAX: usize = 20;

// The kinds of frame. Each frame begins with one of these bytes.
const MANIFEST: u8 = 0;
const BLOCK: u8 = 1;
const END: u8 = 2;

/// Says where and when a backup was taken. It is the file's first frame.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Manifest {
    /// Unix time, by the server's corrected clock.
    pub created_ms: i64,
    /// The release that the server ran.
    pub version: String,
    /// The server's name.
    pub server: String,
    /// The server's zone. The backup holds its documents and the global ones.
    pub zone: String,
    /// The cluster's other zones. Their documents are not included.
    pub other_zones: BTreeSet<String>,
    /// The cluster's id.
    pub cluster: String,
    /// The cluster's configured name. Empty if `knot store salvage` wrote the backup.
    pub cluster_name: String,
    /// The ids of the server's cluster keys; the keys themselves are not included.
    pub key_ids: Vec<String>,
    /// The server had not synced with its cluster or its zone, so the cluster may hold more.
    #[serde(default)]
    pub is_partial: bool,
    /// The server could not tell whether it had the writes of all others.
    #[serde(default)]
    pub is_unconfirmed: bool,
}

/// The totals of a backup. They are the file's last frame.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Contents {
    /// Live documents, including system collections.
    pub documents: u64,
    /// Deleted documents that have not been purged.
    pub deleted: u64,
    /// The number of documents that were left out because they were damaged on the server.
    pub damaged: u64,
    /// The names of up to 20 damaged documents. Damage can also destroy a name.
    pub damaged_names: Vec<String>,
}

/// A server's durable state at one instant.
#[derive(Debug)]
pub struct Backup {
    manifest: Manifest,
    snapshot: Box<dyn StoreSnapshot>,
    /// The cluster of the running server.
    cluster: Option<ClusterIdentity>,
}

impl Backup {
    /// Takes a snapshot of the storage. `now` is in Unix milliseconds.
    pub(crate) async fn take(handle: &Handle, now: i64) -> Result<Self, BackupError> {
        let (manifest, cluster) = Self::describe(handle, now).await?;
        Self::take_snapshot(handle, manifest, cluster).await
    }

    /// Like [`Backup::take`], but takes no snapshot if the backup [would be partial](Manifest::is_partial).
    pub(crate) async fn take_unless_partial(handle: &Handle, now: i64) -> Result<Option<Self>, BackupError> {
        let (manifest, cluster) = Self::describe(handle, now).await?;
        if manifest.is_partial {
            return Ok(None);
        }
        Self::take_snapshot(handle, manifest, cluster).await.map(Some)
    }

    /// Call it before the snapshot, so that the manifest claims no data that arrives in between.
    async fn describe(handle: &Handle, now: i64) -> Result<(Manifest, ClusterIdentity), BackupError> {
        Ok(handle.query(move |engine, at| (Manifest::from_engine(engine, now, at), engine.cluster_identity())).await?)
    }

    async fn take_snapshot(handle: &Handle, manifest: Manifest, cluster: ClusterIdentity) -> Result<Self, BackupError> {
        let snapshot = handle.with_storage(|storage| storage.snapshot()).await??;
        Ok(Self { manifest, snapshot, cluster: Some(cluster) })
    }

    /// Wraps a snapshot. The simulator uses this, because it has the store but no accounts.
    #[doc(hidden)]
    #[must_use]
    pub const fn of(manifest: Manifest, snapshot: Box<dyn StoreSnapshot>) -> Self {
        Self { manifest, snapshot, cluster: None }
    }

    /// Says what the server knew when it took the snapshot.
    #[doc(hidden)]
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Writes the whole backup, and blocks the thread until that is done.
    pub fn write(self, to: &mut dyn Write, encryption: Option<Encryption>) -> Result<Contents, BackupError> {
        let mut writer = BackupWriter::new(to, &self.manifest, encryption)?;
        let mut is_empty = true;
        archive::export(&|query| Ok(self.snapshot.scan(query)?.entries), &mut |entry| {
            is_empty = false;
            writer.push(&entry)
        })?;

        // A new server answers requests before its first commit, which names the cluster, is durable.
        if is_empty && let Some(cluster) = self.cluster {
            writer.push(&ArchiveEntry::Cluster(cluster))?;
        }
        writer.finish()
    }
}

/// Writes a backup entry by entry.
#[doc(hidden)]
pub struct BackupWriter<'a> {
    frames: FrameWriter<'a>,
    contents: Contents,
    block: Vec<u8>,
}

impl<'a> BackupWriter<'a> {
    pub fn new(
        to: &'a mut dyn Write,
        manifest: &Manifest,
        encryption: Option<Encryption>,
    ) -> Result<Self, BackupError> {
        let mut frames = FrameWriter::new(to, encryption)?;
        frames.write(json_frame(MANIFEST, manifest))?;
        Ok(Self { frames, contents: Contents::default(), block: Vec::new() })
    }

    pub fn push(&mut self, entry: &ArchiveEntry) -> Result<(), BackupError> {
        self.contents.count(entry);
        entry.encode(&mut self.block);
        if let ArchiveEntry::Document(document) = entry
            && self.block.len() > BLOCK_BYTES_MAX
        {
            return Err(BackupError::TooLarge(document.id().to_string()));
        }

        if self.block.len() >= BLOCK_BYTES {
            self.frames.write(block_frame(&self.block)?)?;
            self.block.clear();
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<Contents, BackupError> {
        self.frames.write(block_frame(&self.block)?)?;
        self.frames.write(json_frame(END, &self.contents))?;
        Ok(self.contents)
    }
}

impl fmt::Debug for BackupWriter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupWriter").field("contents", &self.contents).finish_non_exhaustive()
    }
}

/// Reads a backup entry by entry, and verifies each frame as it arrives.
pub struct BackupReader<'a> {
    frames: FrameReader<'a>,
    manifest: Manifest,
    contents: Option<Contents>,
    block: Vec<u8>,
    /// How many bytes at the end of `block` have not been decoded yet.
    unread_bytes: usize,
}

impl<'a> BackupReader<'a> {
    /// Reads the header and the manifest. Calls `passphrase` only for an encrypted backup.
    pub fn open(from: Box<dyn Read + 'a>, passphrase: &mut dyn FnMut() -> Option<Secret>) -> Result<Self, BackupError> {
        let mut frames = FrameReader::new(from, passphrase)?;
        let manifest = frames.read()?.strip_prefix(&[MANIFEST]).and_then(|json| serde_json::from_slice(json).ok());
        let manifest = manifest.ok_or_else(|| frames.damaged())?;
        Ok(Self { frames, manifest, contents: None, block: Vec::new(), unread_bytes: 0 })
    }

    /// The manifest, which is available before the first entry is read.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The totals, which are known only after the last entry.
    pub fn contents(&self) -> Option<&Contents> {
        self.contents.as_ref()
    }

    /// Whether the file needed a passphrase.
    pub fn is_encrypted(&self) -> bool {
        self.frames.is_encrypted()
    }

    /// How much of the input has been consumed, for progress reports.
    pub fn bytes_read(&self) -> u64 {
        self.frames.position
    }

    /// Reads the next entry. `None` proves that the backup was complete.
    pub fn next_entry(&mut self) -> Result<Option<ArchiveEntry>, BackupError> {
        while self.unread_bytes == 0 {
            let Some(frame) = self.next_block()? else { return Ok(None) };
            self.unread_bytes = self.decompress(&frame[1..])?;
        }

        let unread = &self.block[self.block.len() - self.unread_bytes..];
        let (entry, rest) = ArchiveEntry::decode(unread).ok_or_else(|| self.frames.damaged())?;
        self.unread_bytes = rest.len();
        Ok(Some(entry))
    }

    /// Checks and copies an unread backup, without decompressing it.
    pub fn copy(&mut self, to: &mut dyn Write, encryption: Option<Encryption>) -> Result<(), BackupError> {
        let mut frames = FrameWriter::new(to, encryption)?;
        frames.write(json_frame(MANIFEST, &self.manifest))?;
        while let Some(frame) = self.next_block()? {
            frames.write(frame)?;
        }
        frames.write(json_frame(END, &self.contents))
    }

    /// Returns the frame of the next block. After the last block, it reads the totals and returns `None`.
    fn next_block(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        if self.contents.is_some() {
            return Ok(None);
        }

        let frame = self.frames.read()?;
        match frame.split_first() {
            Some((&BLOCK, _)) => Ok(Some(frame)),
            Some((&END, json)) => {
                self.frames.expect_end()?;
                self.contents = Some(serde_json::from_slice(json).map_err(|_| self.frames.damaged())?);
                Ok(None)
            }
            Some(_) | None => Err(self.frames.damaged()),
        }
    }

    /// Replaces the current block, and returns the size of the new one.
    fn decompress(&mut self, compressed: &[u8]) -> Result<usize, BackupError> {
        self.block.clear();
        let mut decoder = DeflateDecoder::new(compressed).take(BLOCK_BYTES_MAX as u64 + 1);
        match decoder.read_to_end(&mut self.block) {
            Ok(bytes) if bytes <= BLOCK_BYTES_MAX => Ok(bytes),
            Ok(_) | Err(_) => Err(self.frames.damaged()),
        }
    }
}

impl fmt::Debug for BackupReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupReader").field("manifest", &self.manifest).finish_non_exhaustive()
    }
}

impl Manifest {
    /// The manifest for a salvaged folder of segments, which knows neither the names of its server and cluster nor the
    /// keys.
    #[doc(hidden)]
    #[must_use]
    pub fn of_salvage(created_ms: i64, zone: String, cluster: String) -> Self {
        Self {
            created_ms,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            server: "a salvaged folder".to_owned(),
            zone,
            other_zones: BTreeSet::new(),
            cluster,
            cluster_name: String::new(),
            key_ids: Vec::new(),
            is_partial: false,
            is_unconfirmed: false,
        }
    }

    fn from_engine(engine: &ServerEngine, created_ms: i64, now: Instant) -> Self {
        let me = &engine.me().record;
        let zones = engine.members().filter(|member| member.is_expected()).map(|member| member.record.zone.clone());
        // The member list forgets a server that has been down for long.
        let zones = zones.chain(engine.departures().missing().map(|missing| missing.record.zone.clone()));

        Self {
            created_ms,
            version: me.version.clone(),
            server: me.name.clone(),
            zone: me.zone.clone(),
            other_zones: zones.filter(|zone| *zone != me.zone).collect(),
            cluster: engine.cluster().to_string(),
            cluster_name: engine.cluster_name().to_owned(),
            key_ids: engine.key_ids().iter().map(ToString::to_string).collect(),
            is_partial: engine.is_partial(now),
            is_unconfirmed: engine.is_unconfirmed(now),
        }
    }
}

impl Contents {
    fn count(&mut self, entry: &ArchiveEntry) {
        if let ArchiveEntry::Document(document) = entry {
            self.documents += u64::from(!document.is_deleted());
            self.deleted += u64::from(document.is_deleted());
        } else if let ArchiveEntry::Damaged(id) = entry {
            self.damaged += 1;
            self.damaged_names.extend(id.as_ref().map(ToString::to_string));
            self.damaged_names.truncate(DAMAGED_NAMES_MAX);
        }
    }
}

fn json_frame(kind: u8, value: &impl Serialize) -> Vec<u8> {
    let mut frame = vec![kind];
    serde_json::to_writer(&mut frame, value).expect("writing to memory cannot fail");
    frame
}

fn block_frame(block: &[u8]) -> Result<Vec<u8>, BackupError> {
    let mut frame = vec![BLOCK];
    DeflateEncoder::new(block, COMPRESSION).read_to_end(&mut frame).map_err(BackupError::Write)?;
    Ok(frame)
}

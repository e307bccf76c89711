//! The segments of an open store, and the commits that append to the newest one.
//!
//! Locks are taken in this order: writer, manifest, index. The index is never locked during I/O.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use bytes::Bytes;
use knot_engine::storage::{Query, Table, Write};

use super::entry::{Cell, for_each_head, pack_changes, put_entries};
use super::files::SegmentFolder;
use super::frame::{HEADER_BYTES, narrow, payload_of};
use super::health::Health;
use super::index::{Index, Run};
use super::loss::{after_lost_commits, damaged_records, replacements};
use super::manifest::Manifest;
use super::read::RowReader;
use super::recovery::Replayed;
use super::rows::Group;
use super::segment::{Segment, SegmentId};
use super::space::{Reserve, Space};
use super::{Tuning, lock};
use crate::hooks::planted;
use crate::storage::error::{StorageError, full_or_failed, unopened};
use crate::storage::names::{LEAF_STATE_KEY, NODE_KEY, TRIMMED_KEY};
use crate::storage::stats::SyncTimes;
use crate::storage::store::Scan;

/// Rows of [`Table::Meta`] that no peer can supply. The manifest has a copy of each.
const SPARED: [&[u8]; 3] = [NODE_KEY, TRIMMED_KEY, LEAF_STATE_KEY];
/// Keeps offsets within 32 bits. The engine's limit on pending writes is far lower.
const COMMIT_BYTES_MAX: usize = 1 << 30;
/// About what an entry adds for each write.
const WRITE_OVERHEAD_BYTES: usize = 16;
/// While commits average less than this, the writer fills the file with zeros ahead of them. A sync then has no
/// metadata to write, which makes it faster. For larger commits that gains too little to write everything twice.
const SMALL_COMMIT_BYTES: usize = 2 << 10;
/// Larger writes would be cached in larger folios, which Linux then walks on each commit.
const ZEROS: [u8; 4 << 10] = [0; 4 << 10];
const REWRITE_BYTES: usize = 256 << 10;
/// A server stops if only some of the records of its start are stored. Up to this size, they may use the reserve.
const START_BYTES: u64 = 16 << 10;

/// Whether a commit compresses long stretches of changes. That takes far longer than writing them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Packing {
    Later,
    Now,
}

#[derive(Debug)]
pub(super) struct Log {
    pub(super) folder: Arc<dyn SegmentFolder>,
    pub(super) tuning: Tuning,
    pub(super) health: Health,
    pub(super) reserve: Reserve,
    pub(super) syncs: Mutex<SyncTimes>,
    writer: Mutex<Writer>,
    manifest: Mutex<Manifest>,
    index: RwLock<Index>,
    next_number: AtomicU32,
    committed_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Writer {
    /// `None` until the next commit starts a segment.
    active: Option<Arc<Segment>>,
    /// Whether the manifest durably lists `active`.
    is_listed: bool,
    /// `active` has zeros up to here.
    zeros_end: u32,
    /// The disk has refused the last commit.
    is_full: bool,
    /// A moving average.
    commit_bytes: usize,
    /// Recovered segments whose last frames must be written again before anything relies on them.
    unsynced: Vec<Arc<Segment>>,
    /// Records the losses that recovery has found. The index already has it, and the next commit writes it.
    owed: Vec<(Group, Cell)>,
}

impl Log {
    pub(super) fn new(replayed: Replayed, tuning: Tuning) -> Self {
        let Replayed { folder, manifest, mut index, lost, unsynced, .. } = replayed;
        let mut owed = replacements(&lost, &index, &manifest.contents.spares);
        if manifest.contents.has_lost_commits {
            owed.extend(after_lost_commits(&manifest.contents, &index));
        }
        for (group, cell) in &owed {
            index.remove(group, &cell.rows());
            if let Cell::Plain(row, value) = cell {
                Arc::make_mut(index.unwritten.get_or_insert_default()).insert(group.key(*row), value.clone());
            }
        }
        Self {
            folder,
            tuning,
            health: Health::default(),
            reserve: Reserve::default(),
            syncs: Mutex::default(),
            writer: Mutex::new(Writer { unsynced, owed, ..Writer::default() }),
            next_number: AtomicU32::new(narrow(manifest.contents.segments.len())),
            manifest: Mutex::new(manifest),
            index: RwLock::new(index),
            committed_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn index_mut(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call [`Log::settle`] before saving it.
    pub(super) fn manifest(&self) -> MutexGuard<'_, Manifest> {
        lock(&self.manifest)
    }

    pub(super) fn space(&self) -> Space {
        Space::of(&self.index(), &self.tuning)
    }

    /// All that commits have written since the store was opened.
    pub(super) fn committed_bytes(&self) -> u64 {
        self.committed_bytes.load(Ordering::Relaxed)
    }

    /// Reads from a snapshot of the index, and reports damage.
    pub(super) fn read<T>(
        &self,
        index: &Index,
        read: impl FnOnce(&mut RowReader<'_>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut reader = RowReader::new(index);
        let outcome = self.health.guard(|| read(&mut reader));
        self.health.report(&self.still_current(&reader.damaged));
        outcome
    }

    pub(super) fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        let index = self.index().part(query);
        self.read(&index, |reader| reader.scan(query))
    }

    pub(super) fn commit(&self, batches: &[&[Write]], packing: Packing) -> Result<(), StorageError> {
        let cells: Vec<_> = batches.iter().flat_map(|batch| batch.iter()).map(cell_of).collect();
        let mut writer = lock(&self.writer);
        let committed = self.health.guard(|| {
            if !self.may_take(&writer, &cells) {
                return Err(StorageError::Full);
            }
            if writer.is_full && !cells.is_empty() {
                self.find_room(&mut writer)?;
            }
            self.append(&mut writer, cells, packing)
        });
        writer.is_full |= matches!(committed, Err(StorageError::Full));
        committed
    }

    /// Whether the [reserve](super::space) allows the commit.
    fn may_take(&self, writer: &Writer, cells: &[(Group, Cell)]) -> bool {
        let bytes = size_of_commit(cells) as u64;
        let is_start = || {
            self.committed_bytes() + bytes <= START_BYTES && cells.iter().all(|(it, _)| matches!(it, Group::Single(..)))
        };
        let zeros_bytes = writer.active.as_ref().map_or(0, |active| writer.zeros_end.saturating_sub(active.end()));
        let fits =
            |free_bytes: u64| self.reserve.admits(&self.space(), free_bytes.saturating_add(zeros_bytes.into()), bytes);
        cells.is_empty() || is_start() || self.folder.free_bytes().is_none_or(fits)
    }

    /// A full disk often has room for a small commit in the file's last page. If the store took that one, the server
    /// would report a recovery that has not happened.
    fn find_room(&self, writer: &mut Writer) -> Result<(), StorageError> {
        let segment = self.active_segment(writer)?;
        self.write_zeros(writer, &segment, segment.end())?;
        writer.is_full = false;
        Ok(())
    }

    /// Makes all that recovery has found durable. Everything that writes to the folder does this first.
    pub(super) fn settle(&self) -> Result<(), StorageError> {
        self.commit(&[], Packing::Later)
    }

    /// Writes the [`replacements`] of damaged rows, unless they were replaced meanwhile.
    pub(super) fn discard(&self, damaged: &[Run]) -> Result<(), StorageError> {
        if damaged.is_empty() {
            return Ok(());
        }
        let mut writer = lock(&self.writer);
        let (mut damaged, index) = (self.still_current(damaged), self.index().clone());
        damaged.extend(self.health.guard(|| damaged_records(&damaged, &index))?);
        let cells = replacements(&damaged, &index, &self.manifest().contents.spares);
        drop(index);
        self.health.guard(|| self.append(&mut writer, cells, Packing::Later))?;
        self.health.report(&damaged);
        Ok(())
    }

    fn still_current(&self, runs: &[Run]) -> Vec<Run> {
        let mut current = Vec::new();
        for run in runs {
            current.extend(self.index().runs(&run.group, &run.rows).filter(|now| now.extent == run.extent));
        }
        current
    }

    fn append(&self, writer: &mut Writer, cells: Vec<(Group, Cell)>, packing: Packing) -> Result<(), StorageError> {
        while let Some(segment) = writer.unsynced.last() {
            rewrite_tail(segment)?;
            // A damaged file stays as it is. Any other has only zeros or a torn frame behind its end.
            if !self.manifest().contents.has_lost_commits {
                let _ = segment.data.truncate(segment.end().into());
            }
            writer.unsynced.pop();
        }
        let mut cells = last_writes(writer.owed.clone(), cells);
        if writer.owed.is_empty() {
            let index = self.index();
            cells.retain(
                |(group, cell)| !matches!(cell, Cell::Removed(rows) if index.runs(group, rows).next().is_none()),
            );
        }
        if cells.is_empty() {
            return Ok(());
        }
        let bytes = size_of_commit(&cells);
        if bytes > COMMIT_BYTES_MAX {
            return Err(StorageError::Failed(io::Error::other(format!("a commit of {bytes} bytes is too large"))));
        }
        let segment = self.active_segment(writer)?;
        let (mut frame, mut cells) = (segment.next_frame(bytes + bytes / 8), cells.into_iter().peekable());
        while let Some((group, first)) = cells.next() {
            let rest = std::iter::from_fn(|| cells.next_if(|(next, _)| *next == group).map(|(_, cell)| cell));
            let of_group = join_removals(std::iter::once(first).chain(rest));
            let of_group = if packing == Packing::Now { pack_changes(&group, of_group) } else { of_group };
            put_entries(&mut frame, &group, &of_group);
        }
        let (frame, offset) = (frame.finish(), segment.end());
        self.write_frame(writer, &segment, &frame)?;
        let mut index = self.index_mut();
        let apply = |at, head, _: &[u8]| index.apply(&head, segment.number, offset + narrow(HEADER_BYTES) + at);
        assert!(for_each_head(payload_of(&frame), apply), "a new frame parses");
        index.unwritten = None;
        segment.set_end(offset + narrow(frame.len()));
        drop(index);
        self.committed_bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
        if !std::mem::take(&mut writer.owed).is_empty() {
            let contents = &mut self.manifest().contents;
            (contents.has_lost_commits, contents.doubted_until) = (false, None);
        }
        Ok(())
    }

    /// After a full disk, the next frame is written over what this one has left.
    fn write_frame(&self, writer: &mut Writer, segment: &Segment, frame: &[u8]) -> Result<(), StorageError> {
        let end = segment.end() + narrow(frame.len());
        writer.commit_bytes = (7 * writer.commit_bytes + frame.len().min(8 * SMALL_COMMIT_BYTES)) / 8;
        if end > writer.zeros_end && writer.commit_bytes < SMALL_COMMIT_BYTES {
            self.write_zeros(writer, segment, end)
                .or_else(|error| if error.is_fatal() { Err(error) } else { Ok(()) })?;
        }
        segment.data.write(segment.end().into(), frame).map_err(full_or_failed)?;
        planted!(self.tuning.defect, JournalUnsynced, return Ok(()));
        // A simulation reads no clock.
        let begun = self.tuning.commit_takes.is_none().then(Instant::now);
        segment.data.sync().map_err(StorageError::Failed)?;
        lock(&self.syncs).add(begun.map(|begun| begun.elapsed()).unwrap_or_default());
        Ok(())
    }

    fn write_zeros(&self, writer: &mut Writer, segment: &Segment, start: u32) -> Result<(), StorageError> {
        writer.zeros_end = start;
        while writer.zeros_end < start + self.tuning.zeros_bytes {
            let zeros = &ZEROS[writer.zeros_end as usize % ZEROS.len()..];
            segment.data.write(writer.zeros_end.into(), zeros).map_err(full_or_failed)?;
            writer.zeros_end += narrow(zeros.len());
        }
        Ok(())
    }

    /// Starts a segment if there is none, or if it has reached its size.
    fn active_segment(&self, writer: &mut Writer) -> Result<Arc<Segment>, StorageError> {
        if writer.active.as_ref().is_some_and(|active| u64::from(active.end()) >= self.space().segment_bytes) {
            self.end_segment(writer);
        }
        if let Some(active) = writer.active.as_ref().filter(|_| writer.is_listed) {
            return Ok(active.clone());
        }
        let mut manifest = self.manifest();
        let active = match &writer.active {
            Some(active) => active.clone(),
            None => {
                let id = SegmentId { generation: manifest.contents.generation + 1, part: 0 };
                let segment = self.create_segment(id, manifest.contents.salt)?;
                manifest.contents.generation = id.generation;
                manifest.contents.segments.insert(id, None);
                self.index_mut().add_segment(segment.clone());
                writer.active.insert(segment).clone()
            }
        };
        manifest.save()?;
        writer.is_listed = true;
        Ok(active)
    }

    /// The caller adds it to the manifest and the index.
    pub(super) fn create_segment(&self, id: SegmentId, salt: u64) -> Result<Arc<Segment>, StorageError> {
        let data = self.folder.create(&id.data_name()).map_err(unopened)?;
        self.folder.sync().map_err(StorageError::Failed)?;
        Ok(Segment::new(id, self.next_number.fetch_add(1, Ordering::Relaxed), salt, data))
    }

    fn end_segment(&self, writer: &mut Writer) {
        let Some(segment) = writer.active.take() else { return };
        (writer.is_listed, writer.zeros_end) = (false, 0);
        self.manifest().contents.segments.insert(segment.id, Some(segment.end()));
        // Nothing reads behind the end, so the zeros only waste space if this fails.
        let _ = segment.data.truncate(segment.end().into());
    }

    /// Returns all segments, oldest first, and their highest generation. Later commits go to the next generation.
    pub(super) fn seal(&self) -> (Vec<Arc<Segment>>, u32) {
        let mut writer = lock(&self.writer);
        self.end_segment(&mut writer);
        (self.segments(), self.manifest().contents.generation)
    }

    /// Oldest first.
    pub(super) fn segments(&self) -> Vec<Arc<Segment>> {
        let mut segments: Vec<Arc<Segment>> = self.index().usage().map(|usage| usage.segment.clone()).collect();
        segments.sort_by_key(|segment| segment.id);
        segments
    }

    /// A data file that has lost its name. The store can read and write it only until the process ends. No compaction
    /// may be running.
    pub(super) fn missing_file(&self) -> Option<String> {
        let segments = self.segments();
        // A lack of file descriptors is no failure of the store.
        let names = BTreeSet::from_iter(self.folder.list().ok()?);
        segments.iter().map(|segment| segment.id.data_name()).find(|name| !names.contains(name))
    }

    /// Brings the keys files and the manifest up to date.
    pub(super) fn checkpoint(&self) -> Result<(), StorageError> {
        self.settle()?;
        let ends = self.segments().into_iter().map(|segment| (segment.end(), segment));
        let due: Vec<(u32, Arc<Segment>)> = ends.filter(|(end, segment)| segment.listed().data_end < *end).collect();
        // A listed row can be lost alone, so its spare must not be older.
        for key in SPARED.into_iter().filter(|_| !due.is_empty()) {
            self.copy_to_spare(Bytes::from_static(key))?;
        }
        let listed = self.health.guard(|| {
            let mut manifest = self.manifest();
            let newest = due.iter().rfind(|(_, segment)| segment.id.is_written_by_commits());
            manifest.contents.reached = manifest.contents.reached.max(newest.map(|(end, segment)| (segment.id, *end)));
            manifest.save()?;
            drop(manifest);
            due.iter().try_for_each(|(end, segment)| segment.list(&*self.folder, *end))
        });
        if matches!(listed, Err(StorageError::Corrupt(_))) {
            // The store has ended. Without the segment's end, the next start would take a damaged last commit for torn.
            self.seal();
            if let Err(error) = self.manifest().save() {
                tracing::error!(%error, "cannot record the damage, so the next start may silently lack the last commit");
            }
        }
        listed
    }

    fn copy_to_spare(&self, key: Bytes) -> Result<(), StorageError> {
        let query =
            Query { table: Table::Meta, start: key.clone(), end: [&key[..], &[0]].concat().into(), bytes_max: 1 };
        let index = self.index().part(&query);
        let (mut found, is_damaged) =
            self.read(&index, |reader| Ok((reader.scan(&query)?, !reader.damaged.is_empty())))?;
        let spares = &mut self.manifest().contents.spares;
        if let Some((_, value)) = found.entries.pop() {
            spares.insert(key, value);
        } else if !is_damaged {
            spares.remove(&key);
        }
        Ok(())
    }

    /// Deletes the segments that the manifest does not list. No compaction may be writing one.
    pub(super) fn remove_leftovers(&self) -> Result<(), StorageError> {
        self.settle()?;
        self.health.guard(|| {
            let mut manifest = self.manifest();
            manifest.save()?;
            // The writer may create the next generation at any time, and empties a leftover of that name itself.
            let (listed, generation) = (manifest.contents.segments.clone(), manifest.contents.generation);
            drop(manifest);
            let is_leftover = |id: SegmentId| id.generation <= generation && !listed.contains_key(&id);
            let mut names = self.folder.list().map_err(unopened)?;
            names.retain(|name| SegmentId::of_file(name).is_some_and(is_leftover));
            names.sort();
            names.iter().try_for_each(|name| self.folder.remove(name)).map_err(full_or_failed)?;
            self.reserve.return_borrowed();
            if names.is_empty() { Ok(()) } else { self.folder.sync().map_err(StorageError::Failed) }
        })
    }

    /// A full disk only leaves the next start the work of a recovery.
    pub(super) fn close(&self) -> Result<(), StorageError> {
        let closed = self.settle().and_then(|()| {
            self.seal();
            self.checkpoint()
        });
        let _writer = lock(&self.writer);
        self.health.close();
        closed.or_else(|error| if error.is_fatal() { Err(error) } else { Ok(()) })
    }
}

pub(super) fn cell_of(write: &Write) -> (Group, Cell) {
    let (group, row) = Group::of(write.table, &write.key);
    (group, write.value.clone().map_or(Cell::Removed(row..row + 1), |value| Cell::Plain(row, value)))
}

fn size_of_commit(cells: &[(Group, Cell)]) -> usize {
    cells.iter().map(|(_, cell)| cell.bytes().len() + WRITE_OVERHEAD_BYTES).sum()
}

/// Sorts by group and row, and keeps the last write to each. Every cell has one row.
fn last_writes(earlier: Vec<(Group, Cell)>, mut cells: Vec<(Group, Cell)>) -> Vec<(Group, Cell)> {
    cells.reverse();
    cells.extend(earlier);
    cells.sort_by(|(group, cell), (other, next)| (group, cell.rows().start).cmp(&(other, next.rows().start)));
    cells.dedup_by(|(group, cell), (other, next)| group == other && cell.rows() == next.rows());
    cells
}

fn join_removals(cells: impl Iterator<Item = Cell>) -> Vec<Cell> {
    let mut joined: Vec<Cell> = Vec::with_capacity(4);
    for cell in cells {
        match (joined.last_mut(), cell) {
            (Some(Cell::Removed(last)), Cell::Removed(next)) if last.end == next.start => last.end = next.end,
            (_, cell) => joined.push(cell),
        }
    }
    joined
}

/// After a failed sync, the page cache may hold data that no later sync writes (Rebello et al., "Can Applications
/// Recover from fsync Failures?", ATC 2020). The keys file lists only frames whose sync has succeeded.
fn rewrite_tail(segment: &Segment) -> Result<(), StorageError> {
    let (start, end) = (segment.listed().data_end, segment.end());
    let mut window = segment.window(end)?;
    for offset in (start..end).step_by(REWRITE_BYTES) {
        let bytes = window.get(offset, REWRITE_BYTES.min((end - offset) as usize))?;
        let bytes = bytes.ok_or_else(|| StorageError::Corrupt(format!("{} has shrunk", segment.id.data_name())))?;
        segment.data.write(offset.into(), bytes).map_err(full_or_failed)?;
    }
    segment.data.sync().map_err(StorageError::Failed)
}

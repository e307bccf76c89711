//! Returns the space of replaced and removed rows, by copying the current ones into new segments.
//!
//! A pass takes all segments that exist when it begins, oldest first, a few at a time. Its copies are ordered behind
//! those segments and before the ones that later commits write:
//!
//! ```text
//! before   5-0  5-1  6-0  7-0
//! during        5-1  6-0  7-0  7-1        8-0   <- commits
//! after                        7-1  7-2   8-0
//! ```
//!
//! A commit therefore overrides a copy on replay, so the pass needs no lock that a commit waits for, apart from short
//! updates of the index. A removal concerns only older segments, and those are gone first, so it need not be copied. A
//! pass can end at any point, and needs one segment of free space, which the [reserve](super::space) keeps.
//!
//! With a row, the pass also copies the rows beside it from the other old segments. That gathers a document in one entry,
//! and lets it pack long histories. It frees nothing until those segments are deleted too, so it stops near a full disk.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::entry::{ENTRY_BYTES, Entry, pack_changes, put_entries};
use super::frame::{NewFrame, narrow};
use super::index::{Index, Run, Usage};
use super::log::Log;
use super::read::gaps;
use super::rows::{Group, block_of};
use super::segment::{Segment, SegmentId};
use super::space::Space;
use crate::storage::error::{StorageError, full_or_failed};

/// How many entries move in the index before readers and commits get a turn.
const MOVES_AT_ONCE: usize = 256;

#[derive(Debug)]
pub(super) struct Pass {
    /// The old segments that are not begun.
    waiting: VecDeque<Arc<Segment>>,
    /// The numbers of all old segments.
    inputs: BTreeSet<u32>,
    /// The old segments that are being emptied.
    batch: Vec<Arc<Segment>>,
    /// What is left to copy for `batch`, last first. Each is a block of a group's rows.
    blocks: Vec<(Group, Range<u32>)>,
    /// Neither in the index nor in the manifest until it is complete.
    output: Option<Arc<Segment>>,
    next_id: SegmentId,
    /// The most that copying `batch` can write, without what it gathers.
    batch_bytes: u64,
    read_bytes: u64,
}

/// How many segments fewer a pass would leave, if it only merged small ones.
pub(super) fn mergeable_segments(index: &Index, space: &Space) -> usize {
    let mut segments: Vec<&Usage> = index.usage().collect();
    segments.sort_by_key(|usage| usage.segment.id);
    let mut filled = None;
    let joins_batch = |usage: &&&Usage| {
        let joined = filled.map(|bytes: u64| bytes + weight(usage)).filter(|bytes| *bytes <= space.segment_bytes);
        filled = Some(joined.unwrap_or_else(|| weight(usage)));
        joined.is_some()
    };
    segments.iter().filter(joins_batch).count()
}

/// What a segment adds to an output. Garbage counts a little, so that a batch frees its space soon.
fn weight(usage: &Usage) -> u64 {
    usage.live_bytes.max(u64::from(usage.segment.end()) / 8)
}

impl Pass {
    pub(super) fn begin(log: &Log) -> Result<Self, StorageError> {
        log.remove_leftovers()?;
        let (segments, generation) = log.seal();
        let parts = segments.iter().filter(|segment| segment.id.generation == generation).map(|it| it.id.part);
        Ok(Self {
            inputs: segments.iter().map(|segment| segment.number).collect(),
            next_id: SegmentId { generation, part: parts.max().unwrap_or(0) + 1 },
            waiting: segments.into(),
            batch: Vec::new(),
            blocks: Vec::new(),
            output: None,
            batch_bytes: 0,
            read_bytes: 0,
        })
    }

    pub(super) const fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The size of the old segments that are left.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.batch.iter().chain(&self.waiting).map(|segment| u64::from(segment.end())).sum()
    }

    /// Does a small part of the work. Returns false once all is done. After an error, drop the pass.
    pub(super) fn step(&mut self, log: &Log) -> Result<bool, StorageError> {
        // An output that is only a little too large stays whole. Otherwise each batch would leave a small segment.
        let output_bytes_max = log.space().segment_bytes * 3 / 2;
        log.health.guard(|| {
            if self.batch.is_empty() {
                self.take_batch(log);
            } else if self.output.as_ref().is_some_and(|output| u64::from(output.end()) >= output_bytes_max) {
                self.publish(log)?;
            } else if self.blocks.is_empty() {
                self.publish(log)?;
                self.remove_batch(log)?;
            } else {
                self.copy(log)?;
            }
            Ok(!self.batch.is_empty() || !self.waiting.is_empty())
        })
    }

    /// Takes as many segments as fill one output, and as the disk has room to copy.
    fn take_batch(&mut self, log: &Log) {
        let index = log.index().clone();
        let (space, free_bytes) = (Space::of(&index, &log.tuning), log.folder.free_bytes().unwrap_or(u64::MAX));
        let (mut live_bytes, mut data_bytes) = (0, 0);
        while let Some(next) = self.waiting.pop_front_if(|next| {
            live_bytes += weight(index.usage_of(next.number));
            data_bytes += u64::from(next.end());
            let fits = space.copy_bytes(data_bytes) <= space.compaction_bytes().max(free_bytes / 2);
            self.batch.is_empty() || live_bytes <= space.segment_bytes && fits
        }) {
            self.batch_bytes = space.copy_bytes(data_bytes);
            self.batch.push(next);
        }
        let numbers: BTreeSet<u32> = self.batch.iter().map(|segment| segment.number).collect();
        let mut blocks: Vec<(_, Group, Range<u32>)> = Vec::new();
        for run in index.runs_where(|extent| numbers.contains(&extent.segment)) {
            let mut row = run.rows.start;
            while row < run.rows.end {
                let block = block_of(row);
                row = block.end;
                if blocks.last().is_none_or(|(_, group, rows)| (group, rows) != (&run.group, &block)) {
                    blocks.push((run.extent, run.group.clone(), block));
                }
            }
        }
        // In the order of the files, so that the reads are mostly sequential.
        blocks.sort_by_key(|(extent, ..)| *extent);
        self.blocks = blocks.into_iter().rev().map(|(_, group, rows)| (group, rows)).collect();
    }

    /// Writes one frame.
    fn copy(&mut self, log: &Log) -> Result<(), StorageError> {
        let output = match &self.output {
            Some(output) => output.clone(),
            None => {
                let salt = log.manifest().contents.salt;
                let output = log.create_segment(self.next_id, salt)?;
                self.next_id.part += 1;
                self.output.insert(output).clone()
            }
        };
        let (mut frame, mut damaged, mut read_bytes) = (output.next_frame(log.tuning.step_bytes), Vec::new(), 0);
        let needed_bytes = 2 * (self.batch_bytes + log.space().reserve_bytes());
        let gathers = log.folder.free_bytes().is_none_or(|free_bytes| free_bytes > needed_bytes);
        while read_bytes < log.tuning.step_bytes
            && let Some((group, rows)) = self.blocks.pop()
        {
            read_bytes += self.copy_block(log, (&group, &rows), gathers, &mut frame, &mut damaged)?;
        }
        self.read_bytes += read_bytes as u64;
        log.discard(&damaged)?;
        if frame.payload_bytes() > 0 {
            let frame = frame.finish();
            log.reserve.borrow(frame.len() as u64);
            output.data.write(output.end().into(), &frame).map_err(full_or_failed)?;
            // One large sync at the end would hold up the sync of a commit.
            output.data.sync().map_err(StorageError::Failed)?;
            output.set_end(output.end() + narrow(frame.len()));
        }
        Ok(())
    }

    /// Returns how many bytes it has read.
    fn copy_block(
        &self,
        log: &Log,
        (group, rows): (&Group, &Range<u32>),
        gathers: bool,
        frame: &mut NewFrame,
        damaged: &mut Vec<Run>,
    ) -> Result<usize, StorageError> {
        let is_due = |run: &Run| {
            let number = run.extent.segment;
            // A large row has an entry to itself anyway, so it waits for its own segment's turn.
            let is_gathered = gathers && run.extent.bytes as usize <= 2 * ENTRY_BYTES;
            self.inputs.contains(&number) && (is_gathered || self.batch.iter().any(|segment| segment.number == number))
        };
        let index = log.index();
        let with_segment = |run: Run| (index.segment(run.extent.segment).clone(), run);
        let runs: Vec<(Arc<Segment>, Run)> = index.runs(group, rows).filter(is_due).map(with_segment).collect();
        drop(index);
        let (mut cells, mut read_bytes) = (Vec::new(), 0);
        for (segment, run) in runs {
            let (bytes, known) = (segment.read(run.extent)?, cells.len());
            if let Some(entry) = Entry::parse(&bytes, segment.entry_seed(run.extent.offset)) {
                entry.read_cells(&run.rows, &mut cells);
            }
            damaged.extend(gaps(&run, cells[known..].iter().map(|cell| cell.rows())));
            read_bytes += bytes.len();
        }
        put_entries(frame, group, &pack_changes(group, cells));
        Ok(read_bytes)
    }

    /// Makes the output a part of the store.
    fn publish(&mut self, log: &Log) -> Result<(), StorageError> {
        let Some(output) = self.output.take().filter(|output| output.end() > 0) else { return Ok(()) };
        output.list(&*log.folder, output.end())?;
        log.manifest().contents.segments.insert(output.id, Some(output.end()));
        log.index_mut().add_segment(output.clone());
        let listed = output.read_keys(&*log.folder, output.end(), |heads| {
            for heads in heads.chunks(MOVES_AT_ONCE) {
                let mut index = log.index_mut();
                for (offset, head) in heads {
                    index.relocate(head, output.number, *offset, |number| self.inputs.contains(&number));
                }
            }
            Ok(())
        })?;
        if listed.data_end == output.end() {
            Ok(())
        } else {
            Err(StorageError::Corrupt(format!("{} does not read back", output.id.keys_name())))
        }
    }

    fn remove_batch(&mut self, log: &Log) -> Result<(), StorageError> {
        let mut manifest = log.manifest();
        for segment in &self.batch {
            log.index_mut().remove_segment(segment.number);
            manifest.contents.segments.remove(&segment.id);
        }
        drop(manifest);
        log.remove_leftovers()?;
        // Closing a deleted file takes long, so it happens here, outside all locks.
        self.batch.clear();
        Ok(())
    }
}

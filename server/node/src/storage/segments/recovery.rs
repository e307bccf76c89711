//! Reads a store's files, builds the index and says what is damaged. It writes nothing.
//!
//! Each segment is replayed from its keys file, and from its frames where that ends. What damage costs depends on where
//! it is:
//!
//! | Damaged | Known | Cost |
//! |---|---|---|
//! | an entry that the keys file lists | which rows it held | those rows, if they were current |
//! | a keys file, or one manifest | everything | none |
//! | a frame that is not listed, in the newest segment | that only later commits are affected | the commits from there on |
//! | such a frame in another segment | nothing: any row may be outdated | the store |
//!
//! Only the last frame of a segment that still took commits can be torn, because each commit is synced before the next.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::entry::{Entry, for_each_head};
use super::files::{AbsentFile, SegmentFolder};
use super::frame::{HEADER_BYTES, narrow};
use super::index::{Extent, Index, Run};
use super::manifest::Manifest;
use super::read::RowReader;
use super::segment::{Segment, SegmentId};
use crate::storage::error::{StorageError, unopened};

/// A store as its files hold it.
#[derive(Debug)]
pub(in crate::storage) struct Replayed {
    pub(super) folder: Arc<dyn SegmentFolder>,
    pub(super) manifest: Manifest,
    pub(super) index: Index,
    /// Still in the index.
    pub(super) lost: Vec<Run>,
    /// Segments whose last frames may never have been fsynced.
    pub(super) unsynced: Vec<Arc<Segment>>,
    pub(in crate::storage) losses: Losses,
}

/// Lost files and commits. Single damaged rows are not included.
#[derive(Debug, Default)]
pub(in crate::storage) struct Losses {
    /// A data file that is missing or empty, and was needed.
    pub(in crate::storage) file: Option<SegmentId>,
    /// Commits of this segment are lost, and no later segment has any.
    pub(in crate::storage) latest_commits: Option<SegmentId>,
    /// Commits of this segment are lost, so the rest cannot be trusted.
    pub(in crate::storage) earlier_commits: Option<SegmentId>,
}

impl Replayed {
    pub(in crate::storage) fn read(folder: Arc<dyn SegmentFolder>) -> Result<Self, StorageError> {
        let manifest = Manifest::read(folder.clone())?;
        let (index, losses) = (Index::default(), Losses::default());
        let mut replayed = Self { folder, manifest, index, lost: Vec::new(), unsynced: Vec::new(), losses };
        let segments = replayed.manifest.contents.segments.clone();
        if segments.values().any(Option::is_none) {
            tracing::info!("the last run did not end cleanly: recovering its latest commits");
        }
        replayed.refuse_newer_segments()?;
        let (mut suspects, mut empty_files) = (BTreeSet::new(), BTreeSet::new());
        for (number, (id, end)) in (0..).zip(segments) {
            let data = replayed.folder.open(&id.data_name()).map_err(unopened)?;
            let is_missing = data.is_none();
            let salt = replayed.manifest.contents.salt;
            let segment = Segment::new(id, number, salt, data.unwrap_or_else(|| Arc::new(AbsentFile)));
            let is_whole = replayed.replay(&segment, end, &mut suspects)? && (end.is_some() || !is_missing);
            if segment.window(u32::MAX)?.limit() == 0 {
                empty_files.insert(number);
                replayed.losses.file = replayed.losses.file.or((!is_whole).then_some(id));
            }
            replayed.note_end(&segment, is_whole);
        }
        replayed.find_lost_rows(&suspects, &empty_files)?;
        Ok(replayed)
    }

    /// An error message that names the most serious loss. `None` if the store is intact.
    pub(in crate::storage) fn damage(&self) -> Option<String> {
        let Losses { latest_commits, earlier_commits, .. } = &self.losses;
        let commits =
            earlier_commits.or(*latest_commits).map(|id| format!("commits in {} do not verify", id.data_name()));
        let rows = self
            .lost
            .first()
            .map(|run| format!("records in {} do not verify", self.index.segment(run.extent.segment).id.data_name()));
        commits.or(rows)
    }

    pub(in crate::storage) fn lost_rows(&self) -> usize {
        self.lost.iter().map(|run| run.rows.len()).sum()
    }

    /// A manifest from an older copy of the folder would have the newer commits deleted as leftovers.
    fn refuse_newer_segments(&self) -> Result<(), StorageError> {
        for name in self.folder.list().map_err(unopened)? {
            if SegmentId::of_file(&name).is_some_and(|id| id.generation > self.manifest.contents.generation)
                && let Some(file) = self.folder.open(&name).map_err(unopened)?
                && file.size_bytes().map_err(StorageError::Failed)? > 0
            {
                return Err(StorageError::Corrupt(format!(
                    "{name} is newer than the manifest; all files belong together"
                )));
            }
        }
        Ok(())
    }

    /// Returns false if commits are lost. Entries that do not verify go into the index too, and into `suspects`.
    fn replay(
        &mut self,
        segment: &Arc<Segment>,
        end: Option<u32>,
        suspects: &mut BTreeSet<Extent>,
    ) -> Result<bool, StorageError> {
        let (index, number, limit) = (&mut self.index, segment.number, end.unwrap_or(u32::MAX));
        index.add_segment(segment.clone());
        let mut window = segment.window(limit)?;
        let listed = segment.read_keys(&*self.folder, limit, |heads| {
            for (offset, head) in heads {
                index.apply(&head, number, offset);
                let entry = window.get(offset, head.entry_bytes)?;
                let entry = entry.and_then(|bytes| Entry::parse(bytes, segment.entry_seed(offset)));
                if head.rows > 0 && !entry.is_some_and(|entry| entry.is_intact()) {
                    suspects.insert(Extent { segment: number, offset, bytes: narrow(head.entry_bytes) });
                }
            }
            Ok(())
        })?;
        let mut offset = listed.data_end;
        while let Some((payload, next)) = window.frame(offset)? {
            if !for_each_head(payload, |at, head, _| index.apply(&head, number, offset + narrow(HEADER_BYTES) + at)) {
                return Err(StorageError::Corrupt(format!("a commit in {} does not decode", segment.id.data_name())));
            }
            offset = next;
        }
        segment.set_end(offset);
        segment.set_listed(listed);
        match end {
            Some(end) => Ok(offset == end),
            None => {
                self.unsynced.push(segment.clone());
                Ok(!window.has_frame_after(offset)?)
            }
        }
    }

    fn note_end(&mut self, segment: &Segment, is_whole: bool) {
        let (losses, contents) = (&mut self.losses, &mut self.manifest.contents);
        if segment.end() > 0 || !is_whole {
            losses.earlier_commits = losses.earlier_commits.or(losses.latest_commits.take());
        }
        if !is_whole {
            // A compacted segment holds rows of any age.
            let is_in_order = segment.id.is_written_by_commits();
            *if is_in_order { &mut losses.latest_commits } else { &mut losses.earlier_commits } = Some(segment.id);
            contents.has_lost_commits = true;
        }
        contents.segments.insert(segment.id, Some(segment.end()));
    }

    /// Damage to a row that a later entry has replaced costs nothing.
    fn find_lost_rows(&mut self, suspects: &BTreeSet<Extent>, empty_files: &BTreeSet<u32>) -> Result<(), StorageError> {
        if suspects.is_empty() {
            return Ok(());
        }
        let mut reader = RowReader::new(&self.index);
        for run in self.index.runs_where(|extent| suspects.contains(extent)) {
            reader.read(&run)?;
        }
        self.lost = reader.damaged;
        let in_empty_file = self.lost.iter().map(|run| run.extent.segment).find(|number| empty_files.contains(number));
        self.losses.file = self.losses.file.or(in_empty_file.map(|number| self.index.segment(number).id));
        Ok(())
    }
}

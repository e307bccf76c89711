//! Reads a store's files, builds the index and says what is damaged. It writes nothing.
//!
//! Each part of a segment is replayed from its keys file, or else from its frames. If both are damaged, the part is a
//! *gap*, and the replay goes on behind it. What damage costs depends on where it is:
//!
//! | Damaged | Known | Cost |
//! |---|---|---|
//! | an entry that the keys file lists | which rows it held | those rows, if they were current |
//! | a keys file, or one manifest | everything | none |
//! | a gap in a segment that compaction wrote | that it held only copies, whose originals were current | unknown rows |
//! | a gap in a segment that commits wrote | nothing | unknown rows; every earlier row is *doubtful* |
//! | both manifests | not whether the newest segments exist | every row is doubtful |
//!
//! A doubtful row may have been replaced or removed. The store keeps it, and has the engine hide its document.
//!
//! Only the last frame of a segment that still took commits can be torn, because each commit is synced before the next.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::Recovered;
use knot_engine::storage::{LOST_COMMITS_KEY, Table};

use super::entry::{Entry, for_each_head};
use super::files::{AbsentFile, SegmentFolder};
use super::frame::{HEADER_BYTES, Window, narrow};
use super::index::{Extent, Index, Run};
use super::manifest::{Contents, Manifest};
use super::read::RowReader;
use super::rows::{Group, RECORD, VALUE, rows_in};
use super::salt;
use super::segment::{Heads, Listing, Listings, Segment, SegmentId};
use crate::storage::error::{LossCount, StorageError, unopened};
use crate::storage::names::NODE_KEY;

const GIVES_UP_ALL: &str = "nothing can be read, so a start gives up all documents";

/// A store as its files hold it.
#[derive(Debug)]
pub(in crate::storage) struct Replayed {
    pub(super) folder: Arc<dyn SegmentFolder>,
    pub(super) manifest: Manifest,
    pub(super) index: Index,
    /// Still in the index.
    pub(super) lost: Vec<Run>,
    /// Segments that were taking commits when the last run ended. Their last frames may exist only in the page cache.
    pub(super) unsynced: Vec<Arc<Segment>>,
    pub(in crate::storage) losses: Losses,
}

/// Lost files and commits. Single damaged rows are not included.
#[derive(Debug, Default)]
pub(in crate::storage) struct Losses {
    /// A data file that is missing or empty, and was needed.
    pub(in crate::storage) file: Option<SegmentId>,
    /// All data files that are missing or empty.
    empty_files: BTreeSet<SegmentId>,
    /// What is wrong with the manifest, if it was rebuilt from the names of the files.
    pub(in crate::storage) manifest: Option<String>,
    /// The segments that have a gap.
    pub(in crate::storage) gaps: Vec<SegmentId>,
    /// The rows before this offset of the segment with this number are doubtful.
    doubted_before: Option<(u32, u32)>,
}

impl Losses {
    /// Whether rows may be lost of which nothing is known.
    pub(in crate::storage) const fn is_open_ended(&self) -> bool {
        self.manifest.is_some() || !self.gaps.is_empty()
    }

    pub(super) fn is_doubtful(&self, extent: &Extent) -> bool {
        Some((extent.segment, extent.offset)) < self.doubted_before
    }
}

impl Replayed {
    pub(in crate::storage) fn read(folder: Arc<dyn SegmentFolder>) -> Result<Self, StorageError> {
        let (manifest, losses) = read_manifest(&folder)?;
        let mut replayed =
            Self { folder, manifest, index: Index::default(), lost: Vec::new(), unsynced: Vec::new(), losses };
        let segments = replayed.manifest.contents.segments.clone();
        if segments.values().any(Option::is_none) && replayed.losses.manifest.is_none() {
            tracing::info!("the last run did not end cleanly: recovering its latest commits");
        }
        let mut suspects = BTreeSet::new();
        for (number, (id, end)) in (0..).zip(segments) {
            let data = replayed.folder.open(&id.data_name()).map_err(unopened)?;
            let is_missing = data.is_none();
            let salt = replayed.manifest.contents.salt;
            let segment = Segment::new(id, number, salt, data.unwrap_or_else(|| Arc::new(AbsentFile)));
            let gap = replayed.replay(&segment, end, &mut suspects)?;
            let gap = Some(segment.end()).filter(|_| is_missing && end.is_none()).or(gap);
            if segment.window(u32::MAX)?.limit() == 0 {
                replayed.losses.empty_files.insert(id);
                replayed.losses.file = replayed.losses.file.or(gap.map(|_| id));
            }
            if let Some(offset) = gap {
                replayed.note_gap(&segment, offset);
            }
            replayed.manifest.contents.segments.insert(id, Some(segment.end()));
        }
        replayed.manifest.contents.has_lost_commits |= replayed.losses.is_open_ended();
        replayed.find_lost_rows(&suspects)?;
        Ok(replayed)
    }

    /// An error message that names the most serious loss. `None` if the store is intact.
    pub(in crate::storage) fn damage(&self) -> Option<String> {
        self.problems().into_iter().next()
    }

    /// One message for each file whose damage has cost something, the most serious first.
    pub(in crate::storage) fn problems(&self) -> Vec<String> {
        let commits = self.losses.gaps.iter().map(|id| match self.losses.empty_files.contains(id) {
            true => format!("{} is missing or empty", id.data_name()),
            false => format!("commits in {} do not verify", id.data_name()),
        });
        let with_rows: BTreeSet<_> = self.lost.iter().map(|run| self.index.segment(run.extent.segment).id).collect();
        let rows = with_rows.iter().map(|id| format!("records in {} do not verify", id.data_name()));
        self.losses.manifest.clone().into_iter().chain(commits).chain(rows).collect()
    }

    pub(in crate::storage) fn lost_rows(&self) -> usize {
        self.lost.iter().map(|run| run.rows.len()).sum()
    }

    /// Fails if the secret is lost under which the documents are filed. A server could then find none of them.
    pub(in crate::storage) fn ensure_identity(&self) -> Result<(), StorageError> {
        let key = Bytes::from_static(NODE_KEY);
        let has_identity = self.manifest.contents.spares.contains_key(&key) || self.read_meta(key)?.is_some();
        if has_identity || self.losses.manifest.is_none() || self.index.documents_from([0; 24], 0).next().is_none() {
            return Ok(());
        }
        let why = "the manifest and the server's own record are lost, so a start gives up all documents";
        Err(StorageError::Corrupt(why.to_owned()))
    }

    /// Has the engine hide the doubtful documents, and report the loss, until a peer or an operator has resolved that.
    pub(in crate::storage) fn mark_doubtful(&mut self) -> Result<(), StorageError> {
        self.manifest.contents.doubted_until = self.doubted_until()?;
        Ok(())
    }

    /// The greatest sequence number among the doubtful records. `None` unless commits are lost, now or in an earlier
    /// run whose engine has not taken note of that.
    pub(in crate::storage) fn doubted_until(&self) -> Result<Option<u64>, StorageError> {
        let marked = self.read_meta(Bytes::from_static(LOST_COMMITS_KEY))?;
        let marked = marked.and_then(|value| value.first_chunk().copied().map(u64::from_be_bytes));
        let mut until = marked.max(self.manifest.contents.doubted_until).max(self.losses.is_open_ended().then_some(0));
        if self.losses.doubted_before.is_some() {
            RowReader::new(&self.index).for_each_record(
                |extent| self.losses.is_doubtful(extent),
                &mut |key, value| {
                    until = until.max(Recovered::document_state(key, value).map(|(sequence, ..)| sequence));
                    ControlFlow::Continue(())
                },
            )?;
        }
        Ok(until)
    }

    /// What a start would keep and give up. It reads every record.
    pub(in crate::storage) fn count(&self) -> Result<LossCount, StorageError> {
        let (index, doubted_until) = (&self.index, self.doubted_until()?);
        let damaged: BTreeSet<&Group> =
            self.lost.iter().filter(|run| run.rows != (VALUE..RECORD)).map(|run| &run.group).collect();
        let (mut count, mut whole) =
            (LossCount { is_open_ended: self.losses.is_open_ended(), ..LossCount::default() }, 0);
        RowReader::new(index).for_each_record(|_| true, &mut |key, value| {
            let (group, _) = Group::of(Table::Documents, &Bytes::copy_from_slice(key));
            let stored: usize = index.runs(&group, &rows_in(Table::Changes)).map(|run| run.rows.len()).sum();
            if let Some((sequence, is_deleted, rows)) = Recovered::document_state(key, value)
                && rows as usize == stored
                && !damaged.contains(&group)
            {
                whole += 1;
                count.kept += u64::from(!is_deleted);
                count.doubtful += u64::from(!is_deleted && Some(sequence) <= doubted_until);
            }
            ControlFlow::Continue(())
        })?;
        let mut last = None;
        let is_next = |run: &Run| run.rows.end > RECORD && last.replace(run.group.clone()).as_ref() != Some(&run.group);
        count.damaged = (index.documents_from([0; 24], 0).filter(is_next).count() as u64).saturating_sub(whole);
        Ok(count)
    }

    fn read_meta(&self, key: Bytes) -> Result<Option<Bytes>, StorageError> {
        let group = Group::Single(Table::Meta, key);
        let Some(run) = self.index.runs(&group, &(RECORD..RECORD + 1)).next() else { return Ok(None) };
        Ok(RowReader::new(&self.index).read(&run)?.pop().map(|(_, value)| value))
    }

    /// Returns the offset of the last gap. Entries that do not verify go into the index too, and into `suspects`.
    fn replay(
        &mut self,
        segment: &Arc<Segment>,
        end: Option<u32>,
        suspects: &mut BTreeSet<Extent>,
    ) -> Result<Option<u32>, StorageError> {
        let (index, number, limit) = (&mut self.index, segment.number, end.unwrap_or(u32::MAX));
        index.add_segment(segment.clone());
        let mut window = segment.window(limit)?;
        let listed = segment
            .read_keys(&*self.folder, limit, |heads| apply_listed(index, segment, heads, &mut window, suspects))?;
        let mut listings = segment.listings_after(&*self.folder, listed.keys_end, limit)?;
        let (mut offset, mut substitutes, mut gap) = (listed.data_end, Listings::new(), None);
        loop {
            let substitute = if let Some(listing) = listings.remove(&offset) {
                listing
            } else if let Some((payload, next)) = window.frame(offset)? {
                let start = offset + narrow(HEADER_BYTES);
                if !for_each_head(payload, |at, head, _| index.apply(&head, number, start + at)) {
                    let name = segment.id.data_name();
                    return Err(StorageError::Corrupt(format!("a commit in {name} does not decode; {GIVES_UP_ALL}")));
                }
                offset = next;
                continue;
            } else {
                let next_listed = listings.range(offset..).next().map(|(start, _)| *start);
                let Some(next) = window.frame_after(offset)?.into_iter().chain(next_listed).min() else { break };
                gap = Some(offset);
                Listing::empty(&(offset..next))
            };
            apply_listed(index, segment, substitute.heads(), &mut window, suspects)?;
            let start = std::mem::replace(&mut offset, substitute.data_end);
            substitutes.insert(start, substitute);
        }
        segment.set_end(offset);
        segment.set_listed(listed);
        segment.set_substitutes(substitutes);
        if end.is_none() && offset <= window.limit() {
            self.unsynced.push(segment.clone());
        }
        let reached = self.manifest.contents.reached.filter(|(id, _)| *id == segment.id).map(|(_, end)| end);
        Ok(Some(offset).filter(|offset| Some(*offset) < end.or(reached)).or(gap))
    }

    fn note_gap(&mut self, segment: &Segment, offset: u32) {
        self.losses.gaps.push(segment.id);
        if segment.id.is_written_by_commits() {
            self.losses.doubted_before = self.losses.doubted_before.max(Some((segment.number, offset)));
        }
    }

    /// Damage to a row that a later entry has replaced costs nothing.
    fn find_lost_rows(&mut self, suspects: &BTreeSet<Extent>) -> Result<(), StorageError> {
        if suspects.is_empty() {
            return Ok(());
        }
        let mut reader = RowReader::new(&self.index);
        for run in self.index.runs_where(|extent| suspects.contains(extent)) {
            reader.read(&run)?;
        }
        self.lost = reader.damaged;
        let mut segments = self.lost.iter().map(|run| self.index.segment(run.extent.segment).id);
        self.losses.file = self.losses.file.or(segments.find(|id| self.losses.empty_files.contains(id)));
        Ok(())
    }
}

/// Enters entries that a keys file lists, and verifies them.
fn apply_listed(
    index: &mut Index,
    segment: &Segment,
    heads: Heads,
    window: &mut Window<'_>,
    suspects: &mut BTreeSet<Extent>,
) -> Result<(), StorageError> {
    for (offset, head) in heads {
        index.apply(&head, segment.number, offset);
        let entry = window.get(offset, head.entry_bytes)?;
        let entry = entry.and_then(|bytes| Entry::parse(bytes, segment.entry_seed(offset)));
        if head.rows > 0 && !entry.is_some_and(|entry| entry.is_intact()) {
            suspects.insert(Extent { segment: segment.number, offset, bytes: narrow(head.entry_bytes) });
        }
    }
    Ok(())
}

/// Reads the manifest, and rebuilds what it does not say about the files.
fn read_manifest(folder: &Arc<dyn SegmentFolder>) -> Result<(Manifest, Losses), StorageError> {
    let names = folder.list().map_err(unopened)?;
    let present: BTreeSet<SegmentId> = names.iter().filter_map(|name| SegmentId::of_file(name)).collect();
    let (mut manifest, problem) = match Manifest::read(folder.clone())? {
        Some(manifest) => {
            // A manifest from an older copy of the folder would have the newer commits deleted as leftovers.
            let newer = newer_file(&**folder, &names, manifest.contents.generation)?;
            (manifest, newer.map(|name| format!("{name} is newer than the manifest")))
        }
        None => {
            let problem = "neither copy of the manifest verifies";
            let salt = salt::find(&**folder, &present)?;
            let salt = salt.ok_or_else(|| StorageError::Corrupt(format!("{problem}; {GIVES_UP_ALL}")))?;
            (Manifest::unsaved(folder.clone(), Contents { salt, ..Contents::default() }), Some(problem.to_owned()))
        }
    };
    let (contents, mut losses) = (&mut manifest.contents, Losses::default());
    if problem.is_some() {
        contents.segments = present.iter().map(|id| (*id, None)).collect();
        contents.generation = present.last().map_or(0, |id| id.generation);
        (contents.reached, losses.doubted_before, losses.manifest) = (None, Some((u32::MAX, 0)), problem);
    } else if contents.segments.iter().any(|(id, end)| *end != Some(0) && !present.contains(id)) {
        // A copy that was taken during a compaction can have the old segments in place of the new ones.
        let is_unlisted = |id: &SegmentId| id.generation <= contents.generation && !contents.segments.contains_key(id);
        let unlisted: Vec<SegmentId> = present.into_iter().filter(is_unlisted).collect();
        contents.segments.extend(unlisted.iter().map(|id| (*id, None)));
        let behind = unlisted.last().map(|last| contents.segments.range(..=last).count());
        losses.doubted_before = behind.map(|number| (narrow(number), 0));
    }
    Ok((manifest, losses))
}

fn newer_file(folder: &dyn SegmentFolder, names: &[String], generation: u32) -> Result<Option<String>, StorageError> {
    for name in names {
        if SegmentId::of_file(name).is_some_and(|id| id.generation > generation)
            && let Some(file) = folder.open(name).map_err(unopened)?
            && file.size_bytes().map_err(StorageError::Failed)? > 0
        {
            return Ok(Some(name.clone()));
        }
    }
    Ok(None)
}

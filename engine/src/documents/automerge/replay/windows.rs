//! Reads a long old log in *windows*, so that its replay needs memory for the document and not for the log.
//!
//! A window is a run of changes in the order of the replay. The log is applied twice, and pruned between windows:
//!
//! 1. The first pass finds how the log ends, and what the replay must know of each late change at any time, such as its
//!    request. Its last state stays as [`OldLog::state`].
//! 2. The second pass stops after each window of late changes, until the replay has written them. Its state is then
//!    [`OldLog::tree`].
//!
//! # Laws
//!
//! A replay in windows must read like a merge, as any replay must. It has the answers that one state of the whole log
//! would give, because each of its questions has one of these forms:
//!
//! | It asks about | The answer is in | Because |
//! |---|---|---|
//! | a value that the change names, or a container around it | the window | pruning keeps what a later change has seen |
//! | an element that the present document may still have | the window | pruning keeps the versions that the document has received |
//! | the duplicates of an element | the window | pruning keeps the version after each attempt, and no window ends between duplicates |
//! | whether a write survives, and with which contents | the last state | pruning drops only what a removal has seen |
//! | another change or life | neither tree | the first pass has described them all by their ids |
//!
//! The present document has *received* the version before the late changes, and the late changes that it records.
//!
//! Only the first pass finds the concurrent attempts, so it runs once more if there are any. If it finds a change with
//! invalid operations, the log needs one state after all, because only an unpruned state can judge that change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::old_log::{OldLog, order_of};
use crate::documents::automerge::format::author;
use crate::documents::automerge::state::DocumentState;
use crate::documents::gate::BYTES_PER_OP;
use crate::documents::{ChangeHeader, Lineage};
use crate::identity::ChangeHash;
use crate::{knob, sometimes};

/// A window ends once it has this many operations. A state takes about 100 bytes for each.
const WINDOW_OPS: u64 = 64_000;

/// A change of an old log, without its operations.
#[derive(Debug)]
pub(crate) struct LoggedChange {
    /// Its index in the log.
    pub(crate) index: u32,
    pub(crate) header: ChangeHeader,
    /// Its encoded size.
    pub(crate) bytes: usize,
    pub(crate) is_late: bool,
}

/// The order in which an old log is read, and how far that has come. A *position* is an index into that order.
#[derive(Debug)]
pub(crate) struct Windows {
    headers: Vec<ChangeHeader>,
    /// The log index of each change.
    indexes: Vec<u32>,
    /// The late changes come last, from this position on.
    first_late: usize,
    /// The position after each window.
    ends: Vec<usize>,
    /// The number of changes that the first pass has applied.
    surveyed: usize,
    /// The state at the base snapshot, during the first pass.
    at_base: Option<DocumentState>,
    /// The state before the late changes, once the first pass has come so far.
    before_late: Option<DocumentState>,
    /// Every pruning keeps the versions after these changes.
    pinned: BTreeSet<ChangeHash>,
}

impl LoggedChange {
    fn work(&self) -> u64 {
        self.header.ops.max(1) + (self.bytes / BYTES_PER_OP) as u64
    }
}

impl Windows {
    /// Divides the changes of a log, which come in its order. Returns `None` if one window holds them all.
    pub(crate) fn new(mut changes: Vec<LoggedChange>, present: &Lineage) -> Option<Self> {
        let work_max = knob!("old_log_window_ops", WINDOW_OPS);
        if changes.iter().map(LoggedChange::work).sum::<u64>() <= work_max {
            return None;
        }

        // No other change depends on a late one, so the order stays causal.
        changes.sort_by_cached_key(|LoggedChange { header, is_late, .. }| {
            (*is_late, order_of(header.start_op, header.ops > 0, header.actor.clone()))
        });
        let first_late = changes.partition_point(|change| !change.is_late);

        let mut ends = Vec::new();
        let mut work = 0;
        for (end, change) in (1..).zip(&changes) {
            work += change.work();
            if work >= work_max || end == first_late || end == changes.len() {
                ends.push(end);
                work = 0;
            }
        }

        let pinned = last_recorded(&changes[first_late..], present).collect();
        let (indexes, headers) = changes.into_iter().map(|change| (change.index, change.header)).unzip();
        Some(Self { headers, indexes, first_late, ends, surveyed: 0, at_base: None, before_late: None, pinned })
    }

    /// The log indexes of the next window to read, if the late change `next` cannot be replayed yet.
    pub(super) fn wanted(&self, old: &OldLog, next: usize) -> &[u32] {
        &self.indexes[self.next_window(old, next)]
    }

    /// Applies the [wanted](Windows::wanted) changes. Returns `None` if the log needs one state.
    pub(super) fn read(&mut self, old: &mut OldLog, next: usize, chunks: &[Bytes]) -> Option<()> {
        let window = self.next_window(old, next);
        assert_eq!(window.len(), chunks.len(), "the caller has loaded the wanted changes");
        if self.surveyed < self.headers.len() {
            return self.survey(old, window, chunks);
        }

        sometimes!("old log read in windows");
        if next < old.window().start {
            old.rewind(self.before_late.clone()?);
        }
        old.advance(chunks, &self.headers[window.clone()], &self.awaited_from(window.start))
    }

    /// The positions of the window that is to be read next.
    fn next_window(&self, old: &OldLog, next: usize) -> Range<usize> {
        let start = if self.surveyed < self.headers.len() {
            self.surveyed
        } else if next < old.window().start {
            // A full disk or another rebuild has taken the earlier slices back.
            self.first_late
        } else if next >= old.window().end {
            self.first_late + old.window().end
        } else {
            return 0..0;
        };
        start..self.ends.get(self.ends.partition_point(|end| *end <= start)).copied().unwrap_or(start)
    }

    /// Applies a window of the first pass.
    fn survey(&mut self, old: &mut OldLog, window: Range<usize>, chunks: &[Bytes]) -> Option<()> {
        if window.start == 0 {
            self.at_base = Some(old.state().clone());
        }
        if window.start == self.first_late {
            self.pinned.extend(old.state().history.heads());
            self.before_late = Some(old.state().clone());
        }

        let known = old.changes().len();
        for (header, chunk) in self.headers[window.clone()].iter().zip(chunks) {
            let is_valid = old.push(chunk, header, window.start >= self.first_late)?;
            if !is_valid {
                return None;
            }
        }
        old.prune(known, &self.awaited_from(window.end))?;

        self.surveyed = window.end;
        if self.surveyed < self.headers.len() { Some(()) } else { self.end_survey(old) }
    }

    fn end_survey(&mut self, old: &mut OldLog) -> Option<()> {
        let at_base = self.at_base.take()?;

        // The next pass finds the same repeats, and so is the last.
        let repeated = old.state().repeated();
        if !repeated.is_subset(&self.pinned) {
            self.pinned.extend(repeated);
            self.surveyed = 0;
            *old = OldLog::from_state(at_base);
            return Some(());
        }

        old.index_changes();
        for (first, last) in old.spans_of_duplicates() {
            self.ends.retain(|end| *end <= self.first_late + first || *end > self.first_late + last);
        }
        old.rewind(self.before_late.clone()?);
        Some(())
    }

    /// The versions that the changes from this position on need.
    fn awaited_from(&self, position: usize) -> BTreeSet<ChangeHash> {
        self.headers[position..].iter().flat_map(|header| &header.deps).chain(&self.pinned).copied().collect()
    }
}

/// For each actor, the last of its `late` changes that the present document has merged or replayed.
fn last_recorded(late: &[LoggedChange], present: &Lineage) -> impl Iterator<Item = ChangeHash> {
    let mut last = BTreeMap::new();
    for LoggedChange { header, .. } in late {
        if let Some(author) = author(&header.actor.0)
            && present.progress(&author).fields >= header.seq
        {
            last.insert(author, header.hash);
        }
    }
    last.into_values()
}

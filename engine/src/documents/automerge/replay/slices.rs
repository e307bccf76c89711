//! Replays the old log of a returning server, in slices of a limited number of changes, so that a long log does not
//! block the engine.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::counterparts::{Counterparts, Traces};
use super::fate::{self, Fate};
use super::old_log::{LateChange, OldLog};
use super::permit::Permit;
use super::retried_puts::RetriedPuts;
use super::translation::Translation;
use super::unseen_duplicates::KnownDuplicates;
use super::windows::Windows;
use super::{fields, naming};
use crate::documents::automerge::document::AutomergeDocument;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::write::{Drafted, Plan};
use crate::documents::lineage::{ActorBytes, ReplayRecord, Replayed};
use crate::documents::{Edit, Editor, IDEMPOTENCY_KEYS_KEPT, IdempotencyKey};
use crate::faults::planted;
use crate::sometimes;
use crate::time::Wall;

/// The JSON pointer to the whole document.
pub(crate) const WHOLE: &str = "";
/// How many small changes one slice replays, in one event of the engine.
const SLICE_CHANGES: usize = 256;
/// This many operations cost as much as one small change.
const OPS_PER_CHANGE: usize = 16;

/// The document into which a replay writes. The replica provides it, because an edit involves all its parts.
pub(crate) trait ReplayDestination {
    /// `None` if the content is unusable.
    fn document(&mut self) -> Option<&mut AutomergeDocument>;

    /// The time of the document's latest change.
    fn modified(&self) -> Wall;

    /// Returns false if the edit is refused. An edit whose key the document remembers counts as written.
    fn write(&mut self, edit: &Edit, by: ReplayWrite<'_>) -> bool;
}

/// What a change of a replay records besides its edit.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReplayWrite<'a> {
    pub(crate) wall: Wall,
    pub(crate) editor: Option<&'a Editor>,
    pub(crate) key: Option<IdempotencyKey>,
    pub(crate) record: Option<&'a ReplayRecord>,
    /// Operations that take the place of the edit.
    pub(crate) plan: Option<&'a Plan>,
    /// Whether the change gives the document the deadline of the late edits, if that is later than its own.
    pub(crate) renews: bool,
}

/// How far a slice has come.
#[derive(Debug)]
pub(crate) enum ReplayProgress {
    Paused,
    Done(Outcome),
}

/// What a replay has done. Fields are JSON pointers, and can be [`WHOLE`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) has_written: bool,
    /// The fields with edits that the replay cannot merge. They are listed for an operator.
    pub(crate) listed: BTreeSet<String>,
    /// The fields with edits that this server has skipped, because only their author can replay them.
    pub(crate) awaited_fields: BTreeSet<String>,
    /// For each actor, the sequence number of the last change with such an edit.
    pub(crate) awaited: BTreeMap<ActorBytes, u64>,
}

/// The replay of one old log.
#[derive(Debug)]
pub(crate) struct Replay {
    old: OldLog,
    /// `None` if `old` has the whole log.
    windows: Option<Windows>,
    cursor: ReplayCursor,
}

/// What the earlier slices have done. It can be derived again from the document.
#[derive(Debug, Default)]
struct ReplayCursor {
    /// The index of the next late change.
    next: usize,
    traces: Traces,
    outcome: Outcome,
    /// The changes that have got no replay of their own. The end of the slice records them.
    unrecorded: ReplayRecord,
    /// The progress that the ends of earlier slices have recorded for such changes.
    skipped: ReplayRecord,
    /// How many changes were written, and the original of the last replay.
    written: u64,
    last_replayed: Option<usize>,
    /// A late delete of what the present document shows.
    delete: Option<usize>,
    retried_puts: RetriedPuts,
}

/// One slice of a replay. A method returns `None` if the content has become unusable.
struct Slice<'a> {
    old: &'a OldLog,
    cursor: &'a mut ReplayCursor,
    destination: &'a mut dyn ReplayDestination,
    permit: &'a Permit,
    /// The time of the latest edit, late or not.
    latest: Wall,
    /// The duplicates in the present document, once a removal has needed them. A replay adds none, as it sees all
    /// attempts.
    duplicates: Option<KnownDuplicates>,
}

impl Permit {
    /// How many small changes one slice writes.
    pub(crate) fn slice_changes(&self) -> usize {
        self.faults.slice_increments().unwrap_or(SLICE_CHANGES)
    }
}

impl Outcome {
    /// Nothing can be merged.
    pub(crate) fn whole() -> Self {
        Self { listed: BTreeSet::from([WHOLE.to_owned()]), ..Self::default() }
    }
}

impl Replay {
    pub(crate) fn new(old: OldLog) -> Self {
        Self { old, windows: None, cursor: ReplayCursor::default() }
    }

    /// The replay of a long log, of which it has read no change yet. `base` is the document at its base snapshot.
    pub(crate) fn in_windows(base: &AutomergeDocument, windows: Windows) -> Option<Self> {
        let (_, state) = base.built.source().restarted().ok()?;
        Some(Self { windows: Some(windows), ..Self::new(OldLog::from_state(state)) })
    }

    /// The log indexes of the changes that [`Replay::read`] must get before the next slice can run.
    pub(crate) fn wanted(&self) -> &[u32] {
        self.windows.as_ref().map_or(&[], |windows| windows.wanted(&self.old, self.cursor.next))
    }

    /// Takes the [wanted](Replay::wanted) changes, in that order. `None` means that the log cannot be read in windows.
    pub(crate) fn read(&mut self, chunks: &[Bytes]) -> Option<()> {
        self.cursor.traces.forget_lists();
        self.windows.as_mut()?.read(&mut self.old, self.cursor.next, chunks)
    }

    /// Replays the next slice. Returns `None` if the content has become unusable.
    pub(crate) fn run(&mut self, destination: &mut dyn ReplayDestination, permit: &Permit) -> Option<ReplayProgress> {
        let Self { old, cursor, .. } = self;
        let present = destination.document()?.built.state();

        // A full disk or another rebuild can have taken the earlier slices back.
        if cursor.last_replayed.is_some_and(|last| !old.changes()[last].is_recorded_in(present)) {
            *cursor = ReplayCursor::default();
        }
        if cursor.next == 0 {
            cursor.retried_puts = RetriedPuts::new(old, present);
        }

        let latest = destination.modified();
        Slice { old, cursor, destination, permit, latest, duplicates: None }.run()
    }
}

impl Slice<'_> {
    fn run(mut self) -> Option<ReplayProgress> {
        let changes = self.old.changes();
        let last_own = changes.iter().rposition(|change| self.is_own(change));
        let written_before = self.cursor.written;

        // A replay can become late itself, with the silent change that closes each of its slices. If those shared the
        // room of the edits, they would fill further slices, and every further replay would write more than the last.
        let mut room_for_edits = self.permit.slice_changes();
        let mut room_for_silent = SLICE_CHANGES;
        while self.old.window().contains(&self.cursor.next) {
            let change = &changes[self.cursor.next];
            let room = if change.is_silent { &mut room_for_silent } else { &mut room_for_edits };
            if *room == 0 {
                break;
            }
            *room = room.saturating_sub(1 + change.work() / OPS_PER_CHANGE);

            let is_in_scope = self.permit.writes_for_others || Some(change.index) <= last_own;
            self.handle_change(change, is_in_scope)?;
            self.cursor.next += 1;
        }
        self.close(self.cursor.written > written_before)?;

        if self.cursor.next < changes.len() {
            sometimes!("replay paused");
            return Some(ReplayProgress::Paused);
        }
        if let Some(delete) = self.cursor.delete {
            self.finish_delete(&changes[delete])?;
        }
        Some(ReplayProgress::Done(std::mem::take(&mut self.cursor.outcome)))
    }

    fn handle_change(&mut self, change: &LateChange, is_in_scope: bool) -> Option<()> {
        let present = &*self.destination.document()?.built.state();
        let counterparts = Counterparts::new(self.old, present, &mut self.cursor.traces);
        match fate::decide(change, &counterparts, self.permit, is_in_scope) {
            Fate::Merged => {}
            Fate::Replayed { may_be_listed } => {
                sometimes!("late change found replayed");
                self.cursor.traces.follow_links(change, present);
                Counterparts::new(self.old, present, &mut self.cursor.traces).adopt_duplicates_of(change);
                if may_be_listed {
                    self.cursor.outcome.listed.extend(fields::differing(self.old, change, present));
                }
                if change.progress_in(present).increments < change.seq() && self.is_own(change) {
                    self.defer(change);
                }
            }
            Fate::Void if is_in_scope => {
                if change.is_retried_in(present) {
                    self.cursor.traces.mark_retried(change);
                }
                self.defer(change);
            }
            Fate::Void => {}
            Fate::Awaited => self.await_author(change, fields::written_by(self.old, change)),
            Fate::Unmergeable => self.list(change, Outcome::whole().listed),
            Fate::Deletes => {
                self.cursor.delete = Some(change.index);
                self.list(change, BTreeSet::new());
            }
            Fate::Due => self.replay(change)?,
        }
        Some(())
    }

    fn replay(&mut self, change: &LateChange) -> Option<()> {
        let renews = self.old.has_lasted(change);
        let by = ReplayWrite { wall: change.wall, editor: change.editor.as_ref(), renews, ..ReplayWrite::default() };

        // Clients have read the document by the rules of release 0.1.0. An ordinary edit preserves that value.
        if self.destination.document()?.legacy_value.is_some() {
            self.write(ReplayWrite { record: Some(&ReplayRecord::default()), ..by });
        }

        // A creation records the deleted lives before it at once. If another server replays one of them concurrently, a
        // correction can then tell that it has ended. An actor with an awaited change may have written into another
        // life.
        let mut record = self.replay_record_of(change);
        if change.created.is_some() {
            let ReplayCursor { skipped, unrecorded, outcome, .. } = &*self.cursor;
            let is_ended = |actor: &ActorBytes| *actor != change.name().0 && !outcome.awaited.contains_key(actor);
            let without_replay = skipped.changes.iter().chain(&unrecorded.changes).copied();
            record.add_progress(without_replay.filter(|(actor, _)| is_ended(actor)));
        }

        let present = &*self.destination.document()?.built.state();
        let counterparts = Counterparts::new(self.old, present, &mut self.cursor.traces);
        let mut translation = Translation::new(change, counterparts, self.permit, &self.cursor.retried_puts);
        if !change.removed_elements(self.old.tree()).is_empty() {
            translation.remove_duplicates(self.duplicates.get_or_insert_with(|| KnownDuplicates::from_state(present)));
        }
        let (mut drafted, as_rivals) = translation.run();
        naming::name_original(&mut drafted, change, record);
        planted!(self.permit.faults, ReplayUnkeyed, drafted.forget_receipt());
        planted!(self.permit.faults, ReplayUnrecorded, drafted.forget_replay_record());

        if !self.write(ReplayWrite { plan: Some(&Plan::from_draft(drafted)), ..by }) {
            // Its replay record or its rivals have made the change too large.
            self.list(change, fields::written_by(self.old, change));
            return Some(());
        }
        sometimes!("late change replayed");
        sometimes!("replayed for another author", !self.is_own(change));

        let present = &*self.destination.document()?.built.state();
        let as_rivals = as_rivals.into_iter().map(|value| self.old.tree().id(value));
        self.cursor.traces.mark_replayed(change, present, as_rivals.collect());
        self.cursor.outcome.has_written = true;
        self.latest = self.latest.max(change.wall);
        planted!(self.permit.faults, ReplayUnrecorded, return Some(()));
        self.cursor.last_replayed = Some(change.index);
        Some(())
    }

    /// Ends the slice with a change that alters no value, if one of three things needs it:
    ///
    /// - Some late changes have got no replay, and causal tokens wait until they are recorded.
    /// - Plain Automerge, and so release 0.1.0, would read another value.
    /// - The replays have the times of their originals, and have moved `modified` back.
    fn close(&mut self, has_written: bool) -> Option<()> {
        planted!(self.permit.faults, ReplayUnrecorded, return Some(()));
        let is_needed = !self.cursor.unrecorded.changes.is_empty() || self.destination.modified() < self.latest;
        let document = self.destination.document()?;
        if !document.built.state().exists() || !(is_needed || has_written) {
            return Some(());
        }

        let record = std::mem::take(&mut self.cursor.unrecorded);
        self.cursor.skipped.add_progress(record.changes.iter().copied());
        let editor = self.old.changes()[..self.cursor.next].iter().rev().find_map(LateChange::user);
        let by = ReplayWrite { wall: self.latest, editor, ..ReplayWrite::default() };
        if document.legacy_value.is_some() {
            self.write(ReplayWrite { record: Some(&record), ..by });
            return Some(());
        }

        let update = Drafted::plain_update(document.built.state(), record.clone());
        if (update.is_empty() && !is_needed) || self.write(ReplayWrite { plan: Some(&Plan::from_draft(update)), ..by })
        {
            self.present()?.forget_drift();
        } else {
            // The update is too large. An ordinary edit leaves it to a later change.
            self.write(ReplayWrite { record: Some(&record), ..by });
        }
        Some(())
    }

    /// Deletes the document if the late delete has seen all its changes. Otherwise a concurrent edit wins, as in any
    /// merge. No new change can make reads say `revived`, so the delete is listed instead.
    fn finish_delete(&mut self, delete: &LateChange) -> Option<()> {
        let present = &*self.destination.document()?.built.state();
        if !present.exists() {
            return Some(());
        }

        let has_seen_all = !self.old.state().exists() && self.old.lacked_changes(present) == self.cursor.written;
        let may_delete = self.is_own(delete) || self.permit.writes_for_others;
        let by = ReplayWrite { wall: delete.wall, editor: delete.user(), ..ReplayWrite::default() };
        if has_seen_all && may_delete && self.destination.write(&Edit::Delete, by) {
            self.cursor.outcome.has_written = true;
        } else if self.is_own(delete) {
            sometimes!("late delete lost");
            self.cursor.outcome.listed.insert(WHOLE.to_owned());
        } else {
            self.await_author(delete, Outcome::whole().listed);
        }
        Some(())
    }

    fn await_author(&mut self, change: &LateChange, fields: BTreeSet<String>) {
        self.cursor.traces.mark_retried(change);
        self.cursor.outcome.awaited.insert(change.actor(), change.seq());
        self.cursor.outcome.awaited_fields.extend(fields);
    }

    /// Leaves a change to an operator. Its idempotency key is not recorded, so a retry carries the request out.
    fn list(&mut self, change: &LateChange, fields: BTreeSet<String>) {
        self.cursor.outcome.listed.extend(fields);

        // The mark makes another server with this change list it too, although later replays record higher sequence
        // numbers.
        let progress = if self.is_own(change) { self.replay_record_of(change).changes } else { Vec::new() };
        let mark = (change.actor(), Replayed { conflicts: change.seq(), ..Replayed::default() });
        if self.is_own(change) || self.permit.writes_for_others {
            self.cursor.unrecorded.add_progress(progress.into_iter().chain([mark]));
        }
    }

    /// Records a change that needs no replay at the end of the slice.
    fn defer(&mut self, change: &LateChange) {
        let ReplayRecord { changes, keys } = self.replay_record_of(change);
        let unrecorded = &mut self.cursor.unrecorded;
        unrecorded.add_progress(changes);
        if unrecorded.keys.len() < IDEMPOTENCY_KEYS_KEPT {
            unrecorded.keys.extend(keys.into_iter().chain(change.client_key()));
        }
    }

    /// The replay record that names a change. If that is itself a replay, it names its originals too.
    fn replay_record_of(&self, change: &LateChange) -> ReplayRecord {
        let has_counted_all = self.is_own(change)
            || (self.permit.counts_for_others && !self.cursor.outcome.awaited.contains_key(&change.actor()));
        let increments = if has_counted_all { change.seq() } else { 0 };

        let mut record = change.record.clone();
        record.add_progress([(change.actor(), Replayed { fields: change.seq(), increments, conflicts: 0 })]);
        record
    }

    fn write(&mut self, by: ReplayWrite<'_>) -> bool {
        let is_written = self.destination.write(&Edit::empty(), by);
        self.cursor.written += u64::from(is_written);
        is_written
    }

    fn is_own(&self, change: &LateChange) -> bool {
        self.permit.own.contains(&change.actor())
    }

    fn present(&mut self) -> Option<&mut DocumentState> {
        Some(self.destination.document()?.built.state())
    }
}

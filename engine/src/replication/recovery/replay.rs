//! Replays *late* changes. A change is late if it builds on history that the cluster has trimmed or purged.
//!
//! Such a change cannot be merged, so its server writes the same edit again as a new change:
//!
//! 1. When the server drops the late changes, it stores what they did as [`runs`] of an
//!    [unplaced edit](super::unplaced).
//! 2. Requests for the document [wait](super::holds) until the replay is done, so no later write comes before it.
//! 3. After a full sync, the server [plans](plan) each run against the present document, and writes what is certain.
//!    The rest stays listed, with the [`losers`] of conflicts between late changes.
//!
//! The new change records which late changes it replays, and that record survives trimming. A disk that is restored
//! again therefore adds nothing, and a causal token that names a late change stops waiting. If nothing else is written,
//! an empty change carries the record.
//!
//! A server replays only its own increments, in [`slices`], so each counts once. If it has late changes of its own, it
//! also replays the edits of other late servers that are their [`foundations`].

mod additions;
mod difference;
mod foundations;
mod losers;
mod plan;
mod runs;
mod slices;

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use self::additions::Additions;
pub(crate) use self::losers::{rank_as_shown, show_losers};
use self::plan::{Permit, ReplayPlan};
pub(super) use self::plan::{WHOLE, may_hide_edits};
use self::runs::LateIncrement;
pub(crate) use self::runs::{Details, EditRun, LateChanges};
pub(super) use self::slices::Pause;
use self::slices::SLICE_INCREMENTS;
use crate::documents::lineage::{ActorBytes, ReplayRecord, Replayed};
use crate::documents::{Edit, Editor, IdempotencyKey, Lineage, Ttl};
use crate::faults::{Faults, planted};
use crate::replication::open::edit::Attribution;
use crate::replication::open::renewal::Renewal;

pub(super) const KEEP: Renewal = Renewal::Requested(Ttl::Keep, None);

/// The document into which a replay writes. The replica provides it, because an edit involves all its parts.
pub(crate) trait ReplayDestination {
    /// The value, unless the document is absent or deleted, and its lineage. `None` if the content is unusable.
    fn read(&mut self) -> Option<(Option<Value>, Lineage)>;

    /// Returns false if the edit is refused. An edit whose key the document remembers counts as written.
    fn write(&mut self, edit: &Edit, by: Attribution<'_>) -> bool;
}

/// The replay of one unplaced edit.
#[derive(Debug)]
pub(crate) struct Replay<'a> {
    pub(super) runs: &'a [EditRun],
    pub(super) pause: Option<&'a Pause>,
    /// Without it, the replay only compares.
    pub(super) may_write: bool,
    /// Lets the first run create a document that does not exist.
    pub(super) may_create: bool,
    /// What the late edits did to the deadline.
    pub(super) renewal: Renewal,
    pub(super) faults: Faults,
}

/// How far one [`Replay::run`] has come.
#[derive(Debug)]
pub(crate) enum ReplayProgress {
    Paused(Pause),
    Done(Outcome),
}

/// What a replay has done. Fields are JSON pointers; the empty pointer names the whole document.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(super) has_written: bool,
    pub(super) conflicts: BTreeSet<String>,
    /// Fields whose edits another server has yet to replay.
    pub(super) awaited: BTreeSet<String>,
}

impl Outcome {
    pub(super) fn whole_conflict() -> Self {
        Self { conflicts: BTreeSet::from([WHOLE.to_owned()]), ..Self::default() }
    }

    pub(super) fn is_whole_conflict(&self) -> bool {
        self.conflicts.contains(WHOLE)
    }
}

impl Replay<'_> {
    pub(crate) fn run(&self, target: &mut impl ReplayDestination) -> ReplayProgress {
        let Self { runs, pause, may_write, mut may_create, .. } = *self;
        let (first, mut outcome) = pause.map(|pause| (pause.run, pause.outcome.clone())).unwrap_or_default();
        let mut room = self.faults.slice_increments().unwrap_or(SLICE_INCREMENTS);
        for (index, (run, is_needed)) in runs.iter().zip(foundations::needed(runs)).enumerate().skip(first) {
            let permit = Permit { may_write: may_write && is_needed, may_create, may_set: true, room: room.max(1) };
            let has_conflicts = !outcome.conflicts.is_empty();
            let plan = match pause.filter(|_| index == first) {
                Some(pause) => self.resume_run(target, run, pause, permit),
                // If the fields do not fit into a change or into the document, they are listed one by one.
                None => [permit, Permit { may_set: false, ..permit }]
                    .into_iter()
                    .find_map(|permit| self.replay_run(target, run, permit, has_conflicts)),
            };
            let Some(mut plan) = plan else {
                outcome.conflicts.insert(WHOLE.to_owned());
                break;
            };
            if !is_needed {
                plan.awaited.extend(plan.conflicts.extract_if(.., |field| field != WHOLE));
            }
            for field in &plan.settled {
                outcome.conflicts.remove(field);
                outcome.awaited.remove(field);
            }
            outcome.conflicts.extend(plan.conflicts.clone());
            outcome.awaited.extend(plan.awaited.clone());
            if outcome.is_whole_conflict() {
                break;
            }
            outcome.has_written |= plan.writes();
            if let Some(next) = plan.slice.next {
                let Some((_, written)) = target.read() else { return ReplayProgress::Done(Outcome::whole_conflict()) };
                return ReplayProgress::Paused(Pause::after(index, plan, next, &written, outcome));
            }
            may_create = plan.edits.last() == Some(&Edit::Delete) || may_create && !plan.writes();
            room = room.saturating_sub(plan.slice.increments.len());
        }
        planted!(self.faults, ReplayUnrecorded, return ReplayProgress::Done(outcome));
        if may_write {
            self.record_rest(target, !outcome.conflicts.is_empty());
        }
        ReplayProgress::Done(outcome)
    }

    /// Records this server's late changes that needed no edit, or were only listed.
    fn record_rest(&self, target: &mut impl ReplayDestination, has_conflicts: bool) {
        let Some((Some(_), lineage)) = target.read() else { return };
        let (mut record, mut latest) = (ReplayRecord::default(), None);
        for run in self.runs.iter().filter(|run| run.is_own) {
            let is_missing = |(actor, done): &(ActorBytes, Replayed)| {
                lineage.replayed.get(actor).is_none_or(|replayed| replayed.increments < done.increments)
            };
            let missing: Vec<_> = run.progress(has_conflicts).filter(is_missing).collect();
            if !missing.is_empty() {
                record.changes.extend(missing);
                // A retry may still carry out a request that is only listed.
                record.keys.extend(run.joint_keys().filter(|_| !has_conflicts));
                latest = Some(run);
            }
        }
        let Some(EditRun { wall, editor, .. }) = latest else { return };
        let editor = editor.as_deref().and_then(Editor::new).filter(|editor| !editor.is_expiry());
        let by = Attribution {
            wall: *wall,
            editor: editor.as_ref(),
            key: None,
            replays: Some(&record),
            renewal: KEEP,
            plan: None,
        };
        target.write(&Edit::MergePatch(Map::new().into()), by);
    }

    /// `None` if an edit is refused. Planning again is safe, because each increment has an idempotency key.
    fn replay_run(
        &self,
        target: &mut impl ReplayDestination,
        run: &EditRun,
        permit: Permit,
        has_conflicts: bool,
    ) -> Option<ReplayPlan> {
        let (present, lineage) = target.read()?;
        let plan = ReplayPlan::new(run, present, &lineage, permit);
        let has_conflicts = has_conflicts || !plan.conflicts.is_empty();
        self.write_plan(target, run, &plan, has_conflicts).then_some(plan)
    }

    /// `None` if the document has ended during the pause, or an edit is refused.
    fn resume_run(
        &self,
        target: &mut impl ReplayDestination,
        run: &EditRun,
        pause: &Pause,
        permit: Permit,
    ) -> Option<ReplayPlan> {
        let (_, lineage) = target.read().filter(|(present, lineage)| present.is_some() && run.has_edited(lineage))?;
        let plan = permit.may_write.then(|| pause.resume(run, &lineage, permit.room))?;
        let has_conflicts = !pause.outcome.conflicts.is_empty() || !plan.conflicts.is_empty();
        self.write_plan(target, run, &plan, has_conflicts).then_some(plan)
    }

    /// Returns false if an edit is refused.
    fn write_plan(
        &self,
        target: &mut impl ReplayDestination,
        run: &EditRun,
        plan: &ReplayPlan,
        has_conflicts: bool,
    ) -> bool {
        let editor = run.editor.as_deref().and_then(Editor::new);
        let renewal = if run.details.has_expired { KEEP } else { self.renewal };
        let by = Attribution { wall: run.wall, editor: editor.as_ref(), key: None, replays: None, renewal, plan: None };
        if !plan.writes() && plan.may_renew {
            // This makes a change only if it postpones the deadline.
            return target.write(&Edit::MergePatch(Map::new().into()), by);
        }
        let record = run.record(plan, has_conflicts);
        // The keys go with the elements that their requests have inserted, so that a concurrent retry is noticed.
        let keys = matches!(plan.edits.first(), Some(Edit::Put(_))).then(|| run.record_of_keys(plan));
        let keys = keys.filter(|keys| !keys.keys.is_empty());
        let edits = plan.edits.iter().map(|edit| match edit {
            // Two copies of one disk may replay at the same time.
            Edit::Increment { pointer, .. } => (Cow::Borrowed(edit), Some(run.key(pointer))),
            Edit::Put(_) | Edit::MergePatch(_) | Edit::JsonPatch(_) | Edit::Delete => (Cow::Borrowed(edit), None),
        });
        let keyed =
            plan.slice.increments.iter().cloned().map(|LateIncrement { request: (key, edit), pointer, by, .. }| {
                (Cow::Owned(Edit::Increment { pointer, by }), Some(IdempotencyKey::recorded(key, edit)))
            });
        let edits: Vec<(Cow<'_, Edit>, _)> = edits.chain(keyed).collect();
        // A delete has no room for the record.
        let last = edits.iter().rposition(|(edit, _)| **edit != Edit::Delete);
        edits.iter().enumerate().all(|(index, (edit, once))| {
            let keys = keys.as_ref().filter(|_| index == 0);
            let (once, replays) = (*once, if Some(index) == last { Some(&record) } else { keys });
            planted!(self.faults, ReplayUnrecorded, let once = None);
            planted!(self.faults, ReplayUnrecorded, let replays = None);
            target.write(edit, Attribution { key: once, replays, ..by })
        })
    }
}

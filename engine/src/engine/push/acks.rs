//! Delays the answer to an edit until as many peers hold it as the client has asked for.
//!
//! Edits that were pushed together form a [`Group`]. Their push consists of frames, each with a number, `seq`. An edit
//! leaves its group with an answer once enough peers count, or when it times out. The group ends with its last edit.
//!
//! A peer counts once it has acknowledged every frame of a push on the session that carried it. Other acknowledgements
//! may refer to a previous run. A peer also counts if it reports an equal root on a peer session, which helps after a
//! lost session, and for edits that changed nothing.
//!
//! A waiting edit can turn out to be late, which limits both rules:
//!
//! - An equal root proves only that the peer holds what this node holds now, and this node has taken the late edit out
//!   of its log. So roots do not count while the document's replay is pending.
//! - If late edits of the document are listed as unplaced, no peer counts for the edits that are waiting then. A peer
//!   that has acknowledged such an edit may drop it.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{EditId, Edited};
use crate::documents::{DocumentId, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{NodeId, SessionId};
use crate::replication::DurableEdit;
use crate::sometimes;
use crate::time::Instant;

/// Edits that were pushed together.
#[derive(Debug)]
struct Group {
    scope: Scope,
    frames: BTreeMap<u64, Sessions>,
    /// Acknowledged frames per peer.
    held: BTreeMap<NodeId, BTreeSet<u64>>,
    waiting: Vec<PendingEdit>,
}

#[derive(Debug)]
struct PendingEdit {
    id: EditId,
    document: DocumentId,
    edited: Edited,
    /// The number of peers that must hold the edit.
    needed: usize,
    deadline: Instant,
    /// The peers that have reported an equal root while this node held the edit or its replay.
    equal: BTreeSet<NodeId>,
    /// Edits of the document were listed as unplaced, so no peer is known to hold this one.
    may_be_unplaced: bool,
}

/// The sessions that carried a frame.
type Sessions = BTreeSet<SessionId>;

#[derive(Debug)]
pub(super) struct PendingAcks {
    /// Maps each frame to its group.
    frames: BTreeMap<u64, u64>,
    /// A group has the number of its first frame.
    groups: BTreeMap<u64, Group>,
    /// The deadlines of the waiting edits, each with its group.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The number of waiting edits in all groups.
    count: usize,
    faults: Faults,
}

impl PendingAcks {
    pub(super) fn new(faults: Faults) -> Self {
        Self { frames: BTreeMap::new(), groups: BTreeMap::new(), deadlines: BTreeSet::new(), count: 0, faults }
    }

    /// Starts a group for `edits`, which were pushed in `frames`.
    pub(super) fn add(
        &mut self,
        scope: &Scope,
        frames: BTreeMap<u64, Sessions>,
        edits: Vec<DurableEdit>,
        now: Instant,
    ) {
        let Some((&group, _)) = frames.first_key_value() else { return };
        self.frames.extend(frames.keys().map(|seq| (*seq, group)));
        assert!(!edits.is_empty(), "only the answer to its last edit removes a group");
        self.count += edits.len();

        let waiting: Vec<PendingEdit> = edits.into_iter().map(|edit| PendingEdit::new(edit, now)).collect();
        self.deadlines.extend(waiting.iter().map(|edit| (edit.deadline, group)));
        let replaced =
            self.groups.insert(group, Group { scope: scope.clone(), frames, held: BTreeMap::new(), waiting });
        assert!(replaced.is_none(), "the number of a frame never repeats");
    }

    /// Counts `holders` as having acknowledged `seq`, which must be the only frame of its group.
    pub(super) fn add_holders(&mut self, seq: u64, holders: Vec<NodeId>) {
        if let Some(group) = self.frames.get(&seq).and_then(|group_id| self.groups.get_mut(group_id)) {
            group.held.extend(holders.into_iter().map(|peer| (peer, BTreeSet::from([seq]))));
        }
    }

    /// Records that another session carried the frame.
    pub(super) fn sent(&mut self, seq: u64, session: SessionId) {
        let group = self.frames.get(&seq).and_then(|group_id| self.groups.get_mut(group_id));
        if let Some(sent) = group.and_then(|group| group.frames.get_mut(&seq)) {
            sent.insert(session);
        }
    }

    /// Handles an acknowledgement and returns the completed edits.
    pub(super) fn handle_ack(&mut self, seq: u64, session: SessionId, peer: NodeId) -> Vec<(EditId, Edited)> {
        let Some(&group_id) = self.frames.get(&seq) else { return Vec::new() };
        let Some(group) = self.groups.get_mut(&group_id) else { return Vec::new() };
        if !group.frames.get(&seq).is_some_and(|sent| sent.contains(&session)) {
            return Vec::new();
        }
        group.held.entry(peer).or_default().insert(seq);
        self.complete_acknowledged(group_id)
    }

    /// Handles an equal root and returns the completed edits.
    pub(super) fn handle_equal_root(
        &mut self,
        scope: &Scope,
        peer: NodeId,
        awaiting_replay: &BTreeSet<&DocumentId>,
    ) -> Vec<(EditId, Edited)> {
        let mut advanced = Vec::new();
        for (group_id, group) in &mut self.groups {
            if group.scope == *scope && group.count_equal_root(peer, awaiting_replay) {
                advanced.push(*group_id);
            }
        }
        sometimes!("held by who is in step", !advanced.is_empty());

        let mut answers = Vec::new();
        for group_id in advanced {
            answers.extend(self.complete_acknowledged(group_id));
        }
        answers
    }

    /// Call when edits of the document were listed as unplaced. No peer then counts for its waiting edits.
    pub(super) fn handle_unplaced(&mut self, document: &DocumentId) {
        for edit in self.groups.values_mut().flat_map(|group| &mut group.waiting) {
            edit.may_be_unplaced |= edit.document == *document;
        }
    }

    /// Completes the edits of a group that enough peers hold.
    fn complete_acknowledged(&mut self, group_id: u64) -> Vec<(EditId, Edited)> {
        let Some(group) = self.groups.get_mut(&group_id) else { return Vec::new() };
        let acknowledged = group.acknowledged();
        let wrongly_counted = 0;
        planted!(self.faults, CountsItself, let wrongly_counted = 1);
        let held_by = |edit: &PendingEdit| edit.held_by(&acknowledged) + wrongly_counted;

        let (replicated, waiting): (Vec<PendingEdit>, Vec<PendingEdit>) =
            group.waiting.drain(..).partition(|edit| edit.needed <= held_by(edit));
        sometimes!("wait met", !replicated.is_empty());
        sometimes!("wait met for some", !replicated.is_empty() && !waiting.is_empty());
        group.waiting = waiting;
        self.answer(group_id, replicated, held_by)
    }

    /// Answers the edits that have timed out. Each answer says how many peers hold the edit so far.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<(EditId, Edited)> {
        let mut answers = Vec::new();
        while let Some((deadline, group_id)) = self.deadlines.first().copied()
            && deadline <= now
        {
            self.deadlines.pop_first();
            let Some(group) = self.groups.get_mut(&group_id) else { continue };
            let acknowledged = group.acknowledged();

            let (timed_out, waiting): (Vec<PendingEdit>, Vec<PendingEdit>) =
                group.waiting.drain(..).partition(|edit| edit.deadline <= now);
            sometimes!("wait timed out", !timed_out.is_empty());
            group.waiting = waiting;
            answers.extend(self.answer(group_id, timed_out, |edit| edit.held_by(&acknowledged)));
        }
        answers
    }

    /// Builds the answers to edits that were taken out of a group, and removes the group once it is empty.
    fn answer(
        &mut self,
        group_id: u64,
        edits: Vec<PendingEdit>,
        count_holders: impl Fn(&PendingEdit) -> usize,
    ) -> Vec<(EditId, Edited)> {
        self.count -= edits.len();
        for edit in &edits {
            self.deadlines.remove(&(edit.deadline, group_id));
        }

        let Some(group) = self.groups.get(&group_id) else { return Vec::new() };
        if group.waiting.is_empty() {
            for frame in group.frames.keys() {
                self.frames.remove(frame);
            }
            self.groups.remove(&group_id);
            assert!(self.groups.is_empty() == (self.count == 0), "each group has a waiting edit");
            assert!(self.groups.is_empty() == self.frames.is_empty(), "frames leave with their group");
        } else {
            let remaining = group.waiting.as_slice();
            planted!(self.faults, SharedDeadlineLost, let remaining = &[]);
            // A remaining edit may share a deadline that was just removed.
            self.deadlines.extend(remaining.iter().map(|edit| (edit.deadline, group_id)));
        }

        let answer = |edit: PendingEdit| {
            let held_by = count_holders(&edit);
            (edit.id, Edited { held_by, replicated: held_by >= edit.needed, ..edit.edited })
        };
        edits.into_iter().map(answer).collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }
}

impl Group {
    /// Counts `peer` for each edit that its equal root covers. Returns whether an edit has gained a holder.
    fn count_equal_root(&mut self, peer: NodeId, awaiting_replay: &BTreeSet<&DocumentId>) -> bool {
        if self.acknowledged().contains(&peer) {
            return false;
        }

        let mut has_gained = false;
        for edit in &mut self.waiting {
            if !awaiting_replay.contains(&edit.document) {
                has_gained |= edit.equal.insert(peer);
            }
        }
        has_gained
    }

    /// The peers that have acknowledged every frame.
    fn acknowledged(&self) -> BTreeSet<NodeId> {
        self.held.iter().filter(|(_, frames)| frames.len() >= self.frames.len()).map(|(peer, _)| *peer).collect()
    }
}

impl PendingEdit {
    fn new(edit: DurableEdit, now: Instant) -> Self {
        Self {
            id: edit.id,
            document: edit.document,
            edited: edit.edited,
            needed: edit.replicas,
            deadline: now + edit.timeout,
            equal: BTreeSet::new(),
            may_be_unplaced: false,
        }
    }

    /// Counts the peers that have acknowledged the edit or reported an equal root.
    fn held_by(&self, acknowledged: &BTreeSet<NodeId>) -> usize {
        if self.may_be_unplaced {
            return 0;
        }
        acknowledged.len() + self.equal.difference(acknowledged).count()
    }
}

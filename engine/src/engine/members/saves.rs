//! Writes the member table to storage, a little while after it has changed.

use crate::config::{MEMBERS_SAVE, MEMBERS_SAVED_AT_ONCE};
use crate::documents::Document;
use crate::faults::{Faults, planted};
use crate::membership::Membership;
use crate::replication::{NodeRecord, Replica};
use crate::time::{Instant, take_due};

#[derive(Debug, Default)]
pub(in crate::engine) struct MemberSaves {
    due_at: Option<Instant>,
    /// Whether the next save must write the node record too.
    includes_node_record: bool,
}

impl MemberSaves {
    /// Plans a save if the table has changed. The table is written whole, so a larger one is saved less often.
    pub(in crate::engine) fn schedule(&mut self, membership: &mut Membership, faults: Faults, now: Instant) {
        planted!(faults, MembersUnsaved, return);
        if self.due_at.is_none() && membership.take_dirty() {
            let intervals = u32::try_from(membership.known() / MEMBERS_SAVED_AT_ONCE).unwrap_or(u32::MAX);
            self.due_at = Some(now + MEMBERS_SAVE * intervals.max(1));
        }
    }

    /// Makes a planned save due at once.
    pub(in crate::engine) const fn hasten(&mut self, now: Instant) {
        if self.due_at.is_some() {
            self.due_at = Some(now);
        }
    }

    /// The disk has refused a batch, which may have contained the table.
    pub(in crate::engine) fn handle_refused_batch(&mut self, now: Instant) {
        self.due_at.get_or_insert(now + MEMBERS_SAVE);
    }

    /// The disk has refused the node record, so the next save retries it.
    pub(in crate::engine) const fn handle_refused_node_record(&mut self) {
        self.includes_node_record = true;
    }

    /// The node record and the member table are whole in memory, so writing them again restores a damaged row.
    pub(in crate::engine) const fn handle_damage(&mut self, now: Instant) {
        self.includes_node_record = true;
        self.due_at = Some(now);
    }

    pub(in crate::engine) const fn poll_timeout(&self) -> Option<Instant> {
        self.due_at
    }

    pub(in crate::engine) fn handle_timeout(
        &mut self,
        replica: &mut Replica<impl Document>,
        membership: &Membership,
        node_record: &NodeRecord,
        now: Instant,
    ) {
        if !take_due(&mut self.due_at, now) {
            return;
        }

        if std::mem::take(&mut self.includes_node_record) {
            replica.save_node(node_record);
        }
        replica.save_members(&membership.persistent(), membership.departures());
    }

    /// Saves an unsaved table at once, because the node leaves.
    pub(in crate::engine) fn flush(&mut self, replica: &mut Replica<impl Document>, membership: &mut Membership) {
        if self.due_at.take().is_some() || membership.take_dirty() {
            replica.save_members(&membership.persistent(), membership.departures());
        }
    }
}

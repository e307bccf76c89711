//! What a driver can ask about the members of the cluster, and how it removes one.
//!
//! [`crate::membership`] detects failures and keeps the member table. These modules add to it:
//!
//! | Module | Job |
//! |---|---|
//! | [`saves`] | writes the member table to storage |
//! | [`absences`] | retires the members that have been down for a set time |
//! | [`eviction`] | blocks a node that still has the cluster key |

pub(super) mod absences;
pub(super) mod eviction;
pub(super) mod saves;

use std::sync::Arc;

use super::Engine;
use super::context::context;
use crate::documents::Document;
use crate::identity::NodeId;
use crate::membership::{Departures, ForceLeaveError, Member, Record, Status};
use crate::time::{Instant, Wall};

impl<D: Document> Engine<D> {
    /// This node's own entry in the member table.
    #[must_use]
    pub fn me(&self) -> &Member {
        self.membership.me()
    }

    /// All members in the local view, including this node.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.membership.members()
    }

    /// The local view of a member. `None` if the node is not in the member table.
    #[must_use]
    pub fn member(&self, node: &NodeId) -> Option<Member> {
        self.membership.member(node)
    }

    /// A cheaper subset of [`Engine::member`].
    #[must_use]
    pub fn record_and_status(&self, node: &NodeId) -> Option<(&Record, Status)> {
        self.membership.record_and_status(node)
    }

    /// Departed members and their addresses.
    #[must_use]
    pub fn departures(&self) -> &Departures {
        self.membership.departures()
    }

    /// Adds departures that a driver has stored by itself. Call it once, first.
    ///
    /// A new driver does not need this: the engine stores its departures with the member table, and restores them.
    pub fn recall_departures(&mut self, known: Departures) {
        self.membership.recall_departures(known);
    }

    /// A hash of the member table. It is equal on nodes with the same view, ignoring suspicion.
    #[must_use]
    pub fn view_hash(&self) -> u64 {
        self.membership.view_hash()
    }

    /// The node that has accused this member of having failed, and whether its connection to the member was refused.
    #[must_use]
    pub fn accusation(&self, node: &NodeId) -> (Option<NodeId>, bool) {
        self.membership.accusation(node)
    }

    /// Whether the cluster has no other member. A member that is expected to return counts.
    #[must_use]
    pub fn is_last_member(&self) -> bool {
        self.expected_peers() == 0
    }

    /// Reports the wall clock, which serves to display clock skew and to [expire](Engine::expire_documents) documents
    /// after downtime. Call it periodically and after a jump.
    #[inline(never)]
    pub fn set_wall(&mut self, wall: Wall, now: Instant) {
        self.membership.set_wall(wall, now);
    }

    /// For simulators: adds live members without the join protocol.
    #[doc(hidden)]
    #[inline(never)]
    pub fn introduce(&mut self, records: &[Arc<Record>], now: Instant) {
        self.membership.introduce(records, now);
        self.settle(now);
    }

    /// Removes a member from the cluster and the expected members.
    ///
    /// # Errors
    /// If it is unknown, is this node, or is alive and `force` is false.
    #[inline(never)]
    pub fn force_leave(&mut self, who: &NodeId, force: bool, now: Instant) -> Result<(), ForceLeaveError> {
        let result = match self.membership.force_leave(who, force, now) {
            Err(ForceLeaveError::Unknown) => self.membership.retire_unlisted(who, now),
            result => result,
        };
        self.settle(now);

        // Store the removal at once, so that a restart does not bring the member back.
        if result.is_ok() {
            self.member_saves.hasten(now);
        }
        result
    }

    pub(super) fn retire_absent_members(&mut self, is_joining: bool, now: Instant) {
        if self.lifecycle.has_left() {
            return;
        }
        let Some(absences) = &mut self.absences else { return };

        let overdue = absences.handle_timeout(&context!(self), is_joining, now);
        for node in overdue {
            if !self.may_lack_last_writes(&node, now) && self.zone_at_stake(&node).is_none() {
                // It fails only for a member that is no longer down.
                let _ = self.force_leave(&node, false, now);
            }
        }
    }

    pub(super) fn expected_peers(&self) -> usize {
        self.membership.members().filter(|member| member.is_expected()).count().saturating_sub(1)
    }
}

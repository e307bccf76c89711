//! This node's own entry in the cluster: its record, its status, and the limits on raising its incarnation.
//!
//! The incarnation counts the node's starts and refutations. The node outbids what others say about it by publishing a
//! higher one. Another run that keeps outbidding this one is a duplicate process.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use super::table::state_hash;
use super::{Member, Record, STARTS_MAX, STARTS_SKIPPED_MAX, Status};
use crate::identity::{Boot, Incarnation};
use crate::time::Instant;

const DUPLICATE_BOOTS_MAX: usize = 64;

/// Reads as a [`Member`]. Only its methods change it, so its hash is always current.
#[derive(Clone, Debug)]
pub(super) struct Me {
    member: Member,
    /// What this node adds to the hash of the member table.
    hash: u64,
    /// The highest start count that peers can force during this run.
    starts_max: u32,
    /// Other runs with this node's id, and how often each has outbid this one again.
    duplicate_boots: BTreeMap<Boot, u8>,
}

impl Me {
    pub(super) fn new(record: Arc<Record>, now: Instant) -> Self {
        Self {
            hash: state_hash(&record, Status::Alive, true),
            starts_max: record.incarnation.starts.saturating_add(STARTS_SKIPPED_MAX).min(STARTS_MAX),
            member: Member {
                record,
                status: Status::Alive,
                since: now,
                last_seen: Some(now),
                rtt: None,
                clock: None,
                datagrams: false,
                durable: true,
            },
            duplicate_boots: BTreeMap::new(),
        }
    }

    pub(super) const fn member(&self) -> &Member {
        &self.member
    }

    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }

    pub(super) fn leave(&mut self, retire: bool, now: Instant) {
        self.member.status = Status::Left;
        self.member.durable = !retire;
        self.member.since = now;
        self.update_hash();
    }

    /// Replaces the record with one of a higher incarnation.
    pub(super) fn raise(&mut self, record: Arc<Record>) {
        assert!(record.incarnation > self.record.incarnation, "an incarnation only rises");
        assert!(record.node == self.record.node && record.boot == self.record.boot, "a run keeps its identity");

        self.member.record = record;
        self.update_hash();
    }

    /// The incarnation that outbids `heard`. `None` if it would skip too many starts.
    pub(super) fn outbid(&self, heard: Incarnation) -> Option<Incarnation> {
        let next = match heard.refutations.checked_add(1) {
            Some(refutations) => Incarnation { refutations, ..heard },
            None => Incarnation { starts: heard.starts.checked_add(1)?, refutations: 0 },
        };
        (next.starts <= self.starts_max).then_some(next)
    }

    /// Records that another run has outbid this one. Returns how often it had done so before.
    pub(super) fn record_duplicate(&mut self, boot: Boot) -> u8 {
        let before = self.duplicate_boots.get(&boot).map_or(0, |count| count.saturating_add(1));
        if before > 0 || self.duplicate_boots.len() < DUPLICATE_BOOTS_MAX {
            self.duplicate_boots.insert(boot, before);
        }
        before
    }

    fn update_hash(&mut self) {
        self.hash = state_hash(&self.record, self.status, self.is_expected());
    }
}

impl Deref for Me {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}

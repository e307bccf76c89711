//! Remembers across restarts the members that are down, and whose last writes this node holds.
//!
//! The engine's modules `last_writes` and `rumours` decide which those are.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::documents::Scope;
use crate::identity::{Incarnation, NodeId};
use crate::membership::Record;
use crate::replication::store::Store;
use crate::replication::store::meta::{LAST_WRITES, meta_write};
use crate::replication::store::records::{Corrupt, decode};
use crate::storage::Table;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HeldLastWrites {
    /// For each scope, the members with the incarnation in which they went down.
    held: BTreeMap<Scope, BTreeMap<NodeId, Incarnation>>,
    rumours: BTreeMap<NodeId, Rumour>,
}

/// A member up to one of its incarnations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberRun {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
}

/// A member that peers expect, and of which this node has no record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rumour {
    pub(crate) told_by: BTreeSet<NodeId>,
    pub(crate) zone: ZoneHash,
    /// The latest that a peer has named.
    pub(crate) incarnation: Incarnation,
}

/// Stands for a zone's name in a report, which has room only for numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ZoneHash(pub(crate) u64);

impl From<&Record> for MemberRun {
    fn from(record: &Record) -> Self {
        Self { node: record.node, incarnation: record.incarnation }
    }
}

impl ZoneHash {
    pub(crate) fn new(zone: &str) -> Self {
        let hash = blake3::hash(zone.as_bytes());
        Self(u64::from_be_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default()))
    }

    pub(crate) fn is_zone_of(self, scope: &Scope) -> bool {
        matches!(scope, Scope::Zone(zone) if Self::new(zone) == self)
    }
}

impl HeldLastWrites {
    pub(super) fn from_row(value: &[u8]) -> Result<Self, Corrupt> {
        decode(Table::Meta, value)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.rumours.is_empty()
    }

    pub(crate) fn contains(&self, scope: &Scope, run: MemberRun) -> bool {
        let held = self.held.get(scope).and_then(|members| members.get(&run.node));
        held == Some(&run.incarnation)
    }

    pub(crate) fn insert(&mut self, store: &mut Store, scope: &Scope, run: MemberRun) {
        if !self.contains(scope, run) {
            self.held.entry(scope.clone()).or_default().insert(run.node, run.incarnation);
            self.save(store);
        }
    }

    pub(crate) fn remove(&mut self, store: &mut Store, is_removed: impl Fn(&NodeId) -> bool) {
        if !self.held.values().flat_map(BTreeMap::keys).any(&is_removed) {
            return;
        }

        for members in self.held.values_mut() {
            members.retain(|node, _| !is_removed(node));
        }
        self.held.retain(|_, members| !members.is_empty());
        self.save(store);
    }

    pub(crate) const fn rumours(&self) -> &BTreeMap<NodeId, Rumour> {
        &self.rumours
    }

    pub(crate) fn set_rumours(&mut self, store: &mut Store, rumours: BTreeMap<NodeId, Rumour>) {
        if self.rumours != rumours {
            self.rumours = rumours;
            self.save(store);
        }
    }

    pub(super) fn save(&self, store: &mut Store) {
        if !store.is_failed() {
            let row = if self.is_empty() { None } else { Some(self) };
            store.write(meta_write(LAST_WRITES, &[], row));
        }
    }
}

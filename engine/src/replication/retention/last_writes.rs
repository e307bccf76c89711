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

/// A member that peers expect, and of which this node has no record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rumour {
    pub(crate) told_by: BTreeSet<NodeId>,
    /// The scopes in which this node lacks the member's last writes.
    pub(crate) lacked: BTreeSet<Scope>,
}

impl HeldLastWrites {
    pub(super) fn from_row(value: &[u8]) -> Result<Self, Corrupt> {
        decode(Table::Meta, value)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.rumours.is_empty()
    }

    pub(crate) fn contains(&self, scope: &Scope, member: &Record) -> bool {
        self.held.get(scope).and_then(|members| members.get(&member.node)) == Some(&member.incarnation)
    }

    pub(crate) fn insert(&mut self, store: &mut Store, scope: &Scope, member: &Record) {
        self.held.entry(scope.clone()).or_default().insert(member.node, member.incarnation);
        self.save(store);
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

    /// Returns whether they differ from the earlier ones.
    pub(crate) fn set_rumours(&mut self, store: &mut Store, rumours: BTreeMap<NodeId, Rumour>) -> bool {
        if self.rumours == rumours {
            return false;
        }

        self.rumours = rumours;
        self.save(store);
        true
    }

    pub(super) fn save(&self, store: &mut Store) {
        if !store.is_failed() {
            let row = if self.is_empty() { None } else { Some(self) };
            store.write(meta_write(LAST_WRITES, &[], row));
        }
    }
}

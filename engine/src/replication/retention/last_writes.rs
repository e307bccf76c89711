//! Remembers across restarts the members that are down, and whose last writes this node holds.
//!
//! The engine's module `last_writes` decides which those are.

use std::collections::BTreeMap;

use crate::documents::Scope;
use crate::identity::{Incarnation, NodeId};
use crate::membership::Record;
use crate::replication::store::Store;
use crate::replication::store::meta::{LAST_WRITES, meta_write};
use crate::replication::store::records::{Corrupt, decode};
use crate::storage::Table;

/// For each scope, the members with the incarnation in which they went down.
#[derive(Debug, Default)]
pub(crate) struct HeldLastWrites(BTreeMap<Scope, BTreeMap<NodeId, Incarnation>>);

impl HeldLastWrites {
    pub(super) fn from_row(value: &[u8]) -> Result<Self, Corrupt> {
        decode(Table::Meta, value).map(Self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, scope: &Scope, member: &Record) -> bool {
        self.0.get(scope).and_then(|members| members.get(&member.node)) == Some(&member.incarnation)
    }

    pub(crate) fn insert(&mut self, store: &mut Store, scope: &Scope, member: &Record) {
        self.0.entry(scope.clone()).or_default().insert(member.node, member.incarnation);
        self.save(store);
    }

    pub(crate) fn remove(&mut self, store: &mut Store, is_removed: impl Fn(&NodeId) -> bool) {
        if !self.0.values().flat_map(BTreeMap::keys).any(&is_removed) {
            return;
        }

        for members in self.0.values_mut() {
            members.retain(|node, _| !is_removed(node));
        }
        self.0.retain(|_, members| !members.is_empty());
        self.save(store);
    }

    pub(super) fn save(&self, store: &mut Store) {
        if !store.is_failed() {
            let row = if self.is_empty() { None } else { Some(&self.0) };
            store.write(meta_write(LAST_WRITES, &[], row));
        }
    }
}

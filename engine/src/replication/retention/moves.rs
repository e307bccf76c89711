//! Remembers across restarts the members that have changed their zone, and this node's own zone.
//!
//! The engine's module `moves` decides what to store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::last_writes::ZoneHash;
use crate::identity::NodeId;
use crate::replication::store::Store;
use crate::replication::store::meta::{MOVES, meta_write};
use crate::replication::store::records::{Corrupt, decode};
use crate::storage::Table;

/// The moves by member, and by the zone that it has left.
pub(crate) type MoveMap = BTreeMap<(NodeId, ZoneHash), Move>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moves {
    /// This node's id and zone at its last start. `None` before its first start with this release.
    pub(crate) own_zone: Option<(NodeId, String)>,
    pub(crate) known: MoveMap,
}

/// A member's departure from a zone. Of two versions, the greater one is the later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Move {
    /// The member's count of starts in its last run there.
    pub(crate) last_start: u32,
    /// A server of the zone has held the member's writes at its goodbye, there are none, or an operator has given them up.
    pub(crate) is_closed: bool,
}

impl Moves {
    pub(super) fn from_row(value: &[u8]) -> Result<Self, Corrupt> {
        decode(Table::Meta, value)
    }

    /// Returns whether they differ from the earlier ones.
    pub(crate) fn replace(&mut self, store: &mut Store, moves: Self) -> bool {
        if *self == moves {
            return false;
        }

        *self = moves;
        self.save(store);
        true
    }

    pub(super) fn save(&self, store: &mut Store) {
        if !store.is_failed() {
            store.write(meta_write(MOVES, &[], Some(self)));
        }
    }
}

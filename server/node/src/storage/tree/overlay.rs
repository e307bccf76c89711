//! Holds in memory the writes that are in the journal and not yet in the tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::storage::{Query, Table, Write};

use super::merge::Recent;
use crate::storage::store::size_of_write;

/// The latest write to each key. `None` deletes the key.
type Writes = BTreeMap<(Table, Bytes), Option<Bytes>>;

/// The writes of both halves of the journal.
#[derive(Clone, Debug, Default)]
pub(super) struct Overlay {
    /// The writes of the half that takes commits.
    pub(super) active: Writes,
    /// The size of all that was added to `active`, including overwritten values.
    pub(super) active_bytes: usize,
    /// The older writes, which a checkpoint is copying into the tree.
    pub(super) frozen: Arc<Writes>,
}

impl Overlay {
    pub(super) fn add(&mut self, writes: impl IntoIterator<Item = Write>) {
        for write in writes {
            self.active_bytes += size_of_write(&write);
            self.active.insert((write.table, write.key), write.value);
        }
    }

    /// Hands the active writes to the next checkpoint. The previous checkpoint must have succeeded.
    pub(super) fn freeze(&mut self) {
        self.frozen = Arc::new(std::mem::take(&mut self.active));
        self.active_bytes = 0;
    }

    pub(super) fn contains(&self, row: &(Table, Bytes)) -> bool {
        self.active.contains_key(row) || self.frozen.contains_key(row)
    }

    /// The latest write to each key in the query's range.
    pub(super) fn range(&self, query: &Query) -> Recent {
        let mut found = writes_in_range(&self.active, query);
        let older = writes_in_range(&self.frozen, query);
        let needs_merge = !found.is_empty() && !older.is_empty();
        found.extend(older);

        if needs_merge {
            // The stable sort keeps the newer write first.
            found.sort_by(|(one, _), (other, _)| one.cmp(other));
            found.dedup_by(|(later, _), (earlier, _)| later == earlier);
        }
        found
    }
}

fn writes_in_range(writes: &Writes, query: &Query) -> Recent {
    writes
        .range((query.table, query.start.clone())..)
        .take_while(|((table, key), _)| *table == query.table && (query.end.is_empty() || *key < query.end))
        .map(|((_, key), value)| (key.clone(), value.clone()))
        .collect()
}

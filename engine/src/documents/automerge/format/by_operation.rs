//! Finds a change by the id of any of its operations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::op::{Author, Id};

/// A value for each of some changes. The ids of one change are consecutive, so its first id suffices as the key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ByOperation<T>(BTreeMap<(Author, u32), T>);

impl<T> ByOperation<T> {
    /// Stores the value of the change that begins with the operation `first`.
    pub(crate) fn insert(&mut self, first: Id, value: T) {
        self.0.insert((first.author, first.counter), value);
    }

    /// The value of the change that begins with the operation `first`.
    pub(crate) fn get_mut(&mut self, first: Id) -> Option<&mut T> {
        self.0.get_mut(&(first.author, first.counter))
    }

    /// The value of the author's last stored change that begins at or before this operation. That change may also end
    /// before it.
    pub(crate) fn last_up_to(&self, Id { author, counter }: Id) -> Option<&T> {
        self.0.range((author, 0)..=(author, counter)).next_back().map(|(_, value)| value)
    }

    /// The values by author, and then by counter.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T> Default for ByOperation<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

//! Maps each copy in the plain tree to the merged values, or the position, that it stands for. The methods call those
//! its origins.
//!
//! A writer makes a copy where Automerge would otherwise read another value than the merged tree, as after a move.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::pool::{IndexRange, Pool, Serial};
use crate::documents::automerge::format::Id;

/// What the operations of the plain tree stand for in the merged tree, where that is not themselves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Copies {
    /// Each copy's part of `origins`.
    values: BTreeMap<Serial, IndexRange>,
    origins: Vec<Serial>,
    positions: BTreeMap<Serial, Serial>,
}

impl Copies {
    /// The merged values that a copy stands for, the winner first. `None` for any other value.
    pub(crate) fn get(&self, value: Serial) -> Option<&[Serial]> {
        self.values.get(&value).map(|origins| &self.origins[origins.range()])
    }

    /// The merged values that any plain value stands for.
    pub(crate) fn origins<'a>(&'a self, value: &'a Serial) -> &'a [Serial] {
        self.get(*value).unwrap_or(std::slice::from_ref(value))
    }

    pub(crate) fn origin(&self, value: Serial) -> Serial {
        self.origins(&value).first().copied().unwrap_or(value)
    }

    /// The operation whose merged position a copied position stands for.
    pub(crate) fn position(&self, position: Serial) -> Option<Serial> {
        self.positions.get(&position).copied()
    }

    pub(crate) fn add_value(&mut self, pool: &mut Pool, copy: Serial, origins: &[Id]) {
        let start = self.origins.len();
        self.origins.extend(origins.iter().map(|origin| pool.intern(*origin)));
        self.values.insert(copy, IndexRange::new(start, self.origins.len()));
    }

    pub(crate) fn add_position(&mut self, pool: &mut Pool, copy: Serial, origin: Id) {
        self.positions.insert(copy, pool.intern(origin));
    }

    /// Approximate heap bytes.
    pub(super) fn weight(&self) -> usize {
        const COPY_BYTES: usize = 36;
        (self.values.len() + self.positions.len()) * COPY_BYTES
    }
}

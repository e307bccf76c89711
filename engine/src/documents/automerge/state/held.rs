//! A change that a document holds, with two facts that the merge of legacy changes needs: whether it is one, and
//! whether it only increments.

use bytes::Bytes;

use super::document_state::Rules;
use crate::documents::{Authored, ChangeHeader};

/// A change that the document holds.
#[derive(Clone, Debug)]
pub(crate) struct HeldChange {
    pub(crate) chunk: Bytes,
    pub(crate) header: ChangeHeader,
    /// Whether it was written for the current merge rules, or for those of release 0.1.0.
    pub(crate) rules: Rules,
    /// Whether all its operations are increments. Only merges of changes with [`Rules::Legacy`] depend on it.
    pub(crate) only_increments: bool,
}

impl HeldChange {
    pub(crate) fn authored(&self) -> Authored {
        Authored { chunk: self.chunk.clone(), header: self.header.clone() }
    }
}

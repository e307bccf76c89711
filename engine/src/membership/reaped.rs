//! Keeps gossip from bringing back members that were recently dropped from the table.
//!
//! A node reaps a member some time after it has failed or left. A peer that restarts begins that wait again, and so may
//! still gossip the member. This list tells such old news from a member that has really returned, which has a higher
//! version.

use std::collections::VecDeque;

use super::entry::Version;
use crate::identity::NodeId;

const REAPED_MAX: usize = 1_024;

/// Each member with its last version, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Reaped(VecDeque<(NodeId, Version)>);

impl Reaped {
    pub(super) fn push(&mut self, node: NodeId, version: Version) {
        if self.0.len() == REAPED_MAX {
            self.0.pop_front();
        }
        self.0.push_back((node, version));
    }

    /// Whether `node` was reaped at this version or a later one.
    pub(super) fn covers(&self, node: &NodeId, version: Version) -> bool {
        self.0.iter().any(|(reaped, last)| reaped == node && *last >= version)
    }
}

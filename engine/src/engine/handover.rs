//! Keeps servers that retire at the same time from relying on each other.
//!
//! A retiring server needs a peer that holds its data and stays. So it asks its peers, and a peer agrees only while it is
//! not retiring itself. A peer that retires after agreeing must hand over all that it holds in turn.
//!
//! Each agreement comes after its requester began to retire, and before its giver does. Agreements therefore form no
//! cycle, and the last server of each chain stays.

use std::collections::BTreeSet;

use crate::identity::NodeId;

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// Tells a late answer to an earlier attempt from an answer to this one.
    attempt: u64,
    /// While this node is retiring: the peers that have agreed.
    agreed: Option<BTreeSet<NodeId>>,
    /// The last server of a zone may retire without handing over the zone's documents.
    gives_up_zone: bool,
}

impl Handover {
    /// Begins an attempt unless one is running, and returns its number.
    pub(super) fn begin(&mut self) -> u64 {
        if self.agreed.is_none() {
            self.attempt += 1;
            self.agreed = Some(BTreeSet::new());
        }
        self.attempt
    }

    pub(super) fn cancel(&mut self) {
        self.agreed = None;
        self.gives_up_zone = false;
    }

    pub(super) const fn give_up_zone(&mut self, gives_up: bool) {
        self.gives_up_zone = gives_up;
    }

    pub(super) const fn gives_up_zone(&self) -> bool {
        self.gives_up_zone
    }

    pub(super) const fn is_retiring(&self) -> bool {
        self.agreed.is_some()
    }

    pub(super) fn on_agreed(&mut self, peer: NodeId, attempt: u64) {
        if attempt == self.attempt
            && let Some(agreed) = &mut self.agreed
        {
            agreed.insert(peer);
        }
    }

    /// Whether the peer's copy of the data counts.
    pub(super) fn relies_on(&self, peer: NodeId) -> bool {
        self.agreed.as_ref().is_none_or(|agreed| agreed.contains(&peer))
    }
}

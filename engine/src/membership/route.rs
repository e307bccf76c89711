//! How a peer session, or *stream*, reaches a member, and which addresses would be better. A member lists its addresses
//! best first.

use crate::identity::Address;

/// How a stream reaches a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Route {
    /// Inbound. The peer is responsible for finding a better route.
    #[default]
    Accepted,
    /// Outbound.
    To(Address),
    /// Through a relay.
    Circuit,
}

impl Route {
    /// How many leading `addresses` are preferable. An unlisted address is a seed and ranks best.
    #[must_use]
    pub fn better(&self, addresses: &[Address]) -> usize {
        match self {
            Self::Accepted => 0,
            Self::To(to) => addresses.iter().position(|address| address == to).unwrap_or_default(),
            Self::Circuit => addresses.len().max(1),
        }
    }
}

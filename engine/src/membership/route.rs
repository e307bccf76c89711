//! How a peer session reaches a member, and which addresses would be better. A member lists its addresses
//! best first.

use crate::identity::Address;

/// How a session reaches a member.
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
    /// How many of a member's first `addresses` are preferable to this route. The count also ranks routes, with 0 as
    /// the best.
    #[must_use]
    pub fn better(&self, addresses: &[Address]) -> usize {
        match self {
            Self::Accepted => 0,
            // An address that the member does not list is a configured seed, and ranks best.
            Self::To(to) => addresses.iter().position(|address| address == to).unwrap_or_default(),
            // A circuit ranks below every direct route, even if the member lists no address.
            Self::Circuit => addresses.len().max(1),
        }
    }
}

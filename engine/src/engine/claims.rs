//! Lets a [report](super::retention) say more than rounds, in a way that earlier releases ignore.
//!
//! A report lists a round for each member. A *claim* is an extra entry about a member, and holds one number. Its id is the
//! member's, with the kind of claim and the number mixed in. Ids are hashes, so no member has that one.
//!
//! Its round must be 0, because every release jumps to a higher round in any entry.

use crate::identity::NodeId;
use crate::replication::RoundList;

#[derive(Clone, Copy, Debug)]
pub(super) enum Claim {
    /// The sender holds the [last writes](super::last_writes) of the member. The number is the member's incarnation.
    HoldsLastWrites = 1,
    /// The opposite.
    LacksLastWrites = 2,
    /// The member is the sender, which [retires](super::handover). The number identifies its request.
    AsksToFetch = 3,
    /// The sender holds all that the member held when it made the request with that number.
    HasFetched = 4,
    /// The sender expects a member of which the receiver [may not have heard](super::rumours). The claim is about a
    /// reserved id, and three of them in a row describe that member.
    Expects = 5,
}

impl Claim {
    pub(super) fn entry(self, member: NodeId, number: u64) -> (NodeId, u64) {
        let mask = (self as u128) << u64::BITS | u128::from(number);
        let id = u128::from_be_bytes(member.0) ^ mask;
        (NodeId(id.to_be_bytes()), 0)
    }

    /// The number of this claim about a member, if the report makes it.
    pub(super) fn find(self, member: NodeId, report: &RoundList) -> Option<u64> {
        self.numbers(member, report).next()
    }

    /// The numbers of all such claims, in the order of the report.
    pub(super) fn numbers(self, member: NodeId, report: &RoundList) -> impl Iterator<Item = u64> {
        let (without_number, _) = self.entry(member, 0);
        let without_number = u128::from_be_bytes(without_number.0);
        report.iter().filter_map(move |(id, _)| u64::try_from(u128::from_be_bytes(id.0) ^ without_number).ok())
    }
}

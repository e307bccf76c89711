//! Lets a [report](super::retention) say more than rounds, in a way that earlier releases ignore.
//!
//! A report lists a round for each member. A *claim* is an extra entry about a member, and holds one number. Its id is the
//! member's, with the kind of claim and the number mixed in. Ids are hashes, so no member has that one.
//!
//! Its round must be 0, because every release jumps to a higher round in any entry.

use crate::identity::{Incarnation, NodeId};
use crate::replication::{MemberRun, RoundList, ZoneHash};

/// The claims of a [`Mention`] are about this reserved id, because the receiver does not know which member to look for.
const ANY_MEMBER: NodeId = NodeId([0xfc; 16]);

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
    /// The sender expects a member of which the receiver [may not have heard](super::rumours). It is part of a
    /// [`Mention`], whose number is the member's incarnation.
    Expects = 5,
    /// A member has [left a zone](super::moves). It is part of a [`Mention`].
    HasMoved = 6,
}

/// Four claims in a row, which name a member and a zone, and hold one number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mention {
    pub(super) member: NodeId,
    pub(super) zone: ZoneHash,
    pub(super) number: u64,
}

impl Claim {
    pub(super) fn entry(self, member: NodeId, number: u64) -> (NodeId, u64) {
        let mask = (self as u128) << u64::BITS | u128::from(number);
        let id = u128::from_be_bytes(member.0) ^ mask;
        (NodeId(id.to_be_bytes()), 0)
    }

    /// The entry that makes this claim about one incarnation of a member.
    pub(super) fn about_run(self, run: MemberRun) -> (NodeId, u64) {
        self.entry(run.node, incarnation_to_number(run.incarnation))
    }

    pub(super) fn mention(self, Mention { member, zone, number }: Mention) -> impl Iterator<Item = (NodeId, u64)> {
        let (halves, _) = member.0.as_chunks();
        let numbers = [u64::from_be_bytes(halves[0]), u64::from_be_bytes(halves[1]), zone.0, number];
        numbers.into_iter().map(move |number| self.entry(ANY_MEMBER, number))
    }

    pub(super) fn mentions(self, report: &RoundList) -> Vec<Mention> {
        let numbers: Vec<u64> = self.numbers(ANY_MEMBER, report).collect();
        let (mentions, _) = numbers.as_chunks();
        let read = |&[high, low, zone, number]: &[u64; 4]| {
            let id = u128::from(high) << u64::BITS | u128::from(low);
            Mention { member: NodeId(id.to_be_bytes()), zone: ZoneHash(zone), number }
        };
        mentions.iter().map(read).collect()
    }

    /// The number of this claim about a member, if the report makes it.
    pub(super) fn find(self, member: NodeId, report: &RoundList) -> Option<u64> {
        self.numbers(member, report).next()
    }

    /// The numbers of all such claims, in the order of the report.
    fn numbers(self, member: NodeId, report: &RoundList) -> impl Iterator<Item = u64> {
        let (without_number, _) = self.entry(member, 0);
        let without_number = u128::from_be_bytes(without_number.0);
        report.iter().filter_map(move |(id, _)| u64::try_from(u128::from_be_bytes(id.0) ^ without_number).ok())
    }
}

pub(super) fn incarnation_to_number(incarnation: Incarnation) -> u64 {
    u64::from(incarnation.starts) << u32::BITS | u64::from(incarnation.refutations)
}

pub(super) fn incarnation_from_number(number: u64) -> Incarnation {
    let bytes = number.to_be_bytes();
    let (halves, _) = bytes.as_chunks();
    Incarnation { starts: u32::from_be_bytes(halves[0]), refutations: u32::from_be_bytes(halves[1]) }
}

//! The messages with which nodes agree on what to trim and purge. They share one frame kind, which earlier releases
//! skip.
//!
//! - **Stability rounds.** In a small cluster, a report lists a round for each member. A large cluster sends tallies
//!   along a tree.
//! - **Purges.** Each actor writes one document, so a purge records the document's actors, as ranges of their numbers.
//!   Nodes compare these sets by one hash sum for each bucket of actors.
//! - **Base snapshots.** If two nodes have trimmed a document so that they cannot exchange changes, the base snapshot
//!   with the higher rank wins.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BadFrame, PREFIX_BYTES_MAX, decode_body, encode_frame};
use crate::documents::{DocumentId, Scope};
use crate::identity::NodeId;
use crate::membership::{MEMBERS_MAX, MISSING_MAX};
use crate::replication::{ActorRange, BUCKETS, DocKey, FANOUT, RANGES_MAX, Rank, RoundList, Sum, Tally};

const KIND: u8 = 13;
/// Unreachable in practice, and safe from overflow.
const ROUND_MAX: u64 = 1 << 62;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum HistoryMessage {
    /// A [report](super::report) of wire versions 1 and 2.
    Progress(Progress),
    /// As [`Frame::Compare`](super::Frame::Compare), but the answer also lists recently changed documents.
    /// An ordinary repair leaves those to their pushes, whereas a full sync may omit nothing.
    CompareAll { request: u32, prefix: Vec<u8>, sums: Vec<Sum> },
    /// These actors are purged. The receiver may hold their changes in `documents`.
    Purged { ranges: Vec<ActorRange>, documents: Vec<DocKey> },
    /// Asks for the purged actors in the buckets whose sums differ from `sums`. `after` is a cursor.
    WantPurged { sums: Vec<u64>, after: Option<u128> },
    /// Answers [`Self::WantPurged`]. If more follows, `next` is the `after` of the next request.
    PurgedPage { ranges: Vec<ActorRange>, next: Option<u128> },
    /// The nodes' base snapshots are incompatible; `rank` is the sender's.
    Diverged { document: DocumentId, rank: Rank },
    /// The sender retires, and asks whether the receiver stays. Not sent to release 0.1.0.
    ///
    /// This keeps two retiring nodes from leaving their data to each other. The answer repeats `attempt`, so that an
    /// answer to a cancelled retirement does not count.
    Retiring { attempt: u64 },
    /// Answers [`Self::Retiring`]: the sender stays.
    Staying { attempt: u64 },
    /// As `Progress`, in a large cluster of wire version 2.
    TreeProgress(Progress, TreeReport),
}

/// Only `engine/releases/reports.rs` reads and writes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) root: Sum,
    pub(crate) list: RoundList,
    pub(crate) purged: u64,
}

/// Beside the other members, a list has its sender's round. Earlier releases add flags, and claims about members.
const OWN_ENTRIES_MAX: usize = 5;

/// What a node tells one neighbour about the tree of rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TreeReport {
    /// The top of the tree, and the sender's hops to it. `None` if it knows no way there.
    pub(crate) route_to_top: Option<(NodeId, u8)>,
    /// The tally of the sender's subtree. Only its parent receives it.
    pub(crate) subtree: Option<Tally>,
    /// The tally of the whole tree. Only the sender's children receive it.
    pub(crate) all: Option<Tally>,
    /// Whether a node has a neighbour whose release sends no tallies, so that reports must list the members again. A
    /// parent hears this about the sender's subtree, and a child about the whole tree.
    pub(crate) borders_earlier_release: bool,
}

impl TreeReport {
    pub(super) fn is_valid(&self) -> bool {
        self.subtree.iter().chain(&self.all).all(|tally| tally.round <= ROUND_MAX)
    }
}

impl HistoryMessage {
    pub(crate) const NAME: &str = "history";

    pub(crate) fn encode(&self, scope: &Scope) -> Bytes {
        encode_frame(KIND, &(scope, self))
    }

    /// Returns `None` for other frame kinds.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Result<(Scope, Self), BadFrame>> {
        let body = bytes.strip_prefix(&[KIND])?;
        match decode_body::<(Scope, Self)>(body) {
            Ok((scope, message)) if message.is_valid(&scope) => Some(Ok((scope, message))),
            Ok(_) | Err(_) => Some(Err(BadFrame)),
        }
    }

    fn is_valid(&self, scope: &Scope) -> bool {
        match self {
            Self::Progress(progress) => are_valid_rounds(&progress.list),
            Self::TreeProgress(progress, tree_report) => are_valid_rounds(&progress.list) && tree_report.is_valid(),
            Self::CompareAll { prefix, sums, .. } => prefix.len() < PREFIX_BYTES_MAX && sums.len() == FANOUT,
            Self::Purged { ranges, documents } => are_valid_ranges(ranges) && documents.len() <= RANGES_MAX,
            Self::WantPurged { sums, .. } => sums.len() == BUCKETS,
            Self::PurgedPage { ranges, .. } => are_valid_ranges(ranges),
            Self::Diverged { document, .. } => document.check().is_ok() && document.scope() == scope,
            Self::Retiring { .. } | Self::Staying { .. } => *scope == Scope::Global,
        }
    }
}

pub(super) fn are_valid_rounds(list: &RoundList) -> bool {
    list.len() <= MEMBERS_MAX + 3 * MISSING_MAX + OWN_ENTRIES_MAX && list.iter().all(|(_, round)| *round <= ROUND_MAX)
}

/// Each range must lie within the actors of one node, which share their upper 64 bits.
fn are_valid_ranges(ranges: &[ActorRange]) -> bool {
    ranges.len() <= RANGES_MAX && ranges.iter().all(|(first, last)| first <= last && first >> 64 == last >> 64)
}

//! The messages with which nodes count writes. `engine/counting.rs` explains the protocol.
//!
//! An array of two has an item for the global scope, and one for the scope of the run's zone.

mod ranges;

pub(crate) use self::ranges::Ranges;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BadFrame, Root, decode_growing_body, encode_frame};
use crate::documents::Scope;
use crate::identity::{Boot, Incarnation, NodeId};
use crate::time::Wall;

/// The kind of the frame, and that of the datagram.
const KIND: u8 = 16;
/// The entries of one message. So many fit into a frame even if each has the most ranges.
pub(crate) const ENTRIES_MAX: usize = 512;
/// A statement names no more [`Predecessor`]s.
pub(crate) const PREDECESSORS_MAX: usize = 4;
/// Unreachable in practice, and safe from overflow.
const WRITES_MAX: u64 = 1 << 48;

/// Identifies a run of a member. Tags have the order of their boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RunTag(pub(crate) [u8; 8]);

/// Stands for the name of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ZoneHash(#[serde(with = "postcard::fixint::be")] pub(crate) u64);

/// One write of a run. After a push, it names the first of the pushed changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteNumber {
    pub(crate) run: RunTag,
    pub(crate) number: u64,
}

/// What has been heard of a run. Two statements about one run merge by the maximum of each field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Statement {
    pub(crate) node: NodeId,
    pub(crate) run: RunTag,
    pub(crate) zone: ZoneHash,
    pub(crate) numbering: Numbering,
    /// The last runs before this one that have written without meeting the cluster, oldest first.
    pub(crate) predecessors: Vec<Predecessor>,
    /// The member's incarnation when it last stated its counts. A higher one voids the closing, and what was given up.
    pub(crate) incarnation: Incarnation,
    pub(crate) finality: Finality,
    pub(crate) counts: [Count; 2],
    /// A later run has started from an older copy of the data, and has used some of these numbers again.
    pub(crate) is_rolled_back: bool,
    /// The time of the latest write. It is only shown to operators.
    pub(crate) written_at: Option<Wall>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Numbering {
    /// The run goes on from the counts with which the previous run on its disk has ended.
    Counted {
        /// The first run on that disk.
        lineage: RunTag,
        /// The counts at the start of the run. With [`Predecessor`]s, those at the end of the last run that has met the
        /// cluster.
        from: [u64; 2],
    },
    /// The run has told no counts, so one write in each scope stands for all that it has held.
    Uncounted,
    /// The member knows that it has had this run, but has lost the commits that describe it.
    Forgotten,
}

/// An earlier run on the same disk. No peer may have heard of it, and so none could tell that it has started from an
/// older copy of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    pub(crate) run: RunTag,
    /// The counts with which it has ended on that disk.
    pub(crate) counts: [u64; 2],
}

/// Whether the counts of a run can still rise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Finality {
    Open,
    /// Some node has watched the run fall silent. It may go on behind a partition.
    Silent,
    /// The member has said goodbye, or has started again.
    Final,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Count {
    /// How often the missing writes were given up. If they were, `writes` is only the most that some node holds.
    pub(crate) given_up: u32,
    pub(crate) writes: u64,
}

/// A run, as the sender of a message knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) statement: Statement,
    /// How many of the writes are so old that a complete node must hold them.
    pub(crate) due: [u64; 2],
    /// The writes that the sender holds.
    pub(crate) held: [Ranges; 2],
}

/// Asks for some of the receiver's entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// The answer repeats `number`.
    All {
        number: u64,
    },
    Members(Vec<NodeId>),
    /// Asks for the most recently updated write counts.
    Latest,
}

/// Ends the answer to [`Question::All`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableEnd {
    pub(crate) number: u64,
    pub(crate) source: TableSource,
}

/// What a table is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TableSource {
    /// This server was restored from a backup, and has not met its cluster. It does not even know the members. It is
    /// the sender, or the sender is new and has joined through it.
    Restored(NodeId),
    /// The sender has not heard from its cluster since it was last away.
    Uninformed,
    Informed,
}

/// Where the receiver passes on an entry in which only a count is new.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Spread {
    #[default]
    Nowhere,
    Everywhere,
    /// To its peers in the zone of the run.
    ToZone,
}

/// A later version may append fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) entries: Vec<Entry>,
    /// The sender's roots. A receiver that holds the data of such a root holds the entries' `held` too.
    pub(crate) roots: Vec<Root>,
    pub(crate) spread: Spread,
    pub(crate) question: Option<Question>,
    pub(crate) table_end: Option<TableEnd>,
}

impl RunTag {
    pub(crate) fn of_boot(boot: Boot) -> Self {
        Self(boot.0.first_chunk().copied().unwrap_or_default())
    }
}

impl ZoneHash {
    pub(crate) fn new(zone: &str) -> Self {
        let hash = blake3::hash(zone.as_bytes());
        Self(u64::from_be_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default()))
    }
}

impl WriteNumber {
    /// The write that comes `count` after this one.
    pub(crate) const fn plus(self, count: usize) -> Self {
        Self { run: self.run, number: self.number + count as u64 }
    }

    pub(crate) const fn is_valid(&self) -> bool {
        self.number >= 1 && self.number <= WRITES_MAX
    }
}

impl Entry {
    pub(crate) fn is_valid(&self) -> bool {
        self.statement.counts.iter().all(|count| count.writes <= WRITES_MAX)
            && self.statement.predecessors.len() <= PREDECESSORS_MAX
            && self.held.iter().all(|held| held.is_valid() && held.count() <= WRITES_MAX)
    }
}

impl Counts {
    pub(crate) const NAME: &str = "counts";

    pub(crate) fn encode(&self) -> Bytes {
        encode_frame(KIND, self)
    }

    /// Returns `None` for other kinds.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Result<Self, BadFrame>> {
        match decode_growing_body::<Self>(bytes.strip_prefix(&[KIND])?) {
            Ok(counts) if counts.is_valid() => Some(Ok(counts)),
            Ok(_) | Err(_) => Some(Err(BadFrame)),
        }
    }

    pub(crate) fn root_of(&self, scope: &Scope) -> Option<&Root> {
        self.roots.iter().find(|root| root.scope == *scope)
    }

    fn is_valid(&self) -> bool {
        let asks_too_much = matches!(&self.question, Some(Question::Members(members)) if members.len() > ENTRIES_MAX);
        self.entries.len() <= ENTRIES_MAX && self.entries.iter().all(Entry::is_valid) && !asks_too_much
    }
}

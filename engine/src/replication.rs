//! One node's copy of the documents of its scopes.
//!
//! The stored log of changes is the source of truth. An index in memory holds each document's heads, and logs and
//! content load on demand. The protocols that move changes between nodes are in [`crate::engine`].
//!
//! The replica consists of parts. Each owns its state, and may use only lower parts. The lowest comes first:
//!
//! | Part | Owns |
//! |---|---|
//! | [`store`] | the row formats, the batches, the index and its sums, and the outbox of effects |
//! | [`open`] | the documents in memory, their state machine and their queues |
//! | [`readers`] | repair responses, history listings, earlier versions and Automerge files |
//! | [`rebase`] | nothing; it makes a client's edit on the version that the client has read |
//! | [`retention`] | stability rounds, expiry, trimming and purging |
//! | [`recovery`] | rebuilds, unplaced edits and their replay, healing, and the scrub |
//! | [`leaf`] | a leaf's unsent changes, and its transfers |
//! | [`archive`] | nothing; it converts rows to the entries of a backup |
//! | [`replica`] | the parts; it routes requests, rows, verdicts and completions between them |
//!
//! A lower part never names a higher one. It returns a value instead, such as a [`DocumentStep`](open::DocumentStep), a
//! job or a [`Completion`](store::batch::Completion), and the replica passes that on. `tests/repository/tidy.rs` checks
//! the imports.
//!
//! A *job* is pure work that the driver may run on another thread, and its *verdict* is the result. A *trial* is the
//! job that applies a peer's changes for the first time, and so verifies them. A *full sync* is a repair that leaves no
//! document out, after which this node holds all that the peer held.
//!
//! Only a replay calls upwards. It needs the whole edit path, so it writes through the trait `ReplayDestination`, which
//! the replica implements. The replica routes events straight to the smaller parts of `recovery`: unplaced edits,
//! healing and the scrub. The rest of the engine sees only the methods of `Replica`.
//!
//! All parts queue their effects in the store's outbox. These parts write:
//!
//! | Part | Writes |
//! |---|---|
//! | `store` | the index; a change enters it only once it is durable |
//! | `open` | changes, records, snapshots and images |
//! | `retention` | bases, and removals of tombstones |
//! | `recovery` | rebuilt logs |
//! | `leaf` | the counts of unsent changes |
//! | `archive` | the rows of a restored store |
//! | `replica` | the node record and the member list |

pub mod archive;
mod leaf;
mod open;
mod readers;
mod rebase;
mod recovery;
mod replica;
mod retention;
mod store;

pub use self::leaf::Transfer;
pub use self::leaf::check::Rejection;
pub use self::leaf::discard::Discard;
pub use self::leaf::export::{Export, Holding};
pub use self::leaf::shared::{SharedHistory, SharedLog};
pub(crate) use self::open::queue::QueuedEdit;
pub use self::readers::automerge_file::{AutomergeFile, HistoryOmission};
pub use self::readers::stored_document::{Scan, StoredDocument, Unsent};
pub use self::rebase::{BasedEdit, Continuation, Preview, Rebase, Rebased};
pub(crate) use self::replica::counts::CountRows;
pub use self::replica::job::{Job, Verdict};
pub use self::replica::recovered::Recovered;
pub(crate) use self::replica::{Outgoing, Replica};
pub(crate) use self::retention::Synced;
pub(crate) use self::retention::actors::{BUCKETS, RANGES_MAX};
pub(crate) use self::retention::first_sync::Newcomer;
pub(crate) use self::retention::rounds::{Report, RoundList, Rounds, Tally};
pub(crate) use self::store::LocalAuthor;
pub(crate) use self::store::base::Rank;
pub(crate) use self::store::batch::{Flush, Origin};
pub(crate) use self::store::index::{Settled, summary};
pub(crate) use self::store::outbox::{ActorRange, DurableEdit, Effect, Ticket};
pub use self::store::records::{Corrupt, prefix_end};
pub(crate) use self::store::records::{DocKey, NodeRecord};
pub(crate) use self::store::tree::FANOUT;
pub use self::store::tree::Sum;
pub use self::store::value::{StoredValue, ValueLocator};

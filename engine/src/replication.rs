//! The replica: one node's copy of the documents. It has two scopes: the global documents, and those of its zone.
//!
//! A document is a graph of immutable changes. Each names the changes that it depends on, and its actor, which is the
//! id of its author. The stored changes are the source of truth. The protocols that move them between nodes are in
//! [`crate::engine`]. `docs/contribute/terms.md` lists the words that the modules share.
//!
//! The replica derives four things from a document's changes, and uses the cheapest that suffices:
//!
//! | Name | Holds | In memory | Suffices to |
//! |---|---|---|---|
//! | *index record* | the document's name and heads, which are its latest changes | always | list it, and compare it with a peer's |
//! | *stored value* | its JSON | never; it is a row on disk, which can be missing | read it |
//! | *log* | the hash, actor and dependencies of each change, whose operations stay on disk | on demand | accept a peer's change |
//! | *content* | the result of applying the changes | on demand | read and edit it |
//!
//! The replica does no I/O and no slow work. It leaves both to the engine's driver, which it asks to load rows from the
//! key-value store, to write a *batch* of rows atomically, and to run *jobs*: pure computations that may run on another
//! thread. The result of a job is its *verdict*.
//!
//! # One PATCH
//!
//! 1. [`Replica::edit`], in `replica::requests`, checks the limits, and puts the edit into the document's
//!    [queue](open::queue) of requests.
//! 2. [`Replica::advance`], in `replica::steps`, works through that queue. If the content is not in memory,
//!    [`open::load`] reads the rows, and a job applies them. If the edit is large, or may visit much of a large
//!    document, a job also [prepares](open::prepare) the operations.
//! 3. `replica::changes` makes the edit. First, [`open::edit`] tests the preconditions, such as `If-Match`. Then the
//!    [document](crate::documents) turns the patch into a change, in `edit_signed`. The docs of
//!    `documents/automerge.rs` follow that call.
//! 4. [`open::append`] adds the change to the log. It puts the change and the new index record into the next
//!    [batch](store::batch).
//! 5. The driver writes the batch, and [`Replica::handle_persisted`] updates the [index](store::index). Only now can
//!    clients and peers see the change.
//! 6. The replica's queue of results, its [outbox](store::outbox), returns [`Effect::Durable`], on which the engine
//!    pushes the change and answers.
//!
//! On a peer, [`Replica::receive`] queues the change, and [`open::admit`] passes it through the *gate*, which checks
//! its metadata against the log. Steps 4 and 5 follow, and the peer then acknowledges the push if the sender has asked
//! for that. The peer applies the change only when it needs the content. That first application is the change's
//! *trial*. A change that fails the gate or its trial is quarantined: it stays in the log, but has no effect on the
//! value.
//!
//! A small new document takes none of these steps, on its author or on a peer. `replica::creations` writes its rows
//! without opening it.
//!
//! # One read
//!
//! 1. The driver looks for the [stored value](store::value). If there is one, that is the answer, and the replica takes
//!    no part. Each change removes or replaces the stored value in its own batch, so it is never outdated. A peer's
//!    change only removes it, unless that is the document's first change, which holds the whole value.
//! 2. Otherwise the read takes steps 1 and 2 of a PATCH: it waits in the document's queue until the content has all
//!    changes. It also waits while this node has late edits of the document to replay.
//! 3. `replica::corrections` writes a *correction* if one is due: a change that makes a request count once, although
//!    two servers have applied it.
//! 4. `open::read` takes the value from the content, and answers once all of it is durable.
//! 5. The driver later asks for a new stored value, and `replica::values` decides whether the document may have one.
//!
//! # One late edit
//!
//! [`retention`] *trims* a document once every member holds its old changes: it replaces them with a [base
//! snapshot](store::base), which is the document's state after them. It does not wait for retired members, leaves or
//! old copies of a disk. Those can return with a *late change*, which depends on trimmed history and so cannot be
//! merged. The edit in it is a *late edit*, and [`recovery`] follows one from its refusal to its replay.
//!
//! # Parts
//!
//! The replica consists of parts. Each owns its state, and may use only lower parts. The lowest comes first:
//!
//! | Part | Owns |
//! |---|---|
//! | [`store`] | the row formats, the batches, the index and its digests, and the outbox |
//! | [`open`] | the documents in memory, their state machine and their queues |
//! | [`readers`] | repair responses, history listings, earlier versions and Automerge files |
//! | [`rebase`] | nothing; it makes a client's edit on the version that the client has read |
//! | [`retention`] | the proof of what all members hold, trimming, and the purging of deleted documents |
//! | [`recovery`] | late edits and their replay, the healing of damage, and the background check for it |
//! | [`leaf`] | the changes that a replica outside the cluster has yet to send |
//! | [`archive`] | nothing; it converts rows to the entries of a backup |
//! | [`replica`] | the parts; it routes requests, rows, verdicts and completions between them |
//!
//! A lower part never names a higher one. It returns a value instead, such as a [`DocumentStep`](open::DocumentStep), a
//! job or a [`Completion`](store::batch::Completion), and the replica passes that on. `tests/repository/tidy.rs` checks
//! the imports.
//!
//! Only a replay calls upwards. It needs the whole edit path, so it writes through the trait `ReplayDestination`, which
//! the replica implements. The replica routes events straight to the smaller parts of `recovery`: late edits,
//! healing and the scrub. The rest of the engine sees only the methods of `Replica`.
//!
//! All parts queue their effects in the store's outbox. These parts write:
//!
//! | Part | Writes |
//! |---|---|
//! | `store` | the index; a change enters it only once it is durable |
//! | `open` | changes, index records, snapshots and state images |
//! | `retention` | base snapshots, and removals of tombstones |
//! | `recovery` | rebuilt logs |
//! | `leaf` | the counts of unsent changes |
//! | `archive` | the rows of a restored store |
//! | `replica` | the row that describes this node, and the member list |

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
#[doc(hidden)]
pub use self::leaf::check::Checked;
pub use self::leaf::check::Rejection;
pub use self::leaf::discard::Discard;
pub use self::leaf::export::{Export, Holding};
pub use self::leaf::shared::{SharedHistory, SharedLog};
pub(crate) use self::open::queue::QueuedEdit;
pub use self::readers::automerge_file::{AutomergeFile, HistoryOmission};
pub(crate) use self::readers::feed::FeedRequest;
pub use self::readers::stored_document::{Scan, StoredDocument, Unsent};
pub use self::rebase::{BasedEdit, Continuation, Preview, Rebase, Rebased};
pub(crate) use self::replica::counts::CountRows;
pub(crate) use self::replica::creations::SharedEdit;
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
pub use self::store::value::{StoredValue, ValueLocator, ValueView};

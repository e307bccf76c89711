//! JSON documents whose changes are Automerge changes, and which merge by the laws in `docs/merging.md`.
//!
//! The rule is: decide when writing, record the decision in the change, and never guess when reading.
//!
//! # Layers
//!
//! Each layer is a module, and imports only the layers before it in this table. Its module doc lists its parts and
//! defines its terms. `docs/contribute/terms.md` has all terms on one page.
//!
//! | Layer | Job |
//! |---|---|
//! | [`format`](mod@format) | turns a change into bytes and back, and defines what it records about its request |
//! | [`trees`] | holds every value that was written, and knows which change has seen which |
//! | [`read`] | chooses among concurrent values, and gives the JSON and its conflicts |
//! | [`state`] | builds a document's state from its snapshot and changes |
//! | [`creations`] | writes and checks the first changes of small documents, without building a state |
//! | [`legacy`] | reads concurrent changes of release 0.1.0 as that release did |
//! | [`write`](mod@write) | turns a request into operations |
//! | [`corrections`] | drafts the changes that make a request count once, although two servers have carried it out |
//! | [`document`] | offers the layers before it to the engine, as [`AutomergeDocument`] |
//! | [`replay`] | writes an edit again that was made on another version of the document; the engine calls it directly |
//!
//! Automerge's operations cannot say all that a client means: they have no move, for example. So the change of an edit
//! also holds a note with its meaning, and a document keeps two trees of values. The merged tree follows the notes, and
//! serves reads. The plain tree ignores them, and so holds what the Automerge library and release 0.1.0 work with. A
//! writer keeps both up to date.
//!
//! A change *has seen* another if that is among its ancestors. Two changes are concurrent if neither has seen the
//! other.
//!
//! ```text
//!             read::view         write::edit                 write::writer
//!   merged tree ------> view ----------------> changed view ---------------> operations and note
//!     |     ^                                                                        |
//!     |     |       state, with trees::apply                 format::encode          |
//!     |     '--------------+------------------------ change <------------------------'
//!     | read::shown        |
//!     v                    v
//!   JSON               plain tree
//! ```
//!
//! # One PATCH
//!
//! A document is `{"tags": ["a", "b"]}`. A client sends the JSON Patch
//! `[{"op": "add", "path": "/tags/-", "value": "c"}]` with an idempotency key.
//!
//! 1. The engine asks the [`document`] whether it `has_applied` that key. It has not, so the engine calls
//!    `edit_signed`, which leads to `document::edits`. That calls `write::request` for the steps 2 to 4, and then takes
//!    the steps 5 and 6.
//! 2. `read::view` gives a view: the document as JSON in which each part remembers where it is stored. The view loads
//!    only what is asked for, which here is the array `tags`.
//! 3. `write::edit` applies the patch to the view, which now has a third element that is not stored anywhere.
//! 4. `write::writer` compares the view with the trees, and writes one operation: insert `"c"` after the operation that
//!    inserted `"b"`. The note gets the request's receipt, which consists of two hashes: that of the key, and that of
//!    the patch. It also gets the new element's identity, a hash that here derives from the receipt.
//! 5. `format::encode` encodes the operation and the note as a change. The engine will store that, and push it to its
//!    peers.
//! 6. [`state`] applies the change: it records what the author had seen, adds `"c"` to both [`trees`], and remembers
//!    the receipt. Each peer takes this same step when it verifies the change, in `trial`.
//! 7. A read walks the merged tree with `read::shown`, and returns `{"tags": ["a", "b", "c"]}`.
//!
//! Suppose that the response is lost, and the client sends the patch to a server that lacks the change. That server
//! takes the same steps, so the request has two attempts, and `"c"` has a duplicate. Both insertions have the same
//! identity, and therefore read as one element. Where a duplicate would show, as it can after a retried PUT,
//! [`corrections`] removes it. Without an idempotency key, nothing relates the two requests, and `"c"` is appended
//! twice.
//!
//! # One late edit
//!
//! A server appends `"c"` to `["a", "b"]` while it is partitioned. Meanwhile the cluster stops waiting for it, removes
//! `"b"`, and trims the history. The server's change is now late: it says "insert after `"b"`", and no other replica
//! knows `"b"` any more. When the server returns, it takes the cluster's document, `["a"]`, which is from then on the
//! *present document*. It keeps its own history aside, as the *old log*. `replication::recovery` then runs a
//! [`replay`]:
//!
//! 1. `replay::old_log` applies the old log once more, and records what each late change has done: this one has
//!    inserted `"c"` after `"b"`.
//! 2. `replay::fate` decides that the change needs a replay, because the present document has neither the change nor an
//!    earlier replay of it.
//! 3. `replay::counterparts` searches the present document for what the change refers to. It finds the array and `"a"`,
//!    but not `"b"`.
//! 4. `replay::translation` therefore inserts `"c"` after `"a"`. A replay names stored values directly and needs no
//!    view, so it collects its operations in a [`write::Draft`].
//! 5. `replay::naming` records in the note which late change this one stands for, so that no server replays it again.
//! 6. The engine passes the finished operations to `edit_signed`, as a [`Plan`]. They take the steps 5 and 6 of the
//!    PATCH. Reads return `["a", "c"]`.
//!
//! A client's edit that names an outdated version as its base takes the same path. `replay::branch` first builds that
//! version and makes the edit on it. It then treats the resulting change as a late one.
//!
//! A server that was partitioned together with the author can hold the late change too, and replays it if the author
//! stays away. If both replay it concurrently, each replay is an attempt of the same request, as a retry is. Both
//! insert `"c"` with the identity that it had in the late change, so reads still return `["a", "c"]`. If a later write
//! has seen only one of the replays, [`corrections`] removes what the other leaves behind.

mod corrections;
pub(crate) mod creations;
mod document;
mod format;
mod legacy;
mod read;
pub(crate) mod replay;
mod state;
mod trees;
mod write;

pub use self::document::AutomergeDocument;
pub use self::write::Plan;

/// The operations of a key record, which are only those of its note.
pub(crate) const KEY_RECORD_OPS: u64 = format::note::OPS as u64;

//! Turns a change into bytes and back, and defines what a change records about its request.
//!
//! | Module | Job |
//! |---|---|
//! | [`chunk`] | validates untrusted bytes, and reads a change's header |
//! | [`op`] | defines operations and their ids |
//! | [`by_operation`] | finds a change by the id of any of its operations |
//! | [`rows`] | decodes the operations of a change |
//! | [`encode`] | encodes a change |
//! | [`genesis`](mod@genesis) | derives the empty first change of a document |
//! | [`identity`] | defines the hashes that decide which concurrent writes are the same |
//! | [`receipts`] | identifies a request, and remembers the requests that a document has applied |
//! | [`note`] | records what the author of a change meant |
//! | [`links`] | records where a replay has put the values of its late change |
//! | [`requests`] | reads from an encoded change which request it has carried out |
//!
//! The Automerge library decodes only changes in an unusual layout. It panics on hostile input, so bytes reach it only
//! through [`chunk`].
//!
//! # Terms
//!
//! A *chunk* is one change in Automerge's binary encoding. It is never compressed. It holds operations, each of which
//! sets, deletes or increments one field or array element.
//!
//! A *note* is the part of a change that says what its author meant, where the operations cannot. It does so by giving
//! an operation a *role*, such as "this insertion is a move". The note travels in the *scratch field*: the top-level
//! field with the empty name, where a change puts what Automerge must not show, and deletes it again.
//!
//! A change without operations, such as a delete, has no note. A document's first creation may lack one too. Any other
//! change without a note is a *legacy change*, from release 0.1.0 or an earlier one.
//!
//! A *shape* is a hash of a value with all its contents. An *identity* is a hash that names an array element: two
//! insertions with the same identity read as one element.
//!
//! A *receipt* identifies a request, by two hashes: that of its idempotency key, and that of its edit. An *attempt* is
//! a change that carries out a request. A request has several if its client retries it on a server that lacks the
//! first, or if servers replay it. A value that exists twice because two attempts have each written it is a
//! *duplicate*.
//!
//! A change is *silent* if it holds no write of a client. A server writes such changes for its own purposes, and they
//! must not undo a concurrent delete.

mod by_operation;
pub(super) mod chunk;
mod encode;
mod genesis;
mod identity;
pub(super) mod links;
pub(super) mod note;
pub(super) mod op;
mod receipts;
pub(super) mod requests;
mod rows;

pub(crate) use self::by_operation::ByOperation;
pub(crate) use self::chunk::DELETE_MESSAGE;
pub(crate) use self::encode::{Envelope, FirstEnvelope, Operations, SEQ, START_OP};
pub(crate) use self::genesis::{genesis, genesis_actor};
pub(crate) use self::identity::Digest;
pub(crate) use self::links::{Original, ReplayLink};
pub(crate) use self::note::{Note, OpRole, UnreadableNote, pack, unpack};
pub(crate) use self::op::{Atom, Author, Id, Op, OpAction, OpKey, Target, author};
pub(crate) use self::receipts::{CORRECTION, Increment, Receipt, Receipts};
pub(crate) use self::requests::{branch_request, delete_after, direct_request};
pub(crate) use self::rows::{Encoded, Literal, OpRow, OpRows, Reference, RowAction, RowKey};

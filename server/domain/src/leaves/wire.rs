//! The messages of the leaf protocol. A response to a list may cover only its first items.
//!
//! The *hub* is the cluster server's end.
//!
//! ```text
//! leaf                           hub
//! Hello + Greeting       ->               the API token, and the collections to sync
//!                        <-      Grant    the user's rights; again whenever they change
//! Request                ->               one at a time; first a Report, in which the leaf describes itself
//!                        <-      Response
//!                        <-      Changed  an announcement of changed documents; at most one after each request
//!                        <-      Denied   why the session ends
//! ```
//!
//! A *fingerprint* is the first 8 bytes of an etag. A *run* is one start of a process. *Progress reports* are empty
//! messages that keep a slow link alive. A leaf that *signs out* removes the cluster's data.
//!
//! The leaf syncs two kinds of data:
//!
//! - For documents, `Compare` finds those that differ, and `Pull` and `Push` exchange their changes. A *bucket* is a
//!   range of name hashes, which the leaf narrows while the sums of its fingerprints differ.
//! - System records only travel to the leaf, as values. `Records` asks for those that differ.
//!
//! Release 4847fd2 ignores bytes after a message. Additions therefore follow it as an `Option`: a `Greeting` after the
//! hello, `DroppedCreations` after a ping, and an `Addendum` after some messages of the hub. A `ServerState` follows
//! the addendum of a pong.

use std::fmt;

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::transfer::{Export, Holding};
use knot_engine::{Boot, ChangeHash, ClusterId};
use serde::{Deserialize, Serialize};

pub use super::catalog::{Bucket, Contents};
use super::roster::Report;
use super::selection::Selection;
use super::status::{Login, LoginError, Problem};
use crate::accounts::Coverage;

pub const VERSION: u16 = 1;
/// Documents or buckets per request.
pub const BATCH_MAX: usize = 128;
/// The payload of one message, which its last item may exceed.
pub const WINDOW_BYTES: usize = 256 << 10;
/// Enlarges a ping of netcheck and its pong, to put load on the link.
pub(super) const PADDING: &[u8] = &[0; 8 << 10];

/// A token or a password. `Debug` hides it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credential(pub String);

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credential")
    }
}

/// The first message. Later versions may only append fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hello {
    pub version: u16,
    pub token: Credential,
    /// The public key whose hash is the leaf's node id. Other leaves see only the id, so they cannot claim it.
    pub public: [u8; 32],
    pub collections: Selection,
}

/// Follows the hello, offers progress reports, and says that the leaf obeys [`Addendum::Readable`].
/// Later versions may only append fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    /// Differs for each start of the leaf, and so between copies of its data folder.
    pub(super) run: String,
    /// From the last [`Addendum::Welcome`] for this token.
    pub(super) token_actor: Option<Vec<u8>>,
    pub(super) last_push: Option<LastPush>,
}

/// The latest change that the cluster has confirmed. A restore that loses any of the leaf's work loses this change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastPush {
    pub(super) id: DocumentId,
    pub(super) change: ChangeHash,
    pub(super) actor: Vec<u8>,
    /// The time in the change.
    pub(super) wall_ms: i64,
}

/// Follows a ping, and asks the cluster to purge these actors. Later versions may only append fields.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DroppedCreations(pub(super) Vec<Creation>);

/// The actor with which a leaf has created a document.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Creation {
    pub(super) id: DocumentId,
    pub(super) actor: Vec<u8>,
}

/// Follows a message to a leaf that has sent a [`Greeting`]. Only append variants.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Addendum {
    /// After the first grant. Accepts progress reports.
    Welcome {
        /// An author of the token's document, which the leaf sends back in its next greeting. The cluster remembers the
        /// actor when it purges the token, and so can tell a purged token from one that a restore has lost.
        token_actor: Option<Vec<u8>>,
        /// This server's entry in the list of servers.
        url: String,
        /// Like [`Addendum::PushLost`], for a leaf that may not read all documents.
        is_push_lost: bool,
        /// The present run of this server, then those of other live members.
        runs: Vec<Boot>,
        /// Like [`Addendum::Readable`].
        readable: Coverage,
    },
    /// After a denial: the cluster lacks the token and has not purged it, so it was restored to an earlier state.
    TokenLost,
    /// After a pong: another running leaf has the same node key.
    Copied,
    /// After a denial of a known token: this server lacks the [`LastPush`], so the denial may predate the leaf's work.
    PushLost,
    /// After a pong: the server has handled the [`DroppedCreations`] durably.
    CreationsPurged,
    /// After each later grant: the documents that the leaf may hold. It must remove all others.
    Readable(Coverage),
    /// After a pong that is not [`Addendum::Copied`]: all members understand a change that says it keeps the deadline.
    KeepsDeadlines,
    /// After the pong to a padded ping, with which netcheck loads the link. It needs no [`Greeting`].
    Padding(Bytes),
}

/// Follows the addendum of a pong, since 0.1.4. Later versions may only append fields.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ServerState {
    /// The server holds all global writes of its cluster, apart from those of the last few seconds.
    pub(super) is_complete: bool,
}

/// A message from the leaf. The hub answers each with one [`Response`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Ping,
    /// The hub answers it with a pong.
    Report(Report),
    Login {
        name: String,
        password: Credential,
    },
    /// The digests of the leaf's records.
    Records(Vec<u64>),
    /// Asks for the contents of these buckets. The flag marks those that are empty on the leaf.
    Compare(Vec<(Bucket, bool)>),
    Pull(Vec<Pull>),
    /// Sends changes of each of these documents.
    Push(Vec<(DocumentId, Vec<Bytes>)>),
}

/// A message from the hub.
#[derive(Debug, Serialize, Deserialize)]
pub enum FromHub {
    /// Ends the session. `signs_out` is false if another server may decide differently.
    Denied {
        problem: Problem,
        cluster: ClusterId,
        signs_out: bool,
    },
    Grant(Grant),
    /// Documents and their fingerprints, or `None` if purged. At most one such message follows each request.
    Changed(Vec<(DocumentId, Option<u64>)>),
    /// The leaf has missed announcements and must compare.
    Lagged,
    Response(Response),
}

/// The answer to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Pong {
        /// The number of leaves that this server serves.
        leaves: u32,
        /// The URLs for failover, if they have changed since the last pong.
        servers: Option<Vec<String>>,
    },
    Login(Result<Login, LoginError>),
    Records {
        /// The records whose digests the leaf has not sent.
        missing: Vec<Record>,
        /// The leaf's digests that match no record. It is empty while `has_more`.
        stale: Vec<u64>,
        has_more: bool,
    },
    Compared(Vec<Contents>),
    Pulled {
        documents: Vec<Pulled>,
        /// Whether this server has the data of all members.
        is_complete: bool,
    },
    Pushed(Vec<Pushed>),
}

/// The user's current rights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub cluster: ClusterId,
    pub user: String,
    pub username: String,
    /// A digest that changes with the user's password.
    pub password_mark: String,
    /// Whether the leaf may hold any document. For a leaf of release 4847fd2, whether it may hold all.
    pub may_read: bool,
    /// The sum of the records' digests.
    pub records: u64,
}

/// The value of a system record, without its history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    pub collection: String,
    pub key: String,
    pub json: String,
    pub digest: u64,
}

/// Asks for the changes of one document that `holding` lacks.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pull {
    pub id: DocumentId,
    pub holding: Holding,
    /// The `next` of the previous export, if that was partial.
    pub resume: Option<u32>,
}

/// The answer to one [`Pull`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Pulled {
    Changes {
        heads: Vec<ChangeHash>,
        export: Export,
    },
    /// The leaf holds a purged document.
    Purged {
        /// Whether the last actor of the leaf's holding is purged too.
        with_latest_actor: bool,
    },
    Retry,
}

/// The answer to the push of one document.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pushed {
    /// This many leading changes are durable.
    Stored(usize),
    Refused(String),
    Retry,
}

/// A false digest that a leaf adds to [`Request::Records`] to receive the records of schemas too.
///
/// The leaf must ask, because a leaf of an earlier release would end its session at such a record. Asking is safe:
/// a server of an earlier release only lists this digest as stale.
pub(super) const WANTS_SCHEMAS: u64 = 0;

pub(super) fn bytes_of(changes: &[Bytes]) -> usize {
    changes.iter().map(Bytes::len).sum()
}

//! The types that a driver exchanges with the engine: requests, outputs and events.
//!
//! No call waits. A request returns an id, and an [`Event`] with that id answers it later. In the same way, the engine
//! asks for I/O with an [`Output`], and the driver answers with a [`SessionEvent`] or a [`StorageEvent`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::circuit::Step;
use crate::documents::{
    Branch, Conflict, DocumentId, Edit, EditRefused, Editor, Horizon, IdempotencyKey, Quarantine, Scope, Ttl,
};
use crate::identity::{Address, ChangeHash, ClusterId, NodeId, SessionId};
use crate::membership::{Evidence, Status};
use crate::replication::Job;
use crate::retention::Notice;
use crate::storage::{Query, Write};
use crate::time::{Instant, Wall};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);
    };
}

number!(
    /// Matches an edit with its [`Event::Edited`].
    EditId
);
number!(
    /// Matches a read or review with the [`Event`] that answers it.
    ReadId
);
number!(
    /// Matches an [`Output::Persist`] with its [`StorageEvent`].
    BatchId
);
number!(
    /// Matches an [`Output::Load`] with its [`StorageEvent`].
    LoadId
);

/// An item of the engine's one queue, from [`Engine::poll`](crate::Engine::poll).
///
/// A driver must handle [`EngineOutput::Perform`]. It may ignore the other kinds, and those of later releases.
#[derive(Debug)]
#[non_exhaustive]
pub enum EngineOutput<D> {
    /// An I/O request, or an event for the application.
    Perform(Output<D>),
    /// A [transfer](crate::Engine::transfer) between a leaf and its server has ended.
    #[non_exhaustive]
    TransferEnded {
        /// The number that the request has returned.
        transfer: u64,
        /// Whether all of it is stored.
        is_durable: bool,
    },
    /// Read rows of [`Table::Changes`](crate::Table::Changes), and answer as for [`Output::Load`]. It occurs only after
    /// [`Engine::load_in_groups`](crate::Engine::load_in_groups).
    #[doc(hidden)]
    #[non_exhaustive]
    LoadDocuments {
        /// Identifies the answer.
        load: LoadId,
        /// What to read.
        query: crate::storage::DocumentsQuery,
    },
    /// A message for the operators' log.
    Notice(Notice),
    /// A live member ignores datagrams at this address. If the name has several IP addresses, use the next one.
    Unanswered(Address),
}

/// A command for the driver. Execute these in order.
#[derive(Debug)]
pub enum Output<D> {
    /// Send a datagram. The engine copes with its loss.
    SendDatagram {
        /// The driver resolves it.
        to: Address,
        /// At most 1,200 bytes.
        bytes: Bytes,
    },
    /// Connect and handshake, then report [`SessionEvent::Opened`] or [`SessionEvent::Closed`].
    OpenSession {
        /// The id under which to report this session's events.
        session: SessionId,
        /// The driver resolves it for each attempt.
        address: Address,
    },
    /// Like [`Output::OpenSession`], over a circuit. Bytes travel in [`Output::Circuit`] and [`SessionEvent::Circuit`].
    /// The initial credit is [`CIRCUIT_WINDOW_BYTES`](crate::CIRCUIT_WINDOW_BYTES).
    OpenCircuit {
        /// The id under which to report this session's events.
        session: SessionId,
        /// The member that relays the circuit.
        carrier: NodeId,
        /// Whether this side initiates the handshake.
        opens: bool,
    },
    /// A circuit received bytes or credit, or ended.
    Circuit {
        /// The session that runs on the circuit.
        session: SessionId,
        /// What has arrived for it.
        step: Step,
    },
    /// Send a frame, in order.
    SendFrame {
        /// The session to send on. If it is closed, discard the frame.
        session: SessionId,
        /// At most 1 MiB.
        frame: Bytes,
    },
    /// Close a session. Report nothing further about it, except the end of an underlying circuit.
    CloseSession {
        /// The session to close.
        session: SessionId,
        /// The reason, for the log.
        why: &'static str,
    },
    /// Persist `writes` atomically, after all earlier batches.
    Persist {
        /// Identifies the batch in the [`StorageEvent`] that answers it.
        batch: BatchId,
        /// Groups batches that may depend on each other. After refusing a batch, storage must refuse all later ones
        /// with the same epoch.
        epoch: u32,
        /// First rewrite the recovered data: after a crash it may exist only in the page cache.
        rewrite_tail: bool,
        /// The last write to a key wins.
        writes: Vec<Write>,
    },
    /// Read a range of keys.
    Load {
        /// Identifies the request in the [`StorageEvent`] that answers it.
        load: LoadId,
        /// The range and its byte limit.
        query: Query,
    },
    /// Run this computation on any thread, and pass its result back to the engine.
    Verify(Job<D>),
    /// Pass it to the application. It needs no answer.
    Event(Event),
}

/// The driver's report on a session.
#[derive(Clone, Debug)]
pub enum SessionEvent {
    /// The peer has proved that it has the cluster key.
    Opened(crate::identity::PeerIdentity),
    /// One whole frame has arrived, decrypted and decompressed.
    Frame(Bytes),
    /// Report the bytes still queued whenever a frame leaves the queue.
    Writable {
        /// The bytes that still wait to be sent on this session.
        queued: usize,
    },
    /// The session has closed, or has failed to open.
    Closed(crate::membership::Closed),
    /// A session on a circuit wrote (within its credit), read or ended.
    Circuit(Step),
}

/// The result of a storage request.
#[derive(Debug)]
pub enum StorageEvent {
    /// The batch and all before it are durable.
    Persisted(BatchId),
    /// The batch was refused for lack of space.
    Full(BatchId),
    /// An I/O error. The engine acknowledges nothing until restart.
    Failed(BatchId),
    /// A load has read these entries, in key order.
    Loaded {
        /// The id from [`Output::Load`].
        load: LoadId,
        /// Keys with their values.
        entries: Vec<(Bytes, Bytes)>,
        /// False if the byte limit truncated the range.
        complete: bool,
    },
    /// The read failed.
    LoadFailed(LoadId),
}

/// The input of [`Engine::edit_with`](crate::Engine::edit_with).
#[derive(Clone, Debug)]
pub struct EditRequest {
    /// Its scope must be one that this node holds.
    pub document: DocumentId,
    /// What to do to the document.
    pub edit: Edit,
    /// Checked against this node's state only.
    pub precondition: Precondition,
    /// Peer acknowledgements to wait for, up to `timeout`.
    pub replicas: usize,
    /// When it expires, the edit still succeeds, with [`Edited::replicated`] false.
    pub timeout: Duration,
}

impl EditRequest {
    /// An unconditional edit that waits for no peers.
    #[must_use]
    pub fn new(document: DocumentId, edit: Edit) -> Self {
        Self { document, edit, precondition: Precondition::default(), replicas: 0, timeout: Duration::ZERO }
    }
}

/// The input of [`Engine::put_all`](crate::Engine::put_all): an [`EditRequest`] with [`Edit::Put`] for each document.
#[derive(Debug)]
#[doc(hidden)]
pub struct PutAll {
    /// The documents and their values.
    pub creations: crate::documents::Creations,
    /// Whether each edit has the precondition that its document does not exist.
    pub only_creates: bool,
    /// See [`EditRequest::replicas`].
    pub replicas: usize,
    /// See [`EditRequest::timeout`].
    pub timeout: Duration,
}

impl PutAll {
    /// The ordinary request for the document at `index`.
    pub fn take_request(&mut self, index: usize) -> EditRequest {
        let Self { only_creates, replicas, timeout, .. } = *self;
        let (document, edit) = self.creations.take_edit(index);
        let precondition = Precondition { if_match: None, if_none_match: only_creates.then_some(EtagMatch::Any) };
        EditRequest { document, edit, precondition, replicas, timeout }
    }
}

/// What an edit records besides its [`EditRequest`]. The default records nothing.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct EditOptions {
    /// The user to name in the history.
    pub editor: Option<Editor>,
    /// Identifies a request that the client may send again, to any node. If this node holds the first attempt, the
    /// edit succeeds without a change, and its preconditions are not checked again.
    pub key: Option<IdempotencyKey>,
    /// Takes effect where [`Engine::expire_documents`](crate::Engine::expire_documents) was called. A delete ignores it.
    pub ttl: Ttl,
    /// A merge patch or an increment creates a deleted document again, instead of failing with [`EditError::Gone`].
    pub recreates: bool,
    /// The driver takes the total of an increment with [`Engine::take_total`](crate::Engine::take_total).
    #[doc(hidden)]
    pub reports_total: bool,
    /// The edit merges with the writes after this horizon as if it were concurrent. A delete fails if there are any.
    #[doc(hidden)]
    pub horizon: Option<Arc<Horizon>>,
    /// The version that the client has edited.
    #[doc(hidden)]
    pub base: Option<EditBase>,
}

/// A client's name for the version that it has edited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum BaseVersion {
    /// The client had no such document.
    Absent,
    Etag(Etag),
}

/// How an edit with a base applies to the present document.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub enum EditBase {
    /// As an ordinary edit, if this is the present version. Otherwise it fails with [`EditError::BaseOutdated`].
    Present(BaseVersion),
    /// As a replay; see [`StoredDocument::rebase`](crate::transfer::StoredDocument::rebase).
    Earlier(Arc<Branch>),
}

impl BaseVersion {
    /// Whether it names the document with this etag, which is `None` if the node has no such document.
    #[must_use]
    pub fn is_present(self, etag: Option<Etag>, is_live: bool) -> bool {
        match self {
            Self::Absent => !is_live,
            Self::Etag(base) => etag == Some(base),
        }
    }
}

impl EditOptions {
    /// Options that only name an editor.
    #[must_use]
    pub fn by(editor: Option<Editor>) -> Self {
        Self { editor, ..Self::default() }
    }

    /// Sets [`EditOptions::key`].
    #[must_use]
    pub fn with_key(self, key: IdempotencyKey) -> Self {
        Self { key: Some(key), ..self }
    }
}

/// The documents that expire, as one node sees them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpiryStatus {
    /// The documents that have a deadline.
    pub expiring: usize,
    /// The documents that this node has deleted since its start.
    pub expired: u64,
    /// How long ago the first deadline passed, if that document is still there.
    pub overdue: Duration,
    /// A scope has documents with a deadline, but too few of its replicas are live to delete them.
    pub lacks_replicas: bool,
}

/// A repair that has run for some time and has more to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CatchUpStatus {
    /// The peer that it fetches from.
    pub from: NodeId,
    /// The documents fetched so far. One with a long history can count several times.
    pub documents_fetched: u64,
    /// The documents that this node is known to lack. The repair may find more.
    pub documents_left: u64,
    /// An estimate from the rate so far. `None` until a document has arrived.
    pub time_left: Option<Duration>,
}

/// The bytes that a node has exchanged with the members of one zone: those of frames, before compression.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ZoneBytes {
    /// The zone of the peers.
    pub zone: String,
    /// The bytes sent since this node's start.
    pub sent: u64,
    /// The bytes received since this node's start.
    pub received: u64,
}

/// HTTP's `If-Match` and `If-None-Match`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Precondition {
    /// The document must exist with one of these.
    pub if_match: Option<EtagMatch>,
    /// The document must not exist with one of these.
    pub if_none_match: Option<EtagMatch>,
}

/// The value of an `If-Match` or `If-None-Match` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EtagMatch {
    /// `*`: any existing document.
    Any,
    /// An existing document with one of these etags.
    OneOf(Vec<Etag>),
}

/// A hash of a document's epoch and sorted heads, equal on converged replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Etag(pub [u8; 16]);

impl std::fmt::Display for Etag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        HEXLOWER.encode_display(&self.0).fmt(f)
    }
}

impl std::fmt::Debug for Etag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for Etag {
    type Err = crate::identity::NotHex;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse::<NodeId>().map(|id| Self(id.0))
    }
}

/// A locally durable edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Edited {
    /// The document's state after the edit.
    pub etag: Etag,
    /// The document was absent or deleted.
    pub created: bool,
    /// False for a no-op.
    pub changed: bool,
    /// Peers that hold it durably.
    pub held_by: usize,
    /// Whether enough peers acknowledged in time.
    pub replicated: bool,
}

/// Why an edit failed. A failed edit has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EditError {
    /// The document belongs to another zone.
    #[error("this server is not in the document's zone")]
    NotHeldHere,
    /// The edit itself is invalid.
    #[error(transparent)]
    Refused(#[from] EditRefused),
    /// The request's [`Precondition`] does not hold.
    #[error("the document has changed")]
    Precondition {
        /// None if the document does not exist.
        current: Option<Etag>,
    },
    /// The edit needs an existing document.
    #[error("no such document")]
    NotFound,
    /// The document is deleted. [`Edit::Put`] recreates it, and so does an edit with [`EditOptions::recreates`].
    #[error("the document is deleted")]
    Gone,
    /// Reads continue. Writes resume once space is free.
    #[error("no room on this server's disk")]
    DiskFull,
    /// A write to storage has failed. The error lasts until the node restarts.
    #[error("this server's storage has failed")]
    StorageFailed,
    /// A queue is at its limit. Retry later.
    #[error("too many edits are waiting")]
    Busy,
    /// The document is damaged, or its load failed.
    #[error("the stored document cannot be read")]
    Unreadable,
    /// The node has left the cluster, or a duplicate process has fenced it.
    #[error("this server has left the cluster")]
    Left,
    /// See [`EditBase::Present`].
    #[doc(hidden)]
    #[error("the base is not the present version")]
    BaseOutdated,
}

/// What [`Engine::read_with`](crate::Engine::read_with) puts into a [`DocumentView`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct ReadOptions {
    pub value: ValueForm,
    pub conflicts: bool,
}

/// The form in which a read returns the content. A tree of values costs several times as much as their text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum ValueForm {
    Tree,
    /// A string that holds the compact JSON.
    Text,
    /// The read returns null instead of the content.
    Omitted,
}

/// A document's durable state.
#[derive(Clone, Debug, PartialEq)]
pub struct DocumentView {
    /// The etag and flags of this state.
    pub summary: Summary,
    /// The content, with the winner of each conflict.
    pub value: Value,
    /// The fields that have concurrent values. Empty unless the read asked for them.
    pub conflicts: Vec<Conflict>,
}

/// A document's index entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The document's scope, collection and key.
    pub id: DocumentId,
    /// Identifies the state. It differs after every new change.
    pub etag: Etag,
    /// Whether the entry is a tombstone.
    pub deleted: bool,
    /// A concurrent edit overrode a delete.
    pub revived: bool,
    /// Position in the local change feed.
    pub sequence: u64,
    /// The time of the last change, by its author's clock.
    pub modified: Wall,
    /// The length of the document's log.
    pub changes: u32,
}

/// Why a read has no value to return.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The document belongs to another zone.
    #[error("this server is not in the document's zone")]
    NotHeldHere,
    /// This node has no such document, or has purged it.
    #[error("no such document")]
    NotFound,
    /// The document is deleted.
    #[error("the document is deleted")]
    Gone {
        /// The tombstone's etag.
        etag: Etag,
    },
    /// A queue is at its limit. Retry later.
    #[error("too many reads are waiting")]
    Busy,
    /// The document is damaged, or its load failed.
    #[error("the stored document cannot be read")]
    Unreadable,
    /// This node lacks the requested change, which may still arrive.
    #[error("the document's history has no such change here")]
    NoVersion,
    /// The requested version needs a change that is quarantined for this reason.
    #[error("this change is in quarantine and was never applied: {0}")]
    NotApplied(Quarantine),
    /// Rebuilding the version would exceed [`VERSION_BYTES_MAX`].
    #[error("more than {VERSION_BYTES_MAX} bytes of changes lead to this version")]
    VersionTooLong,
}

/// Limits the changes that are replayed at once for an earlier version.
pub const VERSION_BYTES_MAX: usize = 16 << 20;

/// An earlier version of a document.
#[derive(Clone, Debug, PartialEq)]
pub struct VersionView {
    /// If deleted, the value before the delete.
    pub value: Value,
    /// Whether the document was deleted in this version.
    pub deleted: bool,
}

/// One change of a document's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryEntry {
    /// The change's hash, in hexadecimal.
    pub hash: String,
    /// Parent changes; empty for the first.
    pub deps: Vec<String>,
    /// The author, in hexadecimal.
    pub node: String,
    /// As passed in [`EditOptions::editor`].
    pub editor: Option<String>,
    /// The change's actor, in hexadecimal.
    pub actor: String,
    /// The change's number among those of its actor.
    pub seq: u64,
    /// Unix milliseconds, by the author's clock.
    pub time: i64,
    /// `edit` or `delete`.
    pub kind: &'static str,
    /// The size of the encoded change.
    pub bytes: usize,
    /// Why the change is not applied, if it is quarantined.
    pub quarantine: Option<String>,
    /// See [`Review::Drop`].
    pub dropped: bool,
}

impl HistoryEntry {
    /// Whether the change is a delete that the document's deadline has caused. Its editor is then `knot.expiry`.
    #[must_use]
    pub fn is_expiry(&self) -> bool {
        self.kind == "delete" && self.editor.as_deref().is_some_and(Editor::names_expiry)
    }
}

/// An action on quarantined changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Review {
    /// Revalidates one change and its descendants, or all changes, including dropped ones.
    Release(Option<ChangeHash>),
    /// Stops reporting a change locally. It remains stored, replicated and unapplied.
    Drop(ChangeHash),
}

/// The state of one change after a [`Review`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reviewed {
    /// The change that was reviewed.
    pub change: ChangeHash,
    /// Why the change is still quarantined. `None` if it was released.
    pub quarantine: Option<Quarantine>,
}

/// Why a [`Review`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReviewError {
    /// The document belongs to another zone.
    #[error("this server is not in the document's zone")]
    NotHeldHere,
    /// This node has no such document.
    #[error("no such document")]
    NotFound,
    /// The named change is unknown, or is not quarantined.
    #[error("the document has no such change in quarantine")]
    NotQuarantined,
    /// A queue is at its limit. Retry later.
    #[error("too many requests are waiting")]
    Busy,
    /// The document is damaged, or its load failed.
    #[error("the stored document cannot be read")]
    Unreadable,
    /// The result could not be stored. Retry once space is free.
    #[error("no room on this server's disk")]
    DiskFull,
    /// A write to storage has failed. The error lasts until the node restarts.
    #[error("this server's storage has failed")]
    StorageFailed,
}

/// A response or notification.
#[derive(Clone, Debug)]
pub enum Event {
    /// Answers [`Engine::edit_with`](crate::Engine::edit_with).
    Edited(EditId, Result<Edited, EditError>),
    /// Answers [`Engine::read`](crate::Engine::read).
    Read(ReadId, Result<DocumentView, ReadError>),
    /// Answers [`Engine::history`](crate::Engine::history), with the oldest change first.
    History(ReadId, Result<Vec<HistoryEntry>, ReadError>),
    /// Answers a read of an earlier version.
    Version(ReadId, Result<VersionView, ReadError>),
    /// Answers [`Engine::review`](crate::Engine::review), in the order of the log.
    Reviewed(ReadId, Result<Vec<Reviewed>, ReviewError>),
    /// A document's durable state changed.
    Changed(Summary),
    /// A member was discovered, or its status changed.
    Member(MemberChange),
    /// A member restarted at another address.
    AddressMoved {
        /// The member that moved.
        node: NodeId,
        /// Its new addresses.
        addresses: Vec<Address>,
    },
    /// Several live nodes use one name.
    NameTaken {
        /// The name that they share.
        name: String,
        /// Where those nodes are.
        addresses: Vec<Address>,
    },
    /// A change failed validation. It is stored, but not applied.
    Quarantined {
        /// The document to which the change belongs.
        document: DocumentId,
        /// The invalid change.
        change: ChangeHash,
        /// The rule that it breaks.
        why: Quarantine,
    },
    /// A peer has the key but another cluster's data. Nothing is exchanged.
    ForeignCluster {
        /// The peer.
        node: NodeId,
        /// The peer's cluster.
        theirs: ClusterId,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// This node is evicted.
    Evicted {
        /// The rejecting peer; none if the eviction is stored locally.
        by: Option<(NodeId, Option<Address>)>,
    },
    /// An evicted node tried to connect.
    EvictedCame {
        /// The evicted node.
        node: NodeId,
    },
    /// This empty node adopted a cluster's identity.
    Adopted(ClusterId),
    /// A duplicate process superseded this node, which stops writing.
    Fenced,
    /// The departure has been announced.
    LeaveDone,
    /// This node began to compare its data with a peer's.
    RepairStarted {
        /// The peer from which it fetches.
        peer: NodeId,
        /// The scope whose roots differ.
        scope: Scope,
    },
    /// Storage has failed, so the driver should stop.
    StorageFailed,
}

/// A change of one member's status in this node's view.
#[derive(Clone, Debug)]
pub struct MemberChange {
    /// The member's id.
    pub node: NodeId,
    /// The name in the member's record.
    pub name: String,
    /// The zone in the member's record.
    pub zone: String,
    /// The previous status. `None` for a new member.
    pub from: Option<Status>,
    /// The new status.
    pub to: Status,
    /// What caused the change.
    pub evidence: Evidence,
    /// When this node made the change, by its own clock.
    pub at: Instant,
}

/// Whether a peer's data matched at the last comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InSync {
    /// The roots differed.
    No {
        /// The first consecutive mismatch.
        since: Instant,
    },
    /// The roots were equal.
    Yes,
}

/// The earlier name of [`InSync`].
pub use InSync as InStep;

/// A scope's local state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ScopeStatus {
    /// Serialized as `global` or `zone:<name>`.
    #[serde(serialize_with = "as_text")]
    pub scope: Scope,
    /// Live documents, without tombstones.
    pub documents: u64,
    /// Unpurged tombstones.
    pub deleted: u64,
    /// Equal on converged servers.
    #[serde(serialize_with = "as_text")]
    pub root: RootHash,
}

/// A hash of a scope's documents and heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RootHash(pub u128);

impl std::fmt::Display for RootHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&HEXLOWER.encode(&self.0.to_be_bytes()))
    }
}

fn as_text<S: Serializer>(value: &impl std::fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

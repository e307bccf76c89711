//! The client side of the driver, the task that owns the engine.
//!
//! [`Handle`] passes each call to a part that owns its state:
//!
//! | Module | Part | Owns |
//! |---|---|---|
//! | `queues` | `Channels` | the commands, the queues of edits, and the feeds |
//! | `groups` | `BulkWindow` | the room for bulk edits in flight, which are those of `edit_group` |
//! | `causal` | `TokenWaiters` | the limit on requests that wait for a causal token |
//! | `values` | `StoredValues` | reads that bypass the engine, and the documents for the `backfill`, which stores missing values |
//! | `sizes` | `Meter` | the sizes of collections |
//!
//! The other parts in this table reach the driver through `Channels`. [`ChangeStream`], [`Conflicts`] and the backfill
//! call the methods of a handle, like any client. Only this file uses the handle's fields.
//!
//! Every single edit goes through `edits::submit`, whose public form is `edit_with`. The caller's `Submission` selects
//! the queue: system records travel as commands, in order with reads, and the documents of applications have a separate
//! queue. The handle records each edit of a request in that request's causal token. The driver then calls
//! `Engine::edit_with`, in `driver::edits`.
//!
//! A GET calls [`Handle::read_json`]. That answers with the document's stored value if the disk has one. Otherwise it
//! sends a read to the engine, as `engine/src/replication.rs` describes, and the backfill later stores the value.
//!
//! Other tasks read the engine's memory with `queries`. They use `look` for the few calls that borrow the engine
//! mutably, such as the check of a causal token, which may load a document's history.
//!
//! A [`ChangeStream`] follows this server's change feed, for the HTTP API, the web pages and the in-memory indexes
//! alike. Followers of system collections use `system_changes`, which other writes rarely wake.

mod admin_token;
mod backfill;
mod busy;
mod causal;
mod changes;
mod conflicts;
mod edits;
mod groups;
mod positions;
mod queries;
mod queues;
mod reader;
mod rights;
mod selection;
mod sizes;
mod values;

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use knot_engine::documents::{AutomergeDocument, DocumentId, Editor};
use knot_engine::membership::Status;
use knot_engine::seal::KeyRing;
use knot_engine::transfer::{Scan, Transfer};
use knot_engine::{
    ChangeHash, DocumentView, EditError, EditOptions, EditRequest, Edited, Engine, HistoryEntry, NodeId, PutAll,
    ReadError, ReadOptions, Review, ReviewError, Reviewed, StoredValue, Summary, ValueForm, ValueView, VersionView,
};
use tokio::sync::{Semaphore, SemaphorePermit, broadcast, mpsc, oneshot, watch};

pub use self::admin_token::follow_admin_token;
use self::backfill::Backfill;
#[doc(hidden)]
pub use self::busy::BusyWait;
use self::causal::TokenWaiters;
pub use self::causal::{CausalContext, CausalError, IssuedToken};
pub use self::changes::ChangeStream;
pub use self::conflicts::{Conflicted, Conflicts};
pub(crate) use self::edits::{EditAnswer, SingleEdit};
#[doc(hidden)]
pub use self::edits::{Submission, Submitted};
use self::groups::BulkWindow;
pub(crate) use self::groups::{EditGroup, GroupEdits};
pub use self::groups::{GROUP_BYTES, GROUP_EDITS, GroupOutcomes};
pub use self::positions::{Position, Runs};
use self::queues::Channels;
pub(crate) use self::queues::DriverQueues;
pub use self::reader::{Interrupt, Outbox, Reader};
pub use self::rights::Rights;
pub use self::sizes::CollectionSizes;
use self::sizes::Meter;
pub use self::values::DocumentJson;
use self::values::StoredValues;
pub(crate) use self::values::ValuePublisher;
use crate::links::Links;
use crate::netcheck::Netcheck;
use crate::storage::{Place, Storage, StoreStats};
use crate::transitions::Transitions;
use crate::tunnels::{Tunnel, TunnelError, TunnelRouter};

/// Reads the wall clock. The simulator substitutes its own.
pub type WallClock = Arc<dyn Fn() -> knot_engine::Wall + Send + Sync>;
/// The engine as the server runs it, with Automerge documents.
pub type ServerEngine = Engine<AutomergeDocument>;

/// Capacity of the command queue. Senders wait when it is full.
pub const COMMANDS_MAX: usize = 4_096;
/// Updates that a subscriber may lag behind before it loses some.
pub const FEED_EVENTS_MAX: usize = 8_192;

/// Maximum number of document values in memory for multi-document responses.
const VALUES_MAX: usize = 32;

/// A closure that runs on the driver's task.
pub type Look = Box<dyn FnOnce(&mut ServerEngine, knot_engine::Instant) + Send>;

type StorageJob = Box<dyn FnOnce(&dyn Storage) + Send>;

/// A request to the driver, mostly with the channel for its answer. The driver takes commands in order.
#[doc(hidden)]
pub enum Command {
    Edit(EditRequest, oneshot::Sender<Result<Edited, EditError>>),
    EditBy(Editor, EditRequest, oneshot::Sender<Result<Edited, EditError>>),
    Read(DocumentId, ReadOptions, oneshot::Sender<Result<DocumentView, ReadError>>),
    History(DocumentId, Range<u32>, oneshot::Sender<Result<Vec<HistoryEntry>, ReadError>>),
    Version(DocumentId, Vec<ChangeHash>, oneshot::Sender<Result<VersionView, ReadError>>),
    Review(DocumentId, Review, oneshot::Sender<Result<Vec<Reviewed>, ReviewError>>),
    Look(Look),
    Transfer(DocumentId, Transfer, oneshot::Sender<bool>),
    Storage(StorageJob),
    SetKeys(KeyRing),
    /// The flag retires the server.
    Leave(bool),
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Edit(..) => "Edit",
            Self::EditBy(..) => "EditBy",
            Self::Read(..) => "Read",
            Self::History(..) => "History",
            Self::Version(..) => "Version",
            Self::Review(..) => "Review",
            Self::Look(_) => "Look",
            Self::Transfer(..) => "Transfer",
            Self::Storage(_) => "Storage",
            Self::SetKeys(_) => "SetKeys",
            Self::Leave(_) => "Leave",
        })
    }
}

/// The node has stopped or is stopping, so it gave no answer.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the server is shutting down")]
pub struct Stopped;

/// Sends commands to the driver. Cheap to clone. Calls fail with [`Stopped`] after shutdown.
#[derive(Clone, Debug)]
pub struct Handle {
    channels: Channels,
    links: Links,
    netcheck: Netcheck,
    transitions: Transitions,
    tunnels: TunnelRouter,
    draining: Arc<OnceLock<()>>,
    rights: Rights,
    runs: Arc<OnceLock<Arc<Runs>>>,
    admin_token: Arc<watch::Sender<Option<blake3::Hash>>>,
    value_permits: Arc<Semaphore>,
    window: BulkWindow,
    meter: Arc<Meter>,
    conflicts: Conflicts,
    stored_values: Arc<StoredValues>,
    token_waiters: TokenWaiters,
}

impl Handle {
    /// Returns a handle with the ends of its channels that a driver serves.
    #[doc(hidden)]
    pub fn new() -> (Self, mpsc::Receiver<Command>, broadcast::Sender<Summary>) {
        let (channels, receiver, feed) = Channels::new();
        let handle = Self {
            channels,
            links: Links::default(),
            netcheck: Netcheck::default(),
            transitions: Transitions::default(),
            tunnels: TunnelRouter::default(),
            draining: Arc::default(),
            rights: Rights::default(),
            runs: Arc::default(),
            admin_token: Arc::default(),
            value_permits: Arc::new(Semaphore::new(VALUES_MAX)),
            window: BulkWindow::new(),
            meter: Arc::default(),
            conflicts: Conflicts::default(),
            stored_values: Arc::default(),
            token_waiters: TokenWaiters::new(),
        };
        (handle, receiver, feed)
    }

    /// Announces a shutdown: readiness checks fail, and requests are still served.
    pub fn drain(&self) {
        self.draining.get_or_init(|| ());
    }

    /// Whether [`Handle::drain`] has been called.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.get().is_some()
    }

    /// Writes a document. Returns once the edit is durable and the requested peers have acknowledged it or timed out.
    pub async fn edit_with(
        &self,
        request: EditRequest,
        options: EditOptions,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        Ok(self.submit(request, Submission::Queued(options)).await?.outcome)
    }

    /// The implementation of [`Handle::edit_with`], with the choices that only the server's own crates need.
    #[doc(hidden)]
    pub async fn submit(&self, request: EditRequest, submission: Submission) -> Result<Submitted, Stopped> {
        edits::submit(&self.channels, request, submission).await
    }

    /// Waits for room and submits independent edits in order. `bytes` is their size as JSON. All share `options`.
    ///
    /// Groups run in the order of their submission. Other requests can overtake a group until its outcomes are known.
    pub async fn edit_group(
        &self,
        options: EditOptions,
        requests: Vec<EditRequest>,
        bytes: usize,
    ) -> Result<BoxFuture<'static, GroupOutcomes>, Stopped> {
        self.window.submit(&self.channels, options, GroupEdits::Requests(requests), bytes).await
    }

    /// Like [`Handle::edit_group`], for prepared PUTs. The driver drops `locks` once all of them have an outcome.
    #[doc(hidden)]
    pub async fn put_group(
        &self,
        options: EditOptions,
        mut puts: PutAll,
        bytes: usize,
        locks: Box<dyn Any + Send>,
    ) -> Result<BoxFuture<'static, GroupOutcomes>, Stopped> {
        if !puts.only_creates {
            puts.creations = self.stored_values.compare(&self.channels, puts.creations).await?;
        }
        self.window.submit(&self.channels, options, GroupEdits::Puts(puts, locks), bytes).await
    }

    /// Adds `tokens` to `context`, and waits up to five seconds until this server durably holds what they cover.
    ///
    /// A token with the prefix `~` is awaited, but not added. An old token then takes no room from later writes.
    pub async fn await_tokens(&self, context: &CausalContext, tokens: Vec<String>) -> Result<(), CausalError> {
        self.token_waiters.await_tokens(&self.channels, context, tokens).await
    }

    /// Fails if this server no longer holds what [`Handle::await_tokens`] has waited for. It can adopt a base that lacks
    /// those writes at any moment, so call this after a read.
    #[doc(hidden)]
    pub async fn confirm_tokens(&self, context: &CausalContext) -> Result<(), CausalError> {
        causal::confirm_tokens(&self.channels, context).await
    }

    /// Returns a token that covers the tokens and the finished edits of `context`.
    pub async fn issue_token(&self, context: &CausalContext) -> Result<IssuedToken, Stopped> {
        causal::issue_token(&self.channels, context).await
    }

    /// Reads a document's current value. With `conflicts`, the view also lists its conflicting values.
    pub async fn read(&self, id: DocumentId, conflicts: bool) -> Result<Result<DocumentView, ReadError>, Stopped> {
        self.read_with(id, ReadOptions { value: ValueForm::Tree, conflicts }).await
    }

    /// Like [`Handle::read`], but returns the value as JSON. It needs the engine only if the value is not stored.
    pub async fn read_json(&self, id: DocumentId) -> Result<Result<DocumentJson, ReadError>, Stopped> {
        if let Some(stored) = self.stored_json(std::iter::once(&id)).await?.pop_front().flatten() {
            return Ok(Ok(stored));
        }

        let read = self.read_with(id, ReadOptions { value: ValueForm::Text, conflicts: false }).await?;
        Ok(read.and_then(|view| {
            let serde_json::Value::String(json) = view.value else { return Err(ReadError::Unreadable) };
            let Summary { id, etag, modified, changes, .. } = view.summary;
            self.record_miss(id);
            Ok(DocumentJson { etag, modified, json: json.into(), may_expire: true, may_conflict: changes > 1 })
        }))
    }

    /// Calls `read`, such as [`Handle::read`] or [`Handle::read_json`], and retries it while the engine is busy.
    #[doc(hidden)]
    pub async fn read_waiting<T, F>(wait: BusyWait, read: impl FnMut() -> F) -> Result<Result<T, ReadError>, Stopped>
    where
        F: Future<Output = Result<Result<T, ReadError>, Stopped>>,
    {
        busy::retry(wait, read).await
    }

    /// The stored values of the first of `ids`, in order: at least one, and up to about 64 KiB. For each `None`, call
    /// [`Handle::read_json`].
    pub async fn stored_json(
        &self,
        ids: impl Iterator<Item = &DocumentId>,
    ) -> Result<VecDeque<Option<DocumentJson>>, Stopped> {
        self.stored_values.serve(&self.channels, ids).await
    }

    /// Passes the stored values of the first of `places` to `append`, on a thread that may block, and returns `text`.
    /// It ends before a document without a stored value, and when `append` breaks.
    #[doc(hidden)]
    pub async fn copy_stored<T: Send + 'static>(
        &self,
        places: Vec<Place>,
        mut text: T,
        append: fn(&mut T, &ValueView<'_>) -> ControlFlow<()>,
    ) -> Result<T, Stopped> {
        let values = self.stored_values.clone();
        let copy = move |_: &dyn Storage| {
            values.serve_while(&places, |value| append(&mut text, value));
            text
        };
        self.channels.with_storage(copy).await
    }

    /// Stores missing values until shutdown. Without it, some reads always need the engine.
    pub async fn backfill_values(self) {
        Backfill::new(&self, &self.stored_values).run().await;
    }

    /// The store's figures for operators. `None` if the store has none, or is not open.
    #[doc(hidden)]
    #[must_use]
    pub fn store_stats(&self) -> Option<StoreStats> {
        self.stored_values.store_stats()
    }

    /// The number of documents that were read from stored values since the start.
    #[must_use]
    pub fn stored_reads(&self) -> u64 {
        self.stored_values.served()
    }

    /// Measures the stored size of each collection. Returns earlier sizes if a scan takes longer than `wait`.
    pub async fn collection_sizes(&self, wait: Duration) -> Result<Arc<CollectionSizes>, Stopped> {
        self.meter.sizes(&self.channels, wait).await
    }

    /// Lists a document's changes, oldest first.
    pub async fn history(&self, id: DocumentId) -> Result<Result<Vec<HistoryEntry>, ReadError>, Stopped> {
        self.history_part(id, 0..u32::MAX).await
    }

    /// Like [`Handle::history`], for a range of the changes. They are numbered from 0.
    pub async fn history_part(
        &self,
        id: DocumentId,
        changes: Range<u32>,
    ) -> Result<Result<Vec<HistoryEntry>, ReadError>, Stopped> {
        self.channels.ask(|answer| Command::History(id, changes, answer)).await
    }

    /// Reads a document as of `heads`.
    pub async fn version(
        &self,
        id: DocumentId,
        heads: Vec<ChangeHash>,
    ) -> Result<Result<VersionView, ReadError>, Stopped> {
        self.channels.ask(|answer| Command::Version(id, heads, answer)).await
    }

    /// Reviews quarantined changes. Returns once the result is durable.
    pub async fn review(&self, id: DocumentId, review: Review) -> Result<Result<Vec<Reviewed>, ReviewError>, Stopped> {
        self.channels.ask(|answer| Command::Review(id, review, answer)).await
    }

    /// Like [`Handle::query`], but `look` may change the engine.
    pub async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&mut ServerEngine, knot_engine::Instant) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.channels.look(look).await
    }

    /// Removes an unplaced edit or a damage report. Returns whether there was one with this number.
    pub async fn dismiss(&self, number: u64) -> Result<bool, Stopped> {
        self.look(move |engine, now| engine.dismiss(number, now)).await
    }

    /// Applies a transfer, which is a change to a document from outside the cluster's own protocols. Returns whether
    /// the whole transfer is durable.
    pub async fn transfer(&self, id: DocumentId, transfer: Transfer) -> Result<bool, Stopped> {
        self.channels.ask(|answer| Command::Transfer(id, transfer, answer)).await
    }

    /// Runs `job` on a thread that may block. It must not write the engine's rows.
    pub async fn with_storage<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Storage) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.channels.with_storage(job).await
    }

    /// Like [`Handle::with_storage`], for the methods of [`StoredDocument`](knot_engine::transfer::StoredDocument).
    pub async fn with_scan<T: Send + 'static>(
        &self,
        job: impl FnOnce(Scan<'_>) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.with_storage(|storage| job(&|query| Some(storage.scan(query).ok()?.entries))).await
    }

    /// Replaces the cluster keys and closes streams that use a removed key.
    pub async fn set_keys(&self, keys: KeyRing) -> Result<(), Stopped> {
        self.channels.send(Command::SetKeys(keys)).await
    }

    /// Leaves the cluster and stops the server. `retire` also removes it from the expected members.
    pub async fn leave(&self, retire: bool) -> Result<(), Stopped> {
        self.channels.send(Command::Leave(retire)).await
    }

    /// Future updates in sequence order, buffered up to [`FEED_EVENTS_MAX`].
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<Summary> {
        self.channels.subscribe()
    }

    /// Opens a stream of the updates after `cursor`.
    pub fn changes(&self, cursor: u64) -> ChangeStream {
        ChangeStream::new(self.clone(), cursor, self.subscribe())
    }

    /// Like [`Handle::changes`], for a follower of the `knot.` collections, which a write to another collection should
    /// not wake. Pages are complete. Live updates include all of those collections, and only a few of the others.
    pub fn system_changes(&self, cursor: u64) -> ChangeStream {
        ChangeStream::new(self.clone(), cursor, self.channels.subscribe_to_system())
    }

    /// Whether a recent live update was an expiry.
    fn was_expiry(&self, sequence: u64) -> bool {
        self.channels.was_expiry(sequence)
    }

    /// The open streams to peers, and recent connection problems.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Runs network checks from this server.
    #[must_use]
    pub fn netcheck(&self) -> &Netcheck {
        &self.netcheck
    }

    /// Opens a byte stream to another server. If it needs a relay, that one is in `within_zone`.
    pub async fn open_tunnel(&self, to: NodeId, within_zone: Option<&str>) -> Result<Tunnel, TunnelError> {
        TunnelRouter::open(self, to, within_zone).await
    }

    /// Whether a server's process has ended: it has left, or it has failed and its machine refuses connections.
    ///
    /// A server that is only silent may still run behind a partition.
    #[doc(hidden)]
    pub async fn has_stopped(&self, server: NodeId) -> Result<bool, Stopped> {
        let links = self.links().clone();
        self.query(move |engine, _| {
            let Some(member) = engine.member(&server) else { return true };
            let has_refused = member.record.addresses.iter().any(|address| links.has_just_refused(&address.0));
            member.status == Status::Left || (member.status == Status::Failed && has_refused)
        })
        .await
    }

    /// The tunnels that other servers open to this one. They are refused before the first call; later calls get `None`.
    #[must_use]
    pub fn take_tunnels(&self) -> Option<mpsc::Receiver<Tunnel>> {
        self.tunnels.take_arrivals()
    }

    pub(crate) fn tunnel_router(&self) -> &TunnelRouter {
        &self.tunnels
    }

    /// The recent status changes of members.
    #[must_use]
    pub fn transitions(&self) -> &Transitions {
        &self.transitions
    }

    /// Tells open streams when to reauthorize their readers.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// The hash of the admin token. `None` until the token file has been polled.
    pub fn admin_token(&self) -> Option<blake3::Hash> {
        *self.admin_token.borrow()
    }

    /// Replaces the admin token, and ends the streams that use the previous one.
    fn set_admin_token(&self, hash: blake3::Hash) {
        self.admin_token.send_replace(Some(hash));
        self.rights.note(Some(rights::ADMIN_TOKEN_USER));
    }

    /// Stores that this run has begun. Call it before serving the feed, so that positions survive a restart.
    pub(crate) fn record_run(&self, storage: &dyn Storage, engine: &ServerEngine) {
        self.runs.get_or_init(|| Arc::new(Runs::begin(storage, engine)));
    }

    /// The runs, or process lifetimes, that positions in the change feed refer to. If none was recorded, positions last
    /// only until a restart.
    pub fn runs(&self, engine: &ServerEngine) -> Arc<Runs> {
        self.runs.get_or_init(|| Arc::new(Runs::unrecorded(engine))).clone()
    }

    /// Reserves memory for one document value. Never hold the permit while waiting for a client.
    pub async fn value_permit(&self) -> Result<SemaphorePermit<'_>, Stopped> {
        self.value_permits.acquire().await.map_err(|_| Stopped)
    }

    /// The index of documents with conflicts. It is updated in the background, so it can lag behind writes.
    pub fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    /// Whether the node still accepts commands.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.channels.is_open()
    }

    /// Waits until the node no longer accepts commands. Subscriptions do not end by themselves while a handle exists.
    #[doc(hidden)]
    pub async fn stopped(&self) {
        self.channels.closed().await;
    }

    /// How many requests the driver has taken from all handles. A group of edits counts once.
    #[must_use]
    pub fn requests_handled(&self) -> u64 {
        self.channels.requests_handled()
    }

    /// Creates the queues that only a driver serves, and returns its ends. Call it before cloning the handle.
    pub(crate) fn open_queues(&mut self) -> DriverQueues {
        self.channels.open_queues()
    }

    pub(crate) fn value_publisher(&self, storage: Arc<dyn Storage>) -> ValuePublisher {
        self.stored_values.publisher(storage)
    }

    /// Like [`Handle::stored_json`], but the values do not count as served.
    async fn look_up_values(
        &self,
        ids: impl Iterator<Item = &DocumentId>,
    ) -> Result<VecDeque<Option<StoredValue>>, Stopped> {
        self.stored_values.find(&self.channels, ids).await
    }

    /// Reads a document through the engine.
    async fn read_with(
        &self,
        id: DocumentId,
        options: ReadOptions,
    ) -> Result<Result<DocumentView, ReadError>, Stopped> {
        self.channels.ask(|answer| Command::Read(id, options, answer)).await
    }

    /// Tells the backfill that the engine has read a document that may lack a stored value.
    fn record_miss(&self, id: DocumentId) {
        self.stored_values.record_miss(id);
    }
}

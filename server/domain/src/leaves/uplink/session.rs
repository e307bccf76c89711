//! The leaf's session with the *hub*, which is the cluster server's end. Each turn of its loop does a bounded step of
//! every task, so a long transfer delays no revocation:
//!
//! | Task | Job |
//! |---|---|
//! | grant | applies the user's rights, which the hub sends, and has the [`Mirror`] copy the user's records |
//! | queue | queues local edits, and the changes that the hub has *announced*, in the [`Backlog`] |
//! | [`Resend`] | sends the changes that the leaf has kept while its user was deactivated |
//! | compare | finds all other differences, by comparing sums over *buckets*, which are ranges of name hashes |
//! | [`Backlog`] | pulls and pushes one batch of documents |
//! | [`Checkpoint`] | finds a moment whose writes both sides have exchanged |
//! | [`Lag`] | tells the engine and the status whether the leaf keeps up with a complete server |
//! | ping | tests the link, and lets the hub announce more: it announces only once after each request |
//!
//! The leaf is *in doubt* from a sign that the cluster was restored from a backup until its next complete sync. A *run*
//! is one start of a server; an unknown run may be a restored one.
//!
//! The status has two times, for `knot wait`. At `agreed_at`, both sides held the same documents. All writes from
//! before `confirmed_at` have been exchanged, so that time advances even while new writes arrive.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use knot_engine::Summary;
use knot_engine::documents::DocumentId;
use knot_engine::knob;
use knot_node::handle::{ServerEngine, Stopped};
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::checkpoint::Checkpoint;
use super::connection::{Connection, Ended, unexpected};
use super::creations;
use super::documents::Backlog;
use super::lag::Lag;
use super::mirror::Mirror;
use super::reason::Reason;
use super::resend::Resend;
use super::store::Store;
use crate::accounts::{AccountError, Secret};
use crate::leaves::catalog::{Bucket, Catalog, CatalogEntry, fingerprint};
use crate::leaves::link::HEARTBEAT;
use crate::leaves::roster::Report;
use crate::leaves::selection::{Selection, SyncSet};
use crate::leaves::status::{Login, LoginError, Problem, Warning};
use crate::leaves::wire::{BATCH_MAX, Credential, Request, Response};
use crate::marks::sometimes;

/// After a crash, the stored last contact is at most this old.
const CONTACT_SAVE_INTERVAL_MS: u64 = 60_000;
/// A periodic comparison finds the differences that no announcement reports, such as local damage.
const COMPARE_INTERVAL: Duration = Duration::from_secs(600);
/// How often a busy session counts the unsent changes for the status.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
/// A backlog without progress for this long causes a warning, or ends the session if changes are unsent.
const STALLED_AFTER: Duration = Duration::from_secs(90);
/// Replaces [`HEARTBEAT`] if the hub reports the progress of transfers (`has_progress`).
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces the link's longer limit with such a hub. It applies only after the first complete sync, so that a link that
/// stalls for longer still gets every transfer through.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// Beyond this many noted updates, the session checks all documents instead.
const EDITED_MAX: usize = 8_192;
/// The hub answers no comparison while the user has lost a right and the new grant is still on its way.
const FORBIDDEN_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct LoginRequest {
    pub(super) name: String,
    pub(super) password: Secret,
    pub(super) answer: oneshot::Sender<Result<Login, LoginError>>,
}

/// A running comparison of the leaf's documents with the server's.
struct Comparison {
    /// The leaf's documents when the comparison began.
    catalog: Catalog,
    /// The buckets that are left to compare.
    buckets: Vec<Bucket>,
}

pub(super) struct UplinkSession<'a> {
    store: &'a Store,
    connection: Connection,
    /// The collections that the first message of the session has named.
    selection: Selection,
    mirror: Mirror,
    resend: Resend,
    backlog: Backlog<'a>,
    checkpoint: Checkpoint,
    lag: Lag,
    edits: broadcast::Receiver<Summary>,
    /// Local updates to check for unsent changes. `None` checks all documents.
    edited: Option<Vec<DocumentId>>,
    comparison: Option<Comparison>,
    /// Whether a comparison has finished under the current rights.
    has_compared: bool,
    compare_at: Instant,
    ping_at: Instant,
    count_unsent_at: Instant,
    /// Whether the session has ever run out of work.
    pub(super) has_synced: bool,
    /// The number of leaves on the server, as of the last pong.
    pub(super) leaves: u32,
}

impl<'a> UplinkSession<'a> {
    pub(super) async fn new(
        store: &'a Store,
        connection: Connection,
        selection: Selection,
    ) -> Result<Self, AccountError> {
        let node = store.handle().node_id().await?;
        Ok(Self {
            store,
            connection,
            mirror: Mirror::load(store).await?,
            resend: Resend::default(),
            backlog: Backlog::new(store, node, selection.clone()),
            checkpoint: Checkpoint::default(),
            lag: Lag::new(Instant::now()),
            selection,
            has_compared: false,
            edits: store.handle().subscribe(),
            edited: None,
            comparison: None,
            compare_at: Instant::now(),
            ping_at: Instant::now(),
            count_unsent_at: Instant::now(),
            has_synced: false,
            leaves: 0,
        })
    }

    /// Takes steps until the session ends. Between two steps, it passes on logins and reports, and sleeps if it is
    /// idle.
    pub(super) async fn run(
        &mut self,
        server: &str,
        mut reports: watch::Receiver<Report>,
        logins: &mut mpsc::Receiver<LoginRequest>,
    ) -> Result<Infallible, Ended> {
        self.begin(server, &mut reports).await?;

        loop {
            let is_busy = self.step().await?;
            if self.store.state.selection() != self.selection {
                // Only the first message of a session names the collections, so reconnect. This counts as a session
                // that has worked, which resets the backoff.
                self.has_synced = true;
                return Err(Stopped.into());
            }
            if !is_busy && self.is_stalled() && self.has_unsent_changes() {
                return Err(Problem::Stalled.into());
            }

            let wake_at = self.backlog.retry_at.map_or(self.ping_at, |at| at.min(self.ping_at));
            tokio::select! {
                biased;
                Some(login) = logins.recv() => self.login(login).await?,
                Ok(()) = reports.changed() => self.report(&mut reports).await?,
                // No request is open, so a response is an error.
                received = self.connection.receive() => if received?.is_some() {
                    return Err(unexpected());
                },
                () = std::future::ready(()), if is_busy => {}
                edit = self.edits.recv() => self.note_edit(edit.ok()),
                () = self.store.ping.notified() => self.ping_at = Instant::now(),
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Reports to the server, completes what an earlier session has left, and shows the leaf as online.
    async fn begin(&mut self, server: &str, reports: &mut watch::Receiver<Report>) -> Result<(), Ended> {
        sometimes!("leaf connected");
        // The last confirmation may hold only for another server.
        self.store.monitor.observed().confirmed_at = None;
        self.report(reports).await?;
        self.apply_grant().await?;

        creations::report_dropped(self.store, &mut self.connection).await?;
        for id in self.store.state.get().replaced {
            self.backlog.add(id);
        }

        tracing::info!(server, user = self.connection.grant.username, "this leaf is online");
        self.store.monitor.update(|status| {
            status.online = true;
            status.offline_since = None;
            status.problem = None;
            server.clone_into(&mut status.server);
        });
        Ok(())
    }

    /// Does a bounded step of every task. Returns whether more work may be due.
    async fn step(&mut self) -> Result<bool, Ended> {
        sometimes!("grant changed", self.connection.is_grant_new);
        if self.connection.is_grant_new {
            self.apply_grant().await?;
        }
        if self.ping_at <= Instant::now() && self.backlog.retry_at.is_none() && self.has_unsent_changes() {
            // A change counts as unsent again if a full disk has refused to store its confirmation. No event reports
            // that, so check all documents.
            self.edited = None;
        }

        if self.connection.must_compare || !self.connection.changed.is_empty() {
            self.lag.handle_announcement(Instant::now());
        }
        self.queue_changed().await?;
        self.lag.publish(self.store, self.backlog.len()).await?;
        if let Some(at) = self.connection.announced_until
            && self.knows_all_differences()
        {
            self.checkpoint.begin(at, &self.backlog);
        }

        let has_worked = self.transfer().await?;
        if let Some(at) = self.checkpoint.take_reached(&self.backlog) {
            self.lag.handle_checkpoint(at);
            self.confirm(at).await?;
        }
        let all_announced_at = self.ping_if_due(has_worked).await?;

        if !has_worked {
            // List the late edits that cannot be replayed. The others need another pull of their documents.
            for id in self.store.refused.refuse_unplaced(|_| None).await? {
                self.backlog.defer(id);
            }
        }
        if !has_worked || self.count_unsent_at <= Instant::now() {
            self.count_unsent_at = Instant::now() + COUNT_INTERVAL;
            self.store.monitor.count_waiting().await?;
            self.note_fetched().await?;
        }

        let Connection { is_grant_new, changed, must_compare, may_hold_back, .. } = &self.connection;
        let is_busy = has_worked || *is_grant_new || *must_compare || *may_hold_back || !changed.is_empty();
        if !is_busy && self.backlog.retry_at.is_none() {
            self.lag.handle_idle();
        }
        self.lag.publish(self.store, self.backlog.len()).await?;

        if !is_busy && !self.has_synced {
            self.has_synced = true;
            sometimes!("leaf caught up");
        }
        if self.has_synced && self.connection.link.has_progress {
            self.connection.response_timeout = RESPONSE_TIMEOUT;
        }
        self.publish_status(is_busy, all_announced_at).await?;
        Ok(is_busy)
    }

    /// Resends, compares and syncs one batch each. Returns whether there was work.
    ///
    /// Any request can bring a new grant. That ends the step, because documents must not arrive under a grant that is
    /// not stored yet.
    async fn transfer(&mut self) -> Result<bool, Ended> {
        if self.connection.is_grant_new {
            return Ok(true);
        }
        let has_resent = self.resend.advance(self.store, &mut self.connection, &mut self.backlog).await?;

        if self.connection.is_grant_new {
            return Ok(true);
        }
        let has_compared_batch = self.compare().await?;

        if self.connection.is_grant_new {
            return Ok(true);
        }
        let has_transferred = self.backlog.advance(&mut self.connection).await?;
        Ok(has_resent || has_compared_batch || has_transferred)
    }

    /// Pings if it is time, or if the hub waits for a request or may have more to announce. Returns the time of a ping
    /// whose pong proves that all earlier changes were announced.
    async fn ping_if_due(&mut self, has_worked: bool) -> Result<Option<Instant>, Ended> {
        let now = Instant::now();
        // After an announcement, the hub holds back further ones until the next request (`owes_request`). At any other
        // time, it announces every earlier change before its pong.
        let proves_all_announced = self.ping_at <= now && !self.connection.owes_request;
        let awaits_announcement = self.connection.may_hold_back && !has_worked;
        if self.connection.owes_request || proves_all_announced || awaits_announcement {
            self.ping(&Request::Ping).await?;
        }
        Ok(proves_all_announced.then_some(now))
    }

    /// Updates the status and the warnings at the end of a step.
    async fn publish_status(&mut self, is_busy: bool, all_announced_at: Option<Instant>) -> Result<(), Ended> {
        let sent = std::mem::take(&mut self.connection.link.bytes_sent);
        let received = std::mem::take(&mut self.connection.link.bytes_received);

        let is_idle = !is_busy && self.backlog.retry_at.is_none() && !self.has_unsent_changes();
        let is_behind = self.backlog.retry_at.is_some() && self.is_stalled();
        self.store.monitor.set_warning(Warning::Behind, is_behind);

        let is_synced = is_idle && self.on_idle().await?;
        if is_synced && all_announced_at.is_some() {
            self.store.monitor.observed().agreed_at = all_announced_at;
        }
        self.store.monitor.update(|status| {
            status.synced = is_synced && status.waiting == 0;
            status.bytes_sent += sent;
            status.bytes_received += received;
        });
        Ok(())
    }

    fn has_unsent_changes(&self) -> bool {
        self.store.monitor.status().waiting > 0
    }

    fn is_stalled(&self) -> bool {
        self.backlog.progress_at.elapsed() > STALLED_AFTER
    }

    /// Whether the backlog has every document that differs, apart from unannounced ones.
    fn knows_all_differences(&self) -> bool {
        // A comparison that was running when the leaf missed announcements is followed by another.
        let is_comparison_due = self.connection.must_compare || self.compare_at <= Instant::now();
        let is_compared = self.has_compared && self.comparison.is_none() && !is_comparison_due;
        is_compared
            && !self.connection.is_grant_new
            && self.resend.is_done()
            && self.selection == *self.store.state.configured()
    }

    /// Notes that both sides have the writes from before `at`, unless the leaf has had late edits since. A late edit is
    /// in no backlog until it is replayed or listed as refused.
    async fn confirm(&mut self, at: Instant) -> Result<(), Stopped> {
        let has_late_edits = move |engine: &ServerEngine, now: knot_engine::Instant| {
            let then = now.as_micros().saturating_sub(at.elapsed().as_micros().try_into().unwrap_or(u64::MAX));
            engine.history_status(now).unplaced > 0
                || engine.has_awaited_replay_since(knot_engine::Instant::from_micros(then))
        };
        if !self.store.handle().query(has_late_edits).await? {
            sometimes!("leaf confirmed");
            self.store.monitor.observed().confirmed_at = Some(at);
        }
        Ok(())
    }

    /// Nothing is left to transfer. Returns whether the leaf now holds exactly its configured collections.
    async fn on_idle(&mut self) -> Result<bool, Ended> {
        let store = self.store;
        if !self.connection.grant.may_read {
            return Ok(self.selection.patterns().is_empty());
        }

        // The cluster now holds all that the leaf holds, which settles any doubt.
        let was_in_doubt = store.state.inspect(|saved| saved.is_in_doubt);
        let runs = self.connection.runs.clone();
        let outcome = store
            .state
            .save(|saved| {
                saved.is_in_doubt = false;
                saved.synced_runs = runs;
            })
            .await;
        // With outdated runs, the leaf only lists more edits as refused. A failure to save them is thus harmless.
        if was_in_doubt {
            outcome?;
        }

        if self.selection == *store.state.configured() {
            return Ok(true);
        }
        // The collections that are no longer configured have no unsent changes left, so their copies can go.
        store.removal.keep_only(store.state.configured().clone(), Some(&Reason::Deselected)).await?;
        Ok(false)
    }

    /// Allows reads and writes of the collections whose documents have all arrived.
    async fn note_fetched(&mut self) -> Result<(), Ended> {
        if self.has_compared && !self.store.state.inspect(|saved| saved.has_fetched_all(&self.selection)) {
            let incomplete: BTreeSet<&str> = self.backlog.awaited.iter().map(DocumentId::collection).collect();
            self.store.state.note_fetched(&self.selection, incomplete.into_iter().map(str::to_owned).collect()).await?;
        }
        Ok(())
    }

    /// Stores the user's current rights, and adjusts the leaf's documents and records to them.
    async fn apply_grant(&mut self) -> Result<(), Ended> {
        self.connection.is_grant_new = false;
        let store = self.store;
        let grant = self.connection.grant.clone();
        store.monitor.note_password_mark(&grant.password_mark);

        let user = Some(grant.user);
        let mark = Some(grant.password_mark);

        store
            .state
            .save(|saved| {
                saved.cluster = Some(grant.cluster);
                saved.user.clone_from(&user);
                saved.password_mark.clone_from(&mark);
                saved.is_unreadable = !grant.may_read;
            })
            .await?;
        store.state.configure_engine().await?;
        let has_selection = !store.state.configured().patterns().is_empty();
        store.monitor.set_warning(Warning::Unreadable, !grant.may_read && has_selection);

        self.remove_unreadable().await?;
        self.mirror.sync(store, &mut self.connection).await?;
        store.monitor.update(|status| {
            status.signed_out = false;
            status.user = user;
            status.password_mark = mark;
        });
        Ok(())
    }

    /// Removes the documents that the grant does not allow. A comparison under other rights no longer counts.
    async fn remove_unreadable(&mut self) -> Result<(), Ended> {
        let store = self.store;
        if self.connection.grant.may_read {
            let readable = &self.connection.readable;
            if store.removal.restrict(readable).await? {
                self.comparison = None;
                self.has_compared = false;
                self.compare_at = Instant::now();
                self.backlog.awaited.retain(|id| readable.contains(id.collection(), id.key()));
            }
            store.removal.keep_only(self.selection.clone(), Some(&Reason::Deselected)).await?;
        } else {
            self.comparison = None;
            self.has_compared = false;
            self.backlog.awaited.clear();
            store.removal.keep_only(Selection::default(), Some(&Reason::Unreadable)).await?;
        }
        Ok(())
    }

    /// Notes a local update. After missed updates (`None`) or too many, the session checks all documents.
    fn note_edit(&mut self, edit: Option<Summary>) {
        match (edit, &mut self.edited) {
            (Some(summary), Some(edited)) if edited.len() < knob!("leaf_edited", EDITED_MAX) => edited.push(summary.id),
            _ => self.edited = None,
        }
    }

    /// Queues local edits, and announced documents that differ.
    async fn queue_changed(&mut self) -> Result<(), Ended> {
        for _ in 0..self.edits.len() {
            match self.edits.try_recv() {
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
                edit => self.note_edit(edit.ok()),
            }
        }

        let edited = self.edited.replace(Vec::new());
        let announced = std::mem::take(&mut self.connection.changed);
        let due = self.store.handle().query(move |engine, _| due_documents(engine, edited, announced)).await?;
        for id in due {
            self.backlog.add(id);
        }
        Ok(())
    }

    /// Compares one batch of buckets, and queues the documents that differ. Returns false if no comparison is running.
    async fn compare(&mut self) -> Result<bool, Ended> {
        if std::mem::take(&mut self.connection.must_compare) {
            self.compare_at = Instant::now();
        }
        let readable = self.connection.readable.clone();
        let synced = SyncSet { selection: &self.selection, readable: &readable, access: None };
        if self.comparison.is_none() && self.compare_at <= Instant::now() {
            self.compare_at = Instant::now() + COMPARE_INTERVAL;
            self.comparison = Some(Comparison::begin(self.store, synced).await?);
        }

        let Some(Comparison { catalog, mut buckets }) = self.comparison.take() else { return Ok(false) };
        if !self.connection.grant.may_read {
            return Ok(false);
        }

        let mut asked = buckets.split_off(buckets.len().saturating_sub(knob!("leaf_batch", BATCH_MAX)));
        let request =
            Request::Compare(asked.iter().map(|bucket| (*bucket, catalog.is_empty(synced, *bucket))).collect());
        let Response::Compared(answers) = self.connection.ask(&request).await? else { return Err(unexpected()) };
        if answers.is_empty() {
            sleep(FORBIDDEN_PAUSE).await;
        }

        // The answers may cover only the first buckets.
        buckets.extend(asked.drain(answers.len().min(asked.len())..));
        for (bucket, theirs) in asked.into_iter().zip(answers) {
            let differences = catalog.compare(synced, bucket, theirs);
            buckets.extend(differences.buckets);
            for id in differences.documents {
                if synced.contains(&id) && !self.store.state.inspect(|saved| saved.has_fetched(id.collection())) {
                    self.backlog.awaited.insert(id.clone());
                }
                self.backlog.add(id);
            }
        }

        if buckets.is_empty() {
            self.has_compared = true;
        } else {
            self.comparison = Some(Comparison { catalog, buckets });
        }
        Ok(true)
    }

    async fn report(&mut self, reports: &mut watch::Receiver<Report>) -> Result<(), Ended> {
        let report = reports.borrow_and_update().clone();
        self.ping(&Request::Report(report)).await
    }

    /// Sends a ping or a report, and stores the news of its pong.
    async fn ping(&mut self, request: &Request) -> Result<(), Ended> {
        let sent_at = Instant::now();
        let Response::Pong { leaves, servers } = self.connection.ping(request).await? else { return Err(unexpected()) };
        let now = self.store.clock.now();
        self.store.monitor.observed().last_contact = Some(now);
        self.store.monitor.set_warning(Warning::Copied, self.connection.is_copied);

        // `keeps_deadlines` says that all members understand changes that keep a deadline. A pong has no room for that
        // if it reports another leaf with this node key (`is_copied`), so the stored value then stays.
        let keeps_deadlines = self.connection.keeps_deadlines;
        if !self.connection.is_copied && self.store.state.inspect(|saved| saved.keeps_deadlines) != keeps_deadlines {
            self.store.state.save(|saved| saved.keeps_deadlines = keeps_deadlines).await.ok();
            self.store.state.configure_engine().await?;
        }

        let interval = if self.connection.link.has_progress { PING_INTERVAL } else { HEARTBEAT };
        self.leaves = leaves;
        self.ping_at = Instant::now() + interval;
        self.lag.handle_pong(self.connection.is_server_complete, sent_at + interval, Instant::now());

        if let Some(servers) = servers {
            self.store.monitor.update(|status| status.servers.clone_from(&servers));
            self.store.state.save(|saved| saved.servers = servers).await?;
        }
        if self.store.state.get().last_contact.is_none_or(|at| at.abs_diff(now) > CONTACT_SAVE_INTERVAL_MS) {
            self.store.state.save(|saved| saved.last_contact = Some(now)).await.ok();
        }
        Ok(())
    }

    async fn login(&mut self, LoginRequest { name, password, answer }: LoginRequest) -> Result<(), Ended> {
        let request = Request::Login { name, password: Credential(password.reveal().to_owned()) };
        let Response::Login(outcome) = self.connection.ask(&request).await? else { return Err(unexpected()) };
        if let Ok(login) = &outcome {
            // The grant for a new password may still be on its way.
            self.connection.grant.password_mark.clone_from(&login.password_mark);
            self.apply_grant().await?;
        }
        let _ = answer.send(outcome);
        Ok(())
    }
}

impl Comparison {
    async fn begin(store: &Store, synced: SyncSet<'_>) -> Result<Self, Stopped> {
        let mut catalog = Catalog::default();
        let add = |summary: Summary| {
            if synced.contains(&summary.id) {
                catalog.set(&CatalogEntry::new(summary));
            }
        };
        store.rows.for_each_document(add).await?;
        Ok(Self { catalog, buckets: vec![Bucket::default()] })
    }
}

/// The documents to sync: those with unsent changes, and those whose `announced` fingerprints differ from the leaf's.
/// `edited` names the local updates to check, and `None` stands for all documents.
fn due_documents(
    engine: &ServerEngine,
    edited: Option<Vec<DocumentId>>,
    announced: Vec<(DocumentId, Option<u64>)>,
) -> Vec<DocumentId> {
    let mut due = edited.unwrap_or_else(|| engine.unsent().keys().cloned().collect());
    due.retain(|id| engine.unsent().contains_key(id));

    for (id, theirs) in announced {
        let ours = engine.summary(&id).map(|summary| fingerprint(summary.etag));
        if ours != theirs || engine.unsent().contains_key(&id) {
            due.push(id);
        }
    }
    due
}

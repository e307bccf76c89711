//! The leaf's end: connects, fails over and signs out.
//!
//! [`Uplink::run`] tries the cluster's servers in turn, and runs a [`session`] with the first that admits the leaf. If
//! the cluster withdraws the leaf's access, the leaf *signs out*: it removes the cluster's data.
//!
//! A cluster that was restored from a backup may have lost changes that it had confirmed. At any sign of a restore, the
//! leaf is *in doubt* until its next complete sync. Before it removes a document, it then lists even its confirmed
//! edits as refused, because it may hold their last copy.
//!
//! To find such signs, the leaf's [`Greeting`] names its last confirmed push, and the *token actor*, an author of its
//! API token's record. A cluster that lacks the token without having purged that actor has lost it.
//!
//! [`Uplink`] also gives the rest of the server the leaf's status and its refused changes. An *entry* is one numbered
//! refused change, and its *additions* are what it has added to counters and arrays. A collection is *fetched* once its
//! first sync is complete.
//!
//! The module `mirror` keeps the leaf's read-only copies of records, such as its user and the templates.

mod checkpoint;
mod connection;
mod creations;
mod documents;
mod lag;
mod mirror;
mod probe;
mod reason;
mod receipt;
mod resend;
mod session;
mod store;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use knot_engine::Random;
use knot_engine::documents::DocumentId;
use knot_node::handle::{ServerEngine, Stopped};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub use self::connection::Dial;
use self::connection::{Connection, Ended};
pub use self::probe::{Sustained, check, hold, sustain};
use self::reason::Reason;
pub use self::receipt::Receipt;
use self::session::{LoginRequest, UplinkSession};
use self::store::Store;
use super::link::timed_out;
use super::roster::{LeafSpace, Report};
use super::selection::Selection;
use super::status::{Login, LoginError, Problem, Progress, RefusedChange, RefusedEdit, Status, Warning};
use super::wire::Greeting;
use crate::accounts::authentication::leaf_logins::LeafLogins;
use crate::accounts::{AccountError, Refusal, Secret};
use crate::clock::Clock;
use crate::marks::sometimes;
use crate::records::store::RecordStore;

const BACKOFF_MIN_MS: u64 = 500;
const BACKOFF_MAX_MS: u64 = 30_000;
/// Each leaf of the last server adds this to the backoff, so that their reconnects are spread out.
const BACKOFF_PER_LEAF_MS: u64 = 10;
/// After a failover, the leaf tests the configured server this often.
const RETURN_INTERVAL: Duration = Duration::from_secs(300);
/// While another server does not answer, the leaf tests the configured server this often.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
const LOGINS_MAX: usize = 16;
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// A longer step of the wall clock means that the machine slept.
const SUSPEND_GAP_MS: i64 = 20_000;
/// A session that lasted this long resets the backoff, as does a complete sync.
const HEALTHY_SESSION: Duration = Duration::from_secs(30);

/// A day less than it takes for an unused token to expire.
const RECENT_CONTACT_MS: u64 = 13 * 24 * 3_600_000;

/// The settings of `[server.origin]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The URL of the preferred cluster server. After a failover, the leaf returns to it.
    pub server: String,
    /// An API token with the scope "Connect a leaf". The leaf acts as this token's user.
    pub token: Secret,
    /// The collections to hold and sync.
    pub collections: Selection,
}

/// Keeps a leaf in sync with its cluster.
pub struct Uplink {
    origin: Origin,
    dial: Dial,
    store: Store,
    report: watch::Sender<Report>,
    is_ready: watch::Sender<bool>,
    logins: mpsc::Sender<LoginRequest>,
    /// The logins on this leaf, which a sign-out ends.
    local_logins: OnceLock<Arc<LeafLogins>>,
    /// Held while connected, and by [`Uplink::disconnect`]. The session takes the requests of `logins` from it.
    session_lock: Mutex<mpsc::Receiver<LoginRequest>>,
    /// Ends the current session or attempt, so that `session_lock` becomes free.
    interrupt: Notify,
    /// Ends the pause between two attempts.
    retry: Notify,
}

/// How the pause before the next attempt changes.
enum Backoff {
    /// No server has worked.
    Grow,
    /// The pause starts over. It is spread out for so many leaves, which may all have lost the same server.
    Reset { leaves: u32 },
}

impl Backoff {
    /// The longest pause that follows one of at most `last_ms`.
    fn next_ms(&self, last_ms: u64) -> u64 {
        let next_ms = match self {
            Self::Grow => last_ms * 3 / 2,
            Self::Reset { leaves } => BACKOFF_MIN_MS + BACKOFF_PER_LEAF_MS * u64::from(*leaves),
        };
        next_ms.min(BACKOFF_MAX_MS)
    }
}

impl Uplink {
    pub(crate) fn from_parts(
        records: &Arc<RecordStore>,
        clock: &Arc<Clock>,
        origin: Origin,
        dial: Dial,
        report: Report,
    ) -> Arc<Self> {
        let (logins, requests) = mpsc::channel(LOGINS_MAX);
        Arc::new(Self {
            store: Store::new(records, clock, origin.collections.clone(), origin.server.clone()),
            origin,
            dial,
            report: watch::Sender::new(report),
            is_ready: watch::Sender::default(),
            logins,
            local_logins: OnceLock::new(),
            session_lock: Mutex::new(requests),
            interrupt: Notify::new(),
            retry: Notify::new(),
        })
    }

    /// Loads the stored state, and then keeps the leaf in sync. Spawn it once.
    pub async fn run(self: Arc<Self>) {
        let loaded = self.store.load(&self.origin.server, &self.origin.token.digest()).await;
        self.is_ready.send_replace(true);
        if let Err(error) = loaded {
            return self.show_problem(error.into());
        }

        tokio::select! {
            biased;
            _ = self.store.monitor.follow_edits() => {}
            _ = self.store.removal.erase_removed() => {}
            () = Box::pin(self.stay_connected()) => {}
        }
    }

    /// Waits until the status reflects the stored state.
    pub async fn ready(&self) {
        let _ = self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await;
    }

    /// The latest status. [`Uplink::refresh`] brings its count of unsent changes up to date.
    pub fn status(&self) -> Status {
        self.store.monitor.status().clone()
    }

    /// Waits until the status accounts for every acknowledged write.
    pub async fn refresh(&self) -> Result<(), Stopped> {
        self.ready().await;
        self.store.monitor.count_waiting().await
    }

    /// What the user should correct now. A leaf can have warnings while it is online.
    pub fn warnings(&self) -> Vec<Warning> {
        self.store.monitor.observed().warnings.clone()
    }

    /// The time since the leaf and its server were last known to hold the same documents.
    pub fn agreed_ago(&self) -> Option<Duration> {
        self.store.monitor.observed().agreed_at.map(|at| at.elapsed())
    }

    /// The time since the latest moment whose writes the leaf and its server have exchanged, or the cluster has
    /// refused. Unlike [`Uplink::agreed_ago`], it keeps up while either side keeps writing.
    #[doc(hidden)]
    pub fn confirmed_ago(&self) -> Option<Duration> {
        self.store.monitor.observed().confirmed_at.map(|at| at.elapsed())
    }

    /// How well the leaf keeps up with its cluster. `None` while it is offline.
    #[doc(hidden)]
    pub fn progress(&self) -> Option<Progress> {
        self.store.monitor.observed().progress
    }

    /// Whether every selected collection can be read and written.
    pub fn has_fetched(&self) -> bool {
        self.store.state.inspect(|saved| saved.has_fetched_all(self.store.state.configured()))
    }

    /// Refuses access to a global collection that is selected but not fetched, where a missing document may well
    /// exist. If the cluster has withdrawn the collection, only writes are refused.
    pub async fn ensure_fetched(&self, collection: &str, is_write: bool) -> Result<(), Refusal> {
        self.ready().await;
        let (has_fetched, may_read_nothing) =
            self.store.state.inspect(|saved| (saved.has_fetched(collection), saved.is_unreadable));
        if has_fetched || !self.store.state.selection().matches(collection) {
            return Ok(());
        }

        let is_withdrawn = may_read_nothing || self.store.monitor.status().signed_out;
        if is_withdrawn && !is_write { Ok(()) } else { Err(Refusal::NotFetched(collection.to_owned())) }
    }

    /// Like [`Uplink::ensure_fetched`], for a read of all collections.
    pub async fn ensure_all_fetched(&self) -> Result<(), Refusal> {
        self.ready().await;
        let is_withdrawn =
            self.store.state.inspect(|saved| saved.is_unreadable) || self.store.monitor.status().signed_out;
        let patterns = self.store.state.configured().patterns();
        if self.has_fetched() || is_withdrawn || patterns.is_empty() {
            return Ok(());
        }
        Err(Refusal::NotFetched(patterns.join(", ")))
    }

    /// Refuses access to a document between the removal of a refused version and the arrival of the cluster's.
    /// That takes one round trip, so it waits while the leaf is online.
    pub async fn ensure_replaced(&self, id: &DocumentId) -> Result<(), Refusal> {
        let mut verdicts = self.store.monitor.verdicts();
        let deadline = Instant::now() + REPLACEMENT_TIMEOUT;
        while self.store.state.inspect(|saved| saved.replaced.contains(id)) {
            if !self.status().online || !matches!(timeout_at(deadline, verdicts.changed()).await, Ok(Ok(()))) {
                return Err(Refusal::NotFetched(format!("{}/{}", id.collection(), id.key())));
            }
        }
        Ok(())
    }

    pub(super) fn last_contact(&self) -> Option<i64> {
        self.store.monitor.last_contact()
    }

    /// Whether the leaf has signed out, or has failed to store a sign-out that the cluster demands.
    pub(super) fn has_lost_access(&self) -> bool {
        let is_withdrawn = self.store.monitor.observed().is_withdrawn;
        is_withdrawn || self.store.state.inspect(|saved| saved.signed_out.is_some())
    }

    /// Subscribes to changes of the status.
    pub fn watch(&self) -> watch::Receiver<Status> {
        self.store.monitor.watch()
    }

    /// Replaces the spaces that the leaf reports to the cluster. An unchanged list causes no new report.
    pub fn set_spaces(&self, spaces: Vec<LeafSpace>) {
        self.report.send_if_modified(|report| std::mem::replace(&mut report.spaces, spaces) != report.spaces);
    }

    /// Reconnects at once, or tests the open connection.
    pub fn retry_now(&self) {
        self.store.ping.notify_one();
        self.retry.notify_one();
    }

    /// Names the logins that a sign-out must end. Only the first call counts.
    pub(super) fn attach(&self, logins: &Arc<LeafLogins>) {
        self.local_logins.get_or_init(|| logins.clone());
    }

    /// Asks the cluster to verify the password of the token's user.
    pub async fn login(&self, name: &str, password: &Secret) -> Result<Login, LoginError> {
        let ask = async {
            let is_online =
                self.watch().wait_for(|status| status.online || status.problem.is_some()).await.ok()?.online;
            if !is_online {
                self.retry_now();
                return None;
            }

            let (answer, answered) = oneshot::channel();
            self.logins.send(LoginRequest { name: name.to_owned(), password: password.clone(), answer }).await.ok()?;
            answered.await.ok()
        };
        timeout(LOGIN_TIMEOUT, ask).await.ok().flatten().unwrap_or(Err(LoginError::Offline))
    }

    /// Lists entries numbered above `after`.
    pub async fn refused(&self, after: u64, limit: usize) -> Result<Vec<RefusedChange>, AccountError> {
        Ok(self.store.refused.list(after, limit).await?.into_iter().map(|entry| entry.change).collect())
    }

    /// The first entry numbered above `after`.
    pub async fn next_refused(&self, after: u64) -> Result<Option<RefusedEdit>, AccountError> {
        self.ready().await;
        Ok(self.store.refused.list(after, 1).await?.pop())
    }

    /// Whether the entry's additions can be written without counting twice. That is uncertain if the cluster has
    /// refused another change since [`Uplink::begin_additions`].
    pub async fn is_certain(&self, entry: &RefusedEdit) -> bool {
        let last = self.last_refused().await;
        entry.certain_until.is_none_or(|until| last <= until)
    }

    /// Call before writing an entry's additions. If that is interrupted and the cluster refuses the part that was
    /// written, a new entry lists that part too.
    pub async fn begin_additions(&self, number: u64) -> Result<(), AccountError> {
        let last = self.last_refused().await;
        self.store.refused.amend(number, |entry| entry.certain_until = Some(last)).await
    }

    /// The highest number that a refused change has had so far.
    pub async fn last_refused(&self) -> u64 {
        self.ready().await;
        self.store.state.inspect(|saved| saved.last_refused)
    }

    /// Deletes a refused change without applying it. Returns false if no entry has this number.
    pub async fn dismiss(&self, number: u64) -> Result<bool, AccountError> {
        self.ready().await;
        self.store.refused.dismiss(number).await
    }

    /// Removes the cluster's data and signs out until the token changes. Unsent changes become refused changes.
    pub async fn disconnect(&self) -> Result<(), AccountError> {
        self.ready().await;
        // Queue for the lock before the interrupt, so that no new session comes first.
        let (_turn, ()) = tokio::join!(biased; self.session_lock.lock(), async { self.interrupt.notify_waiters() });
        self.sign_out(Problem::Disconnected).await
    }

    /// Tries the servers for ever, with a random pause between two attempts.
    async fn stay_connected(&self) {
        let mut random = Random::new(blake3::hash(self.store.records.fresh_id().as_bytes()).as_bytes(), "uplink");
        let mut backoff_ms = BACKOFF_MIN_MS;
        let mut silent = Vec::new();
        loop {
            let interrupted = self.interrupt.notified();
            let mut logins = self.session_lock.lock().await;
            let outcome = tokio::select! {
                biased;
                () = interrupted => Ok(Backoff::Reset { leaves: 0 }),
                () = self.machine_wakes() => Ok(Backoff::Reset { leaves: 0 }),
                outcome = Box::pin(self.try_servers(&mut logins, &mut random, &mut silent)) => outcome,
            };
            let backoff = outcome.unwrap_or_else(|error| {
                self.show_problem(error.into());
                Backoff::Grow
            });

            self.store.monitor.note_offline().await;
            // A login whose request is dropped fails as offline.
            while logins.try_recv().is_ok() {}
            drop(logins);

            backoff_ms = backoff.next_ms(backoff_ms);
            tokio::select! {
                biased;
                () = self.retry.notified() => {}
                () = self.machine_wakes() => backoff_ms = BACKOFF_MIN_MS,
                () = sleep(Duration::from_millis(random.below(backoff_ms))) => {}
            }
        }
    }

    /// Tries each server once, until a session has worked or the leaf has signed out.
    ///
    /// `silent` carries the URLs of a server that stopped answering to the next call, which tries them last.
    async fn try_servers(
        &self,
        logins: &mut mpsc::Receiver<LoginRequest>,
        random: &mut Random,
        silent: &mut Vec<String>,
    ) -> Result<Backoff, AccountError> {
        let saved = self.store.state.get();
        let Origin { server: configured, token, .. } = &self.origin;
        let is_known_token = saved.token == token.digest();
        if is_known_token && let Some(why) = saved.signed_out {
            // A crash may have interrupted the sign-out.
            self.sign_out(why.clone()).await?;
            // These are final, but a lagging server might still accept the token.
            if matches!(why, Problem::TokenRevoked | Problem::TokenDeleted | Problem::Disconnected) {
                return Ok(Backoff::Grow);
            }
        } else if self.has_lost_access() {
            // The sign-out was not stored, or was that of another token. Its sessions must not outlast it either.
            self.revoke_logins().await?;
        }

        let servers = self.order_servers(saved.servers, silent, random);
        silent.clear();

        let identify = |engine: &ServerEngine, _| (engine.identity().public, engine.me().record.boot.to_string());
        let (public, run) = self.store.handle().query(identify).await?;
        let token_actor = if is_known_token { saved.token_actor } else { None };
        let greeting = Greeting { run, token_actor, last_push: saved.last_push };

        for server in &servers {
            let selection = self.store.state.selection();
            let open = Connection::open(&self.dial, server, token, public, selection.clone(), Some(greeting.clone()));
            let opened = tokio::select! {
                biased;
                opened = Box::pin(open) => opened,
                // Each server behind a firewall would otherwise prolong the outage by one timeout.
                () = Box::pin(self.origin_answers()), if server != configured => return Ok(Backoff::Reset { leaves: 0 }),
            };

            let (ended, backoff) = match opened {
                Ok(connection) => {
                    let urls: Vec<_> = connection.url.iter().chain([server]).cloned().collect();
                    let (ended, backoff) = self.run_session(connection, selection, server, logins).await?;
                    *silent = if ended.problem == timed_out() { urls } else { Vec::new() };
                    (ended, backoff)
                }
                Err(ended) => (ended, Backoff::Grow),
            };

            let has_signed_out = self.on_ended(ended, server).await?;
            if has_signed_out {
                return Ok(Backoff::Grow);
            }
            self.store.monitor.note_offline().await;
            if matches!(backoff, Backoff::Reset { .. }) {
                return Ok(backoff);
            }
        }
        Ok(Backoff::Grow)
    }

    /// The configured server and then the announced ones in random order, except that the `silent` ones come last.
    fn order_servers(&self, mut servers: Vec<String>, silent: &[String], random: &mut Random) -> Vec<String> {
        let configured = &self.origin.server;
        // A failover must not send the token in plain text, unless the configuration does so too.
        servers.retain(|url| url != configured && (url.starts_with("https://") || configured.starts_with("http://")));

        random.shuffle(&mut servers);
        servers.insert(0, configured.clone());
        servers.sort_by_key(|url| silent.contains(url));
        servers
    }

    /// Acts on the reason why a connection has ended. Returns true if the leaf has signed out.
    ///
    /// | The server's refusal | The leaf |
    /// |---|---|
    /// | concerns a new token, or comes from another cluster | keeps its data |
    /// | shows that a restore has lost the token, or its last use | keeps its data, and warns |
    /// | withdraws its access for any other reason | signs out |
    ///
    /// In each case, a sign of a restore first puts the leaf in doubt.
    async fn on_ended(&self, ended: Ended, server: &str) -> Result<bool, AccountError> {
        let Ended { problem, cluster, signs_out: demands_sign_out, is_token_lost, is_push_lost } = ended;
        let saved = self.store.state.get();

        // Only the token that the leaf's data came with can cost it that data, and only in the cluster that issued it.
        let is_known_token = saved.token == self.origin.token.digest();
        let is_token_missing = problem == Problem::TokenUnknown && is_known_token;
        let is_other_cluster = is_token_missing && cluster != saved.cluster;
        let is_withdrawn = demands_sign_out && is_known_token && !is_other_cluster;

        // The leaf has used the token recently. If it has expired as unused, the cluster has lost the record of that.
        let is_use_forgotten = problem == Problem::TokenUnused && self.has_recent_contact();
        let is_withdrawn_by_restore = is_withdrawn && (is_token_lost || is_use_forgotten);

        // This precedes all writes, because each of them can fail.
        if is_withdrawn && !is_withdrawn_by_restore {
            self.store.monitor.note_withdrawn();
        }

        // Only a cluster that was restored from a backup knows the token under another cluster id.
        let has_new_id = saved.cluster.is_some() && cluster != saved.cluster;
        let may_be_restored = is_withdrawn_by_restore
            || is_other_cluster
            || is_push_lost
            || (is_withdrawn && (has_new_id || is_token_missing));
        if may_be_restored && saved.signed_out.is_none() {
            self.store.state.save(|saved| saved.is_in_doubt = true).await?;
        }

        if is_withdrawn_by_restore {
            // Nobody has chosen to end the leaf's access, so it keeps its data.
            self.store.monitor.set_warning(Warning::Restored, saved.signed_out.is_none());
        } else if is_withdrawn {
            self.sign_out(problem).await?;
            return Ok(true);
        }
        self.report_failure(if is_other_cluster { Problem::OtherCluster } else { problem }, server);
        Ok(false)
    }

    fn has_recent_contact(&self) -> bool {
        self.store.monitor.last_contact().is_some_and(|at| at.abs_diff(self.store.clock.now()) < RECENT_CONTACT_MS)
    }

    /// Shows the failure of a session or of the configured server as the problem, and that of a failover as a warning.
    fn report_failure(&self, problem: Problem, server: &str) {
        let status = self.status();
        if status.signed_out {
            return;
        }
        if server == self.origin.server || status.online {
            self.show_problem(problem);
            return;
        }

        let is_new_problem = !matches!(problem, Problem::Unreachable(_)) && status.problem.as_ref() != Some(&problem);
        // One warning is enough: several would replace each other, and fill the log.
        if is_new_problem && !self.warnings().iter().any(|warning| matches!(warning, Warning::Failover { .. })) {
            self.store.monitor.set_warning(Warning::Failover { server: server.to_owned(), problem }, true);
        }
    }

    /// Runs a session until it fails, or until the leaf can return to its configured server.
    async fn run_session(
        &self,
        connection: Connection,
        selection: Selection,
        server: &str,
        logins: &mut mpsc::Receiver<LoginRequest>,
    ) -> Result<(Ended, Backoff), AccountError> {
        self.store.monitor.note_password_mark(&connection.grant.password_mark);

        let has_new_cluster_id =
            self.store.state.inspect(|saved| saved.cluster.is_some_and(|known| known != connection.grant.cluster));
        self.store.state.save(|saved| saved.is_in_doubt |= connection.is_push_lost || has_new_cluster_id).await?;

        let saved = self.store.state.get();
        if saved.user.is_some_and(|user| user != connection.grant.user) {
            // The token is another user's, who must not get the previous user's data.
            mirror::clear(&self.store).await?;

            // A restored cluster may have lost the account too. The documents then stay, and the sync lists those that
            // the cluster lacks.
            let may_have_lost_account = saved.is_in_doubt && connection.grant.may_read;
            if !may_have_lost_account {
                self.remove_all_documents(Some(&Reason::OtherUser)).await?;
            }
        }

        let token = self.origin.token.digest();
        let known_actor = if saved.token == token { saved.token_actor } else { None };
        let token_actor = connection.token_actor.clone().or(known_actor);
        self.store
            .state
            .save(|saved| {
                saved.token = token;
                saved.token_actor = token_actor;
                saved.origin.clone_from(&self.origin.server);
                saved.signed_out = None;
            })
            .await?;
        self.store.monitor.observed().is_withdrawn = false;
        self.store.monitor.observed().warnings.retain(|warning| *warning == Warning::Unreadable);

        let began = Instant::now();
        let mut session = UplinkSession::new(&self.store, connection, selection).await?;
        self.store.handle().look(|engine, now| engine.note_uplink(true, now)).await?;
        let Err(ended) = tokio::select! {
            biased;
            ended = Box::pin(session.run(server, self.report.subscribe(), logins)) => ended,
            () = self.can_return_to_origin(), if server != self.origin.server => Err(Stopped.into()),
        };
        self.store.handle().look(|engine, now| engine.note_uplink(false, now)).await?;

        let has_worked = ended.problem != Problem::Stalled && (session.has_synced || began.elapsed() > HEALTHY_SESSION);
        let backoff = if has_worked { Backoff::Reset { leaves: session.leaves } } else { Backoff::Grow };
        Ok((ended, backoff))
    }

    /// Removes the cluster's data. Each later attempt repeats this, for a crash or a write may have overlapped it.
    async fn sign_out(&self, why: Problem) -> Result<(), AccountError> {
        let token = self.origin.token.digest();
        self.store
            .state
            .save(|saved| {
                saved.token = token;
                saved.signed_out = Some(why.clone());
            })
            .await?;
        sometimes!("leaf signed out");

        self.store.monitor.note_withdrawn();
        self.store.monitor.note_offline().await;
        self.store.monitor.update(|status| {
            status.signed_out = true;
            status.user = None;
            status.password_mark = None;
        });
        self.store.monitor.observed().warnings.clear();
        self.show_problem(why.clone());

        // If the user only needs a new token, the documents with unsent changes stay. A deleted or unknown token may
        // have been revoked, because the cluster keeps a revocation for only one day.
        let is_final = !matches!(why, Problem::TokenExpired | Problem::TokenUnused | Problem::TokenScope);
        let reason = is_final.then_some(Reason::SignedOut(why));
        mirror::clear(&self.store).await?;
        self.remove_all_documents(reason.as_ref()).await?;
        self.revoke_logins().await
    }

    /// Ends the sessions permanently. If this fails, the leaf must not sign in again: they would then be valid again.
    async fn revoke_logins(&self) -> Result<(), AccountError> {
        match self.local_logins.get() {
            Some(logins) => logins.revoke_verifiers_except(None).await,
            None => Ok(()),
        }
    }

    /// Removes the cluster's documents, and lists their unsent changes as refused for `reason`. Without a reason, the
    /// documents with unsent changes stay.
    async fn remove_all_documents(&self, reason: Option<&Reason>) -> Result<(), AccountError> {
        self.store.removal.keep_only(Selection::default(), reason).await
    }

    fn show_problem(&self, problem: Problem) {
        // The leaf has ended the session itself.
        if problem == Stopped.into() {
            return;
        }
        if self.status().problem.as_ref() != Some(&problem) {
            tracing::warn!("this leaf is offline: {problem}; {}", problem.remedy());
        }
        self.store.monitor.update(|status| status.problem = Some(problem));
    }

    /// Returns once the configured server accepts the token.
    async fn origin_answers(&self) {
        loop {
            let _ = timeout(RECHECK_INTERVAL, self.retry.notified()).await;
            if check(&self.dial, &self.origin.server, &self.origin.token).await.is_ok() {
                return;
            }
        }
    }

    /// Returns once the configured server accepts the token, at a time when the session has nothing to transfer.
    async fn can_return_to_origin(&self) {
        loop {
            sleep(RETURN_INTERVAL).await;
            let is_idle = || self.status().synced || self.store.state.inspect(|saved| saved.is_unreadable);
            if check(&self.dial, &self.origin.server, &self.origin.token).await.is_ok() && is_idle() {
                return;
            }
        }
    }

    /// Returns when the machine wakes from sleep.
    async fn machine_wakes(&self) {
        loop {
            let before = self.store.clock.now();
            sleep(CLOCK_INTERVAL).await;
            if self.store.clock.now().saturating_sub(before) > SUSPEND_GAP_MS {
                return;
            }
        }
    }
}

impl fmt::Debug for Uplink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uplink").field("origin", &self.origin).finish_non_exhaustive()
    }
}

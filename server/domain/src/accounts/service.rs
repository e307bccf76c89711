//! The state and document access shared by all account operations.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use data_encoding::HEXLOWER;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{DocumentView, EditRequest, EtagMatch, Precondition, Random, ReadError, Retention, Seed};
use knot_node::handle::{CausalContext, Handle, WallClock};
use knot_node::hooks::Defect;
use knot_node::ordered;
use serde_json::{Map, Value};
use tokio::sync::{MutexGuard, Notify};
use tokio::time::Instant;

use super::audit::{self, AuditEntry};
use super::caller::Caller;
use super::clock;
use super::collections::AUDIT;
use super::directory::{Directory, Vacancy};
use super::elapsed;
use super::error::AccountError;
use super::on_leaf::OnLeaf;
use super::password::Passwords;
use super::refusal::Refusal;
use super::secret::Secret;
use super::throttle::Tries;
use super::unused;

/// 2026-01-01. An earlier clock is wrong.
const FIRST_RELEASE_MS: i64 = 1_767_225_600_000;
/// JavaScript's largest safe integer.
pub(super) const NEVER_MS: i64 = (1 << 53) - 1;

/// Reads and writes this server's records.
#[derive(Debug)]
pub struct Accounts {
    pub(super) handle: Handle,
    directory: RwLock<Directory>,
    pub(super) progress: ordered::Sender<Progress>,
    /// Forces an index read, because updates of damaged documents send no event.
    pub(super) is_awaited: Notify,
    pub(super) passwords: Passwords,
    pub(super) tries: Tries,
    pub(super) leaf: OnceLock<OnLeaf>,
    pub(super) setup: Mutex<Option<Setup>>,
    /// Serializes read-modify-write operations.
    pub(super) turn: tokio::sync::Mutex<()>,
    random: Mutex<Random>,
    pub(super) clock: clock::Clock,
    pub(super) elapsed: elapsed::Elapsed,
    pub(super) recent_uses: unused::RecentUses,
    pub(crate) zone: Arc<str>,
    /// Whether this server may coordinate, and its tasks.
    pub(crate) offered: OnceLock<(bool, Vec<String>)>,
    pub(super) reveals_tokens: bool,
    pub(super) retention: Retention,
    /// Overrides `retention` for login entries.
    pub(super) login_history: Option<Duration>,
    defect: Option<Defect>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Loading,
    /// Deferred kinds are still loading.
    Ready,
    /// Current up to this sequence number.
    UpTo(u64),
    Stopped,
}

impl Accounts {
    /// Spawn [`Accounts::follow`] before use.
    #[must_use]
    pub fn new(handle: Handle, passwords: Passwords, wall: WallClock, seed: &Seed, zone: &str) -> Self {
        Self {
            handle,
            directory: RwLock::default(),
            progress: ordered::Sender::new(Progress::Loading),
            is_awaited: Notify::new(),
            passwords,
            tries: Tries::default(),
            leaf: OnceLock::new(),
            setup: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            random: Mutex::new(Random::new(seed, "accounts")),
            clock: clock::Clock::new(wall),
            elapsed: elapsed::Elapsed::default(),
            recent_uses: unused::RecentUses::default(),
            zone: zone.into(),
            offered: OnceLock::new(),
            reveals_tokens: false,
            retention: Retention::new(Duration::MAX),
            login_history: None,
            defect: None,
        }
    }

    /// Allows revealable tokens, which are off by default.
    #[must_use]
    pub fn revealing_tokens(self, reveals_tokens: bool) -> Self {
        Self { reveals_tokens, ..self }
    }

    /// Sets when ended sessions, revoked tokens and logins in the audit log are deleted. By default they are kept.
    #[must_use]
    pub fn retaining(self, retention: Retention, login_history: Option<Duration>) -> Self {
        Self { retention, login_history, ..self }
    }

    /// The retention that [`Accounts::retaining`] set; unlimited by default.
    pub fn retention(&self) -> &Retention {
        &self.retention
    }

    /// Plants a bug for the simulator. It has no effect without the feature `planted`.
    pub fn with(self, defect: Option<Defect>) -> Self {
        Self { defect, ..self }
    }

    /// Whether this bug is planted. Always false in production builds.
    #[inline]
    pub fn has(&self, defect: Defect) -> bool {
        defect.is_planted(self.defect)
    }

    /// Takes the write lock and refreshes the caller's permissions.
    pub(crate) async fn take_turn(&self, by: &Caller) -> Result<(MutexGuard<'_, ()>, Caller), AccountError> {
        let turn = self.turn.lock().await;
        self.caught_up().await?;
        let permissions = match by.user() {
            None => by.permissions,
            Some(id) => {
                let directory = self.directory();
                let user = directory.user(id).filter(|user| user.active);
                user.map(|user| directory.permissions(user)).unwrap_or_default()
            }
        };
        Ok((turn, Caller { permissions, ..by.clone() }))
    }

    /// Hold the guard briefly: it blocks updates.
    pub fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn directory_mut(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unix milliseconds, corrected by the majority of servers.
    pub fn now(&self) -> i64 {
        self.clock.now()
    }

    /// The timestamp of a name claim. An implausibly early clock would win every conflict, so it claims last.
    pub(super) fn name_since(&self) -> i64 {
        Some(self.now()).filter(|now| *now >= FIRST_RELEASE_MS).unwrap_or(NEVER_MS)
    }

    pub(super) fn fresh_secret(&self) -> Secret {
        Secret::fresh(self.random.lock().unwrap_or_else(PoisonError::into_inner).bytes())
    }

    pub(super) fn fresh_bytes(&self) -> [u8; 16] {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).bytes16()
    }

    /// The handle of the replica that stores the records. Calls through it check no permissions.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    pub(crate) fn fresh_id(&self) -> String {
        HEXLOWER.encode(&self.fresh_bytes())
    }

    pub(super) async fn create(&self, collection: &str, key: &str, value: Value) -> Result<(), AccountError> {
        let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
        self.edit(collection, key, Edit::Put(value), precondition).await
    }

    /// Creates the document if needed.
    pub(super) async fn merge(&self, collection: &str, key: &str, patch: Value) -> Result<(), AccountError> {
        self.merge_in(Scope::Global, collection, key, patch).await
    }

    pub(crate) async fn merge_in(
        &self,
        scope: Scope,
        collection: &str,
        key: &str,
        patch: Value,
    ) -> Result<(), AccountError> {
        let document = document(scope, collection, key)?;
        self.handle.edit(EditRequest::new(document, Edit::MergePatch(patch))).await??;
        Ok(())
    }

    pub(super) async fn edit(
        &self,
        collection: &str,
        key: &str,
        edit: Edit,
        precondition: Precondition,
    ) -> Result<(), AccountError> {
        let document = document(Scope::Global, collection, key)?;
        self.handle.edit(EditRequest { precondition, ..EditRequest::new(document, edit) }).await??;
        Ok(())
    }

    pub(super) async fn read(&self, collection: &str, key: &str) -> Result<Option<Value>, AccountError> {
        self.read_in(Scope::Global, collection, key).await
    }

    pub(crate) async fn read_in(
        &self,
        scope: Scope,
        collection: &str,
        key: &str,
    ) -> Result<Option<Value>, AccountError> {
        Ok(self.view_in(scope, collection, key).await?.map(|view| view.value))
    }

    /// Reads a document, and treats a damaged one as absent. Not for documents whose absence grants access.
    pub(crate) async fn read_intact(&self, collection: &str, key: &str) -> Result<Option<Value>, AccountError> {
        match self.read(collection, key).await {
            Err(AccountError::Read(ReadError::Unreadable)) => Ok(None),
            outcome => outcome,
        }
    }

    pub(super) async fn view(&self, collection: &str, key: &str) -> Result<Option<DocumentView>, AccountError> {
        self.view_in(Scope::Global, collection, key).await
    }

    async fn view_in(&self, scope: Scope, collection: &str, key: &str) -> Result<Option<DocumentView>, AccountError> {
        match self.handle.read(document(scope, collection, key)?, false).await? {
            Ok(view) => Ok(Some(view)),
            Err(ReadError::NotFound | ReadError::Gone { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the request's causal token cover a record that the request has only read.
    pub(super) fn depend_on(collection: &str, key: &str) {
        if let Ok(document) = document(Scope::Global, collection, key) {
            CausalContext::depend_on(&document);
        }
    }

    /// Writes an audit entry with `what` as its properties. A failure is only logged.
    pub async fn note_about<const N: usize>(
        &self,
        by: &Caller,
        event: &'static str,
        details: String,
        what: [(&str, &str); N],
    ) {
        self.note(by, event, details, audit::about(what)).await;
    }

    /// Writes an audit entry. A failure is only logged, because the operation has already happened.
    pub(super) async fn note(&self, by: &Caller, event: &'static str, details: String, properties: Map<String, Value>) {
        let (actor, actor_type) = by.actor();
        let when = self.now();
        let entry = AuditEntry {
            id: audit::key(when, &self.fresh_id()),
            zone: self.zone.to_string(),
            actor: actor.to_owned(),
            actor_type: actor_type.to_owned(),
            event: event.to_owned(),
            when,
            details,
            properties,
        };
        if let Err(error) = CausalContext::untracked(self.create(AUDIT, &entry.id, entry.document())).await {
            let AuditEntry { actor, details, .. } = entry;
            tracing::error!(%error, actor, event, details, "cannot write to the audit log");
        }
    }
}

/// Keys come from requests and may be invalid.
fn document(scope: Scope, collection: &str, key: &str) -> Result<DocumentId, AccountError> {
    DocumentId::new(scope, collection, key).map_err(|_| Refusal::Unknown("record").into())
}

#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) digest: String,
    pub(super) vacancy: Vacancy,
    /// Monotonic, because machines often boot before their clock is set.
    pub(super) until: Instant,
}

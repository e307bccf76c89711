//! Counts the records that a user with a quota makes the cluster store, apart from documents.
//!
//! Such a record outlives its use: a revoked token leaves a tombstone and audit entries. So the count is of requests,
//! not of live records. Each request adds changes to the document `knot.usage/{user}`, one for each kB that it writes,
//! and the count is the number of its stored changes. Trimming lowers it after the retention, when the records go too.
//!
//! Beyond the limit, a user's requests are slowed down and not refused for good, so that the user can still log in and
//! delete documents. Revocations, stops and deletes are free, unless they find nothing to end.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use knot_engine::documents::{DocumentId, Edit, Scope, Ttl};
use knot_engine::{EditOptions, EditRequest};
use knot_node::handle::{CausalContext, Handle, Stopped};
use tokio::time::Instant;

use super::collections::USAGE;
use super::error::AccountError;
use super::quota::RECORD_BYTES;
use super::refusal::Refusal;

/// A trim keeps a document's latest versions, so only its expiry brings the count back to zero.
const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Beyond the limit, each server accepts one request of a kind in this time.
const THROTTLED_INTERVAL: Duration = Duration::from_secs(60);
/// The changes of one request share commits, but must not fill the document's queue.
const EDITS_AT_ONCE: usize = 16;

/// The kinds of counted requests. Each is throttled by itself, so that a stolen token cannot keep its user from logging
/// in or from changing the password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CountedRequest {
    MissedDelete,
    Share,
    Token,
    Login,
    LogoutEverywhere,
    Profile,
    /// A new password or second factor.
    Credential,
    Space,
}

/// Reads and raises the counts of all users.
#[derive(Debug)]
pub(super) struct RecordUsage {
    handle: Handle,
    /// When the next request is allowed, for the users beyond their limit that have made one in the last interval.
    throttled_until: Mutex<BTreeMap<(String, CountedRequest), Instant>>,
}

impl RecordUsage {
    pub(super) fn new(handle: Handle) -> Self {
        Self { handle, throttled_until: Mutex::default() }
    }

    /// What the user's counted requests add to the history of a quota.
    pub(super) async fn bytes(&self, user: &str) -> Result<u64, Stopped> {
        let Ok(id) = DocumentId::new(Scope::Global, USAGE, user) else { return Ok(0) };
        let stored_changes = self.handle.query(move |engine, _| match engine.summary(&id) {
            Some(summary) if !summary.deleted => summary.changes.saturating_sub(engine.history_start(&id)),
            Some(_) | None => 0,
        });
        Ok(u64::from(stored_changes.await?) * RECORD_BYTES)
    }

    /// Counts a request that writes `written_bytes`, unless the user is beyond `bytes_max` and has just made one of this
    /// kind.
    pub(super) async fn count(
        &self,
        user: &str,
        kind: CountedRequest,
        written_bytes: u64,
        bytes_max: u64,
    ) -> Result<(), AccountError> {
        if self.bytes(user).await? > bytes_max {
            self.throttle(user, kind)?;
        }

        let Ok(id) = DocumentId::new(Scope::Global, USAGE, user) else { return Ok(()) };
        let request = EditRequest::new(id, Edit::Increment { pointer: "/requests".to_owned(), by: 1 });
        let mut options = EditOptions::default();
        options.recreates = true;
        options.ttl = Ttl::For(LIFETIME);

        // A damaged count must not lock its user out. A full disk refuses the request's own writes too.
        let changes = written_bytes.div_ceil(RECORD_BYTES).max(1);
        let edits = (0..changes).map(|_| self.handle.edit_with(request.clone(), options.clone()));
        let outcomes: Vec<_> =
            CausalContext::untracked(stream::iter(edits).buffered(EDITS_AT_ONCE).try_collect()).await?;
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            tracing::debug!(%error, user, "cannot count a request");
        }
        Ok(())
    }

    fn throttle(&self, user: &str, kind: CountedRequest) -> Result<(), Refusal> {
        let now = Instant::now();
        let key = (user.to_owned(), kind);
        let mut throttled_until = self.throttled_until.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(until) = throttled_until.get(&key).filter(|until| **until > now) {
            return Err(Refusal::TooManyRecords { wait_s: (*until - now).as_secs() + 1 });
        }

        throttled_until.retain(|_, until| *until > now);
        throttled_until.insert(key, now + THROTTLED_INTERVAL);
        Ok(())
    }
}

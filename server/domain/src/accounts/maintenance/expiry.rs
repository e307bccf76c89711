//! Deletes ended sessions and invitations, revoked tokens and shares, old logins and edits of the audit log and the
//! records of retired servers, so that the engine can purge them.
//!
//! Wall clocks may be wrong, so dates in documents do not count. [`Ages`] tells instead up to which sequence number the
//! records have been unchanged for a given time.
//!
//! An unused token ends in three steps. So does an expired one, because nobody can use it:
//!
//! 1. [`uses`](crate::accounts::authentication::uses) marks it as *removed*. A use that arrives late undoes that.
//! 2. The rule `UnusedToken` revokes it, which is final.
//! 3. The rule `RevokedToken` deletes it, together with its last use and its encrypted secret.
//!
//! A delete does not undo a revocation. A concurrent edit revives the document with its `revoked_at`, and an edit after
//! the purge creates a document that lacks the fields of a valid record.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use knot_engine::documents::{Edit, Scope};
use knot_engine::{EditError, Precondition, ReadError, Retention, Summary};
use knot_records::collections::SERVERS;
use serde_json::json;
use tokio::time::Instant;

use super::ages::Ages;
use super::retired::RetiredRecords;
use crate::accounts::administration::invitations::INVITATION_LIFETIME_MAX;
use crate::accounts::authentication::uses::TokenUses;
use crate::accounts::collections::{
    INVITATIONS, MISSED_DELETE_LIFETIME, MISSED_DELETES, SEALED, SESSIONS, SHARES, TOKENS, USES,
};
use crate::accounts::error::AccountError;
use crate::accounts::session::SESSION_MS;
use crate::accounts::token::Token;
use crate::audit::{AUDIT, EXPIRES, LOGIN};
use crate::clock::Clock;
use crate::elapsed::{ELAPSED, Elapsed};
use crate::records::condition::if_unchanged;
use crate::records::error::RecordError;
use crate::records::fields::{flag, text, time};
use crate::records::store::RecordStore;

/// The longest wait before a record that has ended is deleted. Its history stays for another retention.
const GRACE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Together these limit the work of one rule per round.
const PAGE: usize = 256;
const PAGES_MAX: usize = 64;
const DOCUMENTS_MAX: usize = 8_000;
/// Concurrent deletes share an fsync.
const BATCH: usize = 16;

/// A reason to remove a record. Each rule walks the change feed with its own cursor, up to the records that are too
/// young for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    RevokedSession,
    /// Unchanged for longer than any session lasts.
    ExpiredSession,
    RevokedToken,
    UnusedToken,
    /// The audit log's entry for a login.
    Login,
    /// An entry of the audit log that has the flag `expires`.
    AuditedEdit,
    RevokedShare,
    /// Used or revoked.
    EndedInvitation,
    /// Unchanged for longer than any invitation lasts.
    ExpiredInvitation,
    /// The record has a time to live, but a leaf's engine deletes nothing.
    MissedDeleteOnLeaf,
}

impl Rule {
    const ALL: [Self; 10] = [
        Self::RevokedSession,
        Self::ExpiredSession,
        Self::RevokedToken,
        Self::UnusedToken,
        Self::Login,
        Self::AuditedEdit,
        Self::RevokedShare,
        Self::EndedInvitation,
        Self::ExpiredInvitation,
        Self::MissedDeleteOnLeaf,
    ];

    fn collection(self) -> &'static str {
        match self {
            Self::RevokedSession | Self::ExpiredSession => SESSIONS,
            Self::RevokedToken | Self::UnusedToken => TOKENS,
            Self::Login | Self::AuditedEdit => AUDIT,
            Self::RevokedShare => SHARES,
            Self::EndedInvitation | Self::ExpiredInvitation => INVITATIONS,
            Self::MissedDeleteOnLeaf => MISSED_DELETES,
        }
    }
}

/// How long ended sessions, revoked tokens and logins are kept.
#[derive(Clone, Debug)]
pub(super) struct Lifetimes {
    pub(super) retention: Retention,
    /// Overrides `retention` for login entries.
    pub(super) login_history: Option<Duration>,
}

impl Lifetimes {
    /// How long a document must be unchanged before the rule applies.
    fn min_age(&self, rule: Rule) -> Duration {
        let retention = self.retention.of(rule.collection());
        let grace = self.grace(rule.collection());
        match rule {
            Rule::RevokedSession | Rule::RevokedToken | Rule::RevokedShare | Rule::EndedInvitation => grace,
            Rule::ExpiredInvitation => grace.saturating_add(INVITATION_LIFETIME_MAX),
            Rule::ExpiredSession => grace.saturating_add(Duration::from_millis(SESSION_MS.unsigned_abs())),
            Rule::UnusedToken | Rule::AuditedEdit => retention,
            Rule::Login => self.login_history.unwrap_or(retention),
            Rule::MissedDeleteOnLeaf => MISSED_DELETE_LIFETIME,
        }
    }

    /// How long a record stays after it has ended. An unlimited retention keeps it for ever.
    fn grace(&self, collection: &str) -> Duration {
        let retention = self.retention.of(collection);
        if retention == Duration::MAX { retention } else { retention.min(GRACE_MAX) }
    }
}

/// The state of the sweeps. It belongs to the maintenance task.
#[derive(Debug)]
pub(super) struct Expiry {
    store: Arc<RecordStore>,
    clock: Arc<Clock>,
    elapsed: Arc<Elapsed>,
    uses: Arc<TokenUses>,
    lifetimes: Lifetimes,
    ages: Ages,
    /// When `ages` was last advanced, or `None` until the stored ages are loaded.
    advanced_at: Option<Instant>,
    /// The sequence number up to which each rule was applied.
    cursors: [u64; Rule::ALL.len()],
    /// The sweeps of the two collections in which each server has a record of its own.
    retired: [RetiredRecords; 2],
}

impl Expiry {
    pub(super) fn new(
        store: &Arc<RecordStore>,
        clock: &Arc<Clock>,
        elapsed: &Arc<Elapsed>,
        uses: &Arc<TokenUses>,
        lifetimes: Lifetimes,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            elapsed: elapsed.clone(),
            uses: uses.clone(),
            lifetimes,
            ages: Ages::default(),
            advanced_at: None,
            cursors: Default::default(),
            retired: [SERVERS, ELAPSED].map(RetiredRecords::new),
        }
    }

    /// Adds the time since the last call to the ages. It runs on every server, because any may take over maintenance.
    pub(super) async fn advance_ages(&mut self) -> Result<(), AccountError> {
        let handle = self.store.handle().clone();
        let (sequence, runs) =
            self.store.handle().query(move |engine, _| (engine.sequence(), handle.runs(engine))).await?;

        if self.advanced_at.is_none() {
            let ages = Ages::decode(&self.elapsed.stored_ages().await?, |position| runs.holds(position, sequence));
            self.ages = ages.unwrap_or_default();
        }

        let now = Instant::now();
        let passed = self.advanced_at.replace(now).map_or(Duration::ZERO, |before| now - before);
        self.ages.advance(passed, sequence);
        Ok(())
    }

    /// Dismisses the late edits of retired servers' records. It runs on every server, because each has its own unplaced
    /// edits.
    pub(super) async fn dismiss_unplaced(&mut self) -> Result<(), AccountError> {
        for records in &mut self.retired {
            records.dismiss_unplaced(self.store.handle()).await?;
        }
        Ok(())
    }

    pub(super) async fn encode_ages(&self) -> Result<String, AccountError> {
        let handle = self.store.handle().clone();
        let runs = self.store.handle().query(move |engine, _| handle.runs(engine)).await?;
        Ok(self.ages.encode(&runs))
    }

    /// Applies each rule to the records that have become old enough since the last round.
    pub(super) async fn expire(&mut self, is_leaf: bool) -> Result<(), AccountError> {
        let completeness = self.store.handle().completeness(Scope::Global).await?;
        if !completeness.has_met_cluster() {
            return Ok(());
        }

        for rule in Rule::ALL {
            let end = self.ages.older_than(self.lifetimes.min_age(rule));
            if self.cursors[rule as usize] >= end {
                continue;
            }
            if rule == Rule::MissedDeleteOnLeaf && !is_leaf {
                continue;
            }
            // Another server may hold a later use of the token.
            if rule == Rule::UnusedToken && !completeness.is_current() {
                continue;
            }
            self.expire_until(rule, end).await?;
        }

        self.expire_retired().await
    }

    /// Deletes the records of retired servers, and creates those of returned servers again.
    async fn expire_retired(&mut self) -> Result<(), AccountError> {
        for records in &mut self.retired {
            let collection = records.collection;
            let grace = self.lifetimes.grace(collection);
            for summary in records.next_due(self.store.handle(), self.ages.older_than(grace), grace).await? {
                let outcome =
                    self.store.edit(collection, summary.id.key(), Edit::Delete, if_unchanged(summary.etag)).await;
                ignore_outdated(outcome)?;
            }

            for key in records.returned(self.store.handle()).await? {
                ignore_outdated(self.store.create(collection, &key, json!({})).await)?;
            }
        }
        Ok(())
    }

    /// Moves the rule's cursor towards the sequence number `end`, within the limits of one round.
    async fn expire_until(&mut self, rule: Rule, end: u64) -> Result<(), AccountError> {
        let mut changes = self.store.handle().changes(self.cursors[rule as usize]);
        let mut documents = 0;
        for _ in 0..PAGES_MAX {
            let mut page = changes.next_page(PAGE).await?;
            page.changes.retain(|Summary { id, sequence, deleted, .. }| {
                *sequence <= end && !deleted && *id.scope() == Scope::Global && id.collection() == rule.collection()
            });
            for batch in page.changes.chunks(BATCH) {
                try_join_all(batch.iter().map(|summary| self.expire_one(rule, summary))).await?;
            }

            documents += page.changes.len();
            let cursor = changes.cursor().min(end);
            self.cursors[rule as usize] = cursor;
            if cursor == end || documents >= DOCUMENTS_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Removes a record that is old enough for the rule, if its content matches the rule too.
    async fn expire_one(&self, rule: Rule, summary: &Summary) -> Result<(), AccountError> {
        let collection = rule.collection();
        let key = summary.id.key();
        let Some(value) = self.store.read_intact(collection, key).await? else { return Ok(()) };
        let is_revoked = time(&value, "revoked_at").is_some();

        let edit = match rule {
            Rule::ExpiredSession | Rule::ExpiredInvitation | Rule::MissedDeleteOnLeaf => Edit::Delete,
            Rule::RevokedSession | Rule::RevokedShare | Rule::EndedInvitation if is_revoked => Edit::Delete,
            Rule::AuditedEdit if flag(&value, EXPIRES) => Edit::Delete,
            Rule::Login if text(&value, "event") == LOGIN => Edit::Delete,
            Rule::RevokedToken if is_revoked => {
                // The token goes last, so that a crash leaves nothing behind.
                for related in [SEALED, USES] {
                    ignore_outdated(self.store.edit(related, key, Edit::Delete, Precondition::default()).await)?;
                }
                Edit::Delete
            }
            // Revoke first: deleting the last use would otherwise undo the removal.
            Rule::UnusedToken if !is_revoked && self.is_still_removed(key).await? => {
                Edit::MergePatch(Token::revocation(self.clock.now()))
            }
            Rule::RevokedSession
            | Rule::Login
            | Rule::RevokedToken
            | Rule::UnusedToken
            | Rule::AuditedEdit
            | Rule::RevokedShare
            | Rule::EndedInvitation => return Ok(()),
        };

        // Only the version in `summary` is known to be old enough.
        ignore_outdated(self.store.edit(collection, key, edit, if_unchanged(summary.etag)).await)
    }

    /// Whether the token was removed as unused, and no late use has restored it.
    async fn is_still_removed(&self, token: &str) -> Result<bool, AccountError> {
        match self.uses.stored_token(token).await {
            Err(AccountError::Read(ReadError::Unreadable)) => Ok(false),
            stored => Ok(stored?.is_some_and(|stored| stored.token.revoked_at.is_some())),
        }
    }
}

/// Ignores that a document is gone, changed or damaged. If it still exists, it returns later in the feed.
fn ignore_outdated(outcome: Result<(), RecordError>) -> Result<(), AccountError> {
    match outcome {
        Err(RecordError::Edit(
            EditError::NotFound | EditError::Gone | EditError::Precondition { .. } | EditError::Unreadable,
        )) => Ok(()),
        outcome => Ok(outcome?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = GRACE_MAX;

    fn lifetimes(history: Duration, login_history: Option<Duration>) -> [Duration; 10] {
        let lifetimes = Lifetimes { retention: Retention::new(history), login_history };
        Rule::ALL.map(|rule| lifetimes.min_age(rule))
    }

    #[test]
    fn revoked_records_wait_a_day_at_most_and_the_others_for_the_retention() {
        let session = Duration::from_millis(SESSION_MS.unsigned_abs());
        assert_eq!(
            lifetimes(30 * DAY, None),
            [DAY, DAY + session, DAY, 30 * DAY, 30 * DAY, 30 * DAY, DAY, DAY, 91 * DAY, DAY]
        );
        assert_eq!(
            lifetimes(DAY / 2, Some(7 * DAY))[..6],
            [DAY / 2, DAY / 2 + session, DAY / 2, DAY / 2, 7 * DAY, DAY / 2]
        );
    }

    #[test]
    fn an_unlimited_retention_keeps_everything() {
        assert_eq!(lifetimes(Duration::MAX, None)[..9], [Duration::MAX; 9]);
    }
}

//! Deletes ended sessions, revoked tokens and old logins of the audit log, so that the engine can purge them.
//!
//! Only [`Ages`] decide; dates in documents do not. An expired token cannot be used, so it is removed as
//! [unused](super::unused), then revoked and deleted here.
//!
//! A delete does not undo a revocation. A concurrent edit revives the document with its `revoked_at`, and an edit after
//! the purge creates a document that lacks the fields of a valid session or token.

use std::time::Duration;

use futures_util::future::try_join_all;
use knot_engine::documents::{Edit, Scope};
use knot_engine::{EditError, EtagMatch, Precondition, ReadError, Summary};
use tokio::time::Instant;

use super::ages::Ages;
use super::audit;
use super::collections::{AUDIT, ELAPSED, SEALED, SESSIONS, TOKENS, USES};
use super::error::AccountError;
use super::fields::{text, time};
use super::service::Accounts;
use super::session::SESSION_MS;
use super::token::Token;

/// The longest wait before an ended session or a revoked token is deleted. Its history stays for another retention.
const GRACE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Together these limit the work of one rule per round.
const PAGE: usize = 256;
const PAGES_MAX: usize = 64;
const DOCUMENTS_MAX: usize = 1_000;
/// Concurrent deletes share an fsync.
const BATCH: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    RevokedSession,
    /// Unchanged for longer than any session lasts.
    ExpiredSession,
    RevokedToken,
    UnusedToken,
    Login,
}

impl Rule {
    const ALL: [Self; 5] =
        [Self::RevokedSession, Self::ExpiredSession, Self::RevokedToken, Self::UnusedToken, Self::Login];

    fn collection(self) -> &'static str {
        match self {
            Self::RevokedSession | Self::ExpiredSession => SESSIONS,
            Self::RevokedToken | Self::UnusedToken => TOKENS,
            Self::Login => AUDIT,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Expiry {
    ages: Ages,
    /// `None` until the stored ages are loaded.
    advanced: Option<Instant>,
    /// The sequence number up to which each rule was applied.
    cursors: [u64; Rule::ALL.len()],
}

impl Accounts {
    /// Runs on every server, because any may take over maintenance.
    pub(super) async fn advance_ages(&self, expiry: &mut Expiry) -> Result<(), AccountError> {
        let handle = self.handle.clone();
        let (sequence, runs) = self.handle.look(move |engine, _| (engine.sequence(), handle.runs(engine))).await?;
        if expiry.advanced.is_none() {
            let stored = self.read_intact(ELAPSED, &self.node().await?).await?.unwrap_or_default();
            let ages = Ages::decode(&text(&stored, "ages"), |position| runs.holds(position, sequence));
            expiry.ages = ages.unwrap_or_default();
        }
        let now = Instant::now();
        let passed = expiry.advanced.replace(now).map_or(Duration::ZERO, |before| now - before);
        expiry.ages.advance(passed, sequence);
        Ok(())
    }

    pub(super) async fn encode_ages(&self, expiry: &Expiry) -> Result<String, AccountError> {
        let handle = self.handle.clone();
        let runs = self.handle.look(move |engine, _| handle.runs(engine)).await?;
        Ok(expiry.ages.encode(&runs))
    }

    pub(super) async fn expire(&self, expiry: &mut Expiry) -> Result<(), AccountError> {
        if self.handle.look(|engine, _| engine.is_joining()).await? {
            return Ok(());
        }
        for (rule, cursor) in Rule::ALL.into_iter().zip(&mut expiry.cursors) {
            let end = expiry.ages.older_than(self.age_of(rule));
            if *cursor >= end {
                continue;
            }
            // Another server may hold a later use of the token.
            if rule != Rule::UnusedToken || self.handle.look(|engine, _| engine.lacks_nothing()).await? {
                self.expire_until(rule, cursor, end).await?;
            }
        }
        Ok(())
    }

    /// How long a document must be unchanged before the rule applies.
    fn age_of(&self, rule: Rule) -> Duration {
        let retention = self.retention.of(rule.collection());
        let grace = if retention == Duration::MAX { retention } else { retention.min(GRACE_MAX) };
        match rule {
            Rule::RevokedSession | Rule::RevokedToken => grace,
            Rule::ExpiredSession => grace.saturating_add(Duration::from_millis(SESSION_MS.unsigned_abs())),
            Rule::UnusedToken => retention,
            Rule::Login => self.login_history.unwrap_or(retention),
        }
    }

    async fn expire_until(&self, rule: Rule, cursor: &mut u64, end: u64) -> Result<(), AccountError> {
        let (mut changes, mut documents) = (self.handle.changes(*cursor), 0);
        for _ in 0..PAGES_MAX {
            let mut page = changes.next_page(PAGE).await?;
            page.changes.retain(|Summary { id, sequence, deleted, .. }| {
                *sequence <= end && !deleted && *id.scope() == Scope::Global && id.collection() == rule.collection()
            });
            for batch in page.changes.chunks(BATCH) {
                try_join_all(batch.iter().map(|summary| self.expire_one(rule, summary))).await?;
            }
            documents += page.changes.len();
            *cursor = changes.cursor().min(end);
            if *cursor == end || documents >= DOCUMENTS_MAX {
                break;
            }
        }
        Ok(())
    }

    async fn expire_one(&self, rule: Rule, summary: &Summary) -> Result<(), AccountError> {
        let (collection, key) = (rule.collection(), summary.id.key());
        let Some(value) = self.read_intact(collection, key).await? else { return Ok(()) };
        let is_revoked = time(&value, "revoked_at").is_some();
        let edit = match rule {
            Rule::ExpiredSession => Edit::Delete,
            Rule::RevokedSession if is_revoked => Edit::Delete,
            Rule::Login if text(&value, "event") == audit::LOGIN => Edit::Delete,
            Rule::RevokedToken if is_revoked => {
                // The token goes last, so that a crash leaves nothing behind.
                for beside in [SEALED, USES] {
                    unless_outdated(self.edit(beside, key, Edit::Delete, Precondition::default()).await)?;
                }
                Edit::Delete
            }
            // Revoke first: deleting the last use would otherwise undo the removal.
            Rule::UnusedToken if !is_revoked && self.is_still_removed(key).await? => {
                Edit::MergePatch(Token::revocation(self.now()))
            }
            Rule::RevokedSession | Rule::Login | Rule::RevokedToken | Rule::UnusedToken => return Ok(()),
        };
        let unchanged =
            Precondition { if_match: Some(EtagMatch::OneOf(vec![summary.etag])), ..Precondition::default() };
        unless_outdated(self.edit(collection, key, edit, unchanged).await)
    }

    async fn is_still_removed(&self, token: &str) -> Result<bool, AccountError> {
        match self.stored_token(token).await {
            Err(AccountError::Read(ReadError::Unreadable)) => Ok(false),
            stored => Ok(stored?.is_some_and(|stored| stored.token.revoked_at.is_some())),
        }
    }
}

/// Ignores that a document is gone, changed or damaged. If it still exists, it returns later in the feed.
fn unless_outdated(outcome: Result<(), AccountError>) -> Result<(), AccountError> {
    match outcome {
        Err(AccountError::Edit(
            EditError::NotFound | EditError::Gone | EditError::Precondition { .. } | EditError::Unreadable,
        )) => Ok(()),
        outcome => outcome,
    }
}

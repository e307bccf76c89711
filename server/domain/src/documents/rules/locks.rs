//! The locks that a write holds from its check until it is durable.
//!
//! Every guard locks its areas in order and then its documents in order, so two guards cannot deadlock.
//!
//! The [`Ledger`] counts the documents and bytes of each area in a [`Tally`], whose lock is the lock of that area.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::documents::DocumentId;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use super::histories::HistorySize;
use super::ledger::{Ledger, Tally, Used};
use super::{DocumentRules, RuleError};
use crate::accounts::{AccountError, Area, Quota};
use crate::defects::planted;

/// Free locks are dropped once the table has doubled, and has at least this size.
const SWEEP_LOCKS_MIN: usize = 1_024;

/// Exclusive access to some documents and to the areas of their quotas. Dropping it unlocks them.
#[derive(Debug, Default)]
pub(crate) struct WriteGuard {
    /// The use of each locked area, including the writes that this guard has counted.
    used: BTreeMap<Area, Used>,
    histories: BTreeMap<Area, HistorySize>,
    /// What the writer's other requests add to each history.
    record_bytes: u64,
    areas: Vec<OwnedMutexGuard<Tally>>,
    documents: Vec<OwnedMutexGuard<()>>,
}

/// What a write adds to an area. It can be negative.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Growth {
    pub(crate) documents: i64,
    pub(crate) bytes: i64,
}

/// One lock for each document, created on demand.
#[derive(Debug, Default)]
pub(super) struct DocumentLocks(Mutex<LockTable>);

#[derive(Debug, Default)]
struct LockTable {
    locks: BTreeMap<DocumentId, Arc<AsyncMutex<()>>>,
    /// The size at which the free locks are dropped next.
    sweep_at: usize,
}

impl WriteGuard {
    /// Fails if none of the document's quotas has room. A number that does not grow may stay above its limit.
    pub(crate) fn check(&self, rules: &DocumentRules, growth: Growth) -> Result<(), RuleError> {
        let verdicts = rules.quotas.iter().map(|(area, quota)| self.check_quota(area, quota, growth));
        verdicts.reduce(Result::or).unwrap_or(Ok(()))
    }

    fn check_quota(&self, area: &Area, quota: &Quota, growth: Growth) -> Result<(), RuleError> {
        let used = self.used[area];
        planted!(grants, UsageForgotten, let used = Used::default());
        check_limit("documents", quota.documents, used.documents, growth.documents)?;
        check_limit("bytes", quota.bytes, used.bytes, growth.bytes)?;

        // Every write adds to the history. A delete must work nevertheless, because it leads to a purge.
        let is_delete = growth.documents < 0;
        if is_delete { Ok(()) } else { check_history(quota, self.histories[area], self.record_bytes) }
    }

    /// Counts a write for the later checks of this guard.
    pub(crate) fn count(&mut self, id: &DocumentId, growth: Growth) {
        self.count_where(|area| area.contains(id), growth);
    }

    pub(super) fn count_where(&mut self, applies: impl Fn(&Area) -> bool, growth: Growth) {
        for (_, used) in self.used.iter_mut().filter(|(area, _)| applies(area)) {
            used.documents = used.documents.saturating_add_signed(growth.documents);
            used.bytes = used.bytes.saturating_add_signed(growth.bytes);
        }
    }

    /// Locks the documents that have rules, and the areas of their quotas.
    pub(super) async fn new(
        ledger: &Ledger,
        locks: &DocumentLocks,
        documents: &[DocumentRules],
        record_bytes: u64,
    ) -> Result<Self, AccountError> {
        let mut areas: BTreeMap<&Area, BTreeSet<&Quota>> = BTreeMap::new();
        for (area, quota) in documents.iter().flat_map(|rules| &rules.quotas) {
            areas.entry(area).or_default().insert(quota);
        }
        let ids: BTreeSet<&DocumentId> =
            documents.iter().filter(|rules| !rules.is_empty()).map(|rules| &rules.id).collect();

        let mut guard = Self { record_bytes, ..Self::default() };
        for (area, quotas) in areas {
            let mut tally = ledger.lock(area).await?;
            let is_too_large = |size| quotas.iter().any(|quota| check_history(quota, size, record_bytes).is_err());
            guard.histories.insert(area.clone(), ledger.history_size(area, &mut tally, is_too_large).await?);
            guard.used.insert(area.clone(), tally.used());
            guard.areas.push(tally);
        }
        guard.documents = locks.lock_all(ids).await;
        Ok(guard)
    }

    /// Locks documents that have no quota.
    pub(super) async fn from_documents(locks: &DocumentLocks, ids: BTreeSet<&DocumentId>) -> Self {
        Self { documents: locks.lock_all(ids).await, ..Self::default() }
    }
}

impl Growth {
    /// The growth from one size of a document to another, in bytes. `None` stands for no document.
    pub(super) fn between(before: Option<u64>, after: Option<u64>) -> Self {
        let documents = i64::from(after.is_some()) - i64::from(before.is_some());
        Self { documents, bytes: after.unwrap_or(0).cast_signed() - before.unwrap_or(0).cast_signed() }
    }

    /// The part of the growth that takes room.
    pub(crate) fn taken(self) -> Self {
        Self { documents: self.documents.max(0), bytes: self.bytes.max(0) }
    }

    /// The part of the growth that frees room.
    pub(crate) fn freed(self) -> Self {
        Self { documents: self.documents.min(0), bytes: self.bytes.min(0) }
    }
}

impl DocumentLocks {
    async fn lock_all(&self, ids: BTreeSet<&DocumentId>) -> Vec<OwnedMutexGuard<()>> {
        let mut guards = Vec::with_capacity(ids.len());
        for id in ids {
            guards.push(self.lock_for(id).lock_owned().await);
        }
        guards
    }

    fn lock_for(&self, id: &DocumentId) -> Arc<AsyncMutex<()>> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if table.locks.len() >= table.sweep_at {
            table.locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            table.sweep_at = (2 * table.locks.len()).max(SWEEP_LOCKS_MIN);
        }
        table.locks.entry(id.clone()).or_default().clone()
    }
}

fn check_history(quota: &Quota, size: HistorySize, record_bytes: u64) -> Result<(), RuleError> {
    match quota.history_bytes() {
        Some(limit) if size.bytes_under(quota) + record_bytes > limit => Err(RuleError::History { limit }),
        Some(_) | None => Ok(()),
    }
}

fn check_limit(unit: &'static str, limit: Option<u64>, used: u64, growth: i64) -> Result<(), RuleError> {
    if let Some(limit) = limit
        && growth > 0
        && used.saturating_add_signed(growth) > limit
    {
        return Err(RuleError::Quota { unit, limit });
    }
    Ok(())
}

//! What the engine's expiry protocol may ask of a replica.
//!
//! Each deadline is measured in this node's uptime. It may also have an `end` by the wall clock, which keeps running
//! while the node is down.
//!
//! A parameter `clock` is the wall time on which most members agree. With `None`, only the uptime counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Replica;
use crate::api::{Etag, Summary};
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::planted;
use crate::time::{Instant, Wall};

impl<D: Document> Replica<D> {
    /// The number of documents that have a deadline.
    pub(crate) fn expiring(&self) -> usize {
        self.index().deadlines().len()
    }

    /// The time until a document's deadline, by this node's uptime or by the members' `clock`, whichever is less.
    pub(crate) fn expires_in(&self, id: &DocumentId, clock: Option<Wall>, now: Instant) -> Option<Duration> {
        let deadlines = self.index().deadlines();
        let countdowns = deadlines.countdowns(&self.index().key(id))?;
        let by_clock = deadlines.trusted_end(countdowns).zip(clock).map(|(ends, clock)| ms_until(ends, clock));
        let by_uptime = countdowns.deadline()?.left_ms(self.retained.uptime_ms(now));
        Some(Duration::from_millis(by_clock.unwrap_or(u64::MAX).min(by_uptime)))
    }

    /// Whether a document's deadline has passed, by this node's uptime.
    pub(crate) fn is_overdue(&self, id: &DocumentId, now: Instant) -> bool {
        self.expiring() > 0 && self.expires_in(id, None, now) == Some(Duration::ZERO)
    }

    /// The first deadline of a scope, in milliseconds from `now` by this node's uptime. Negative if it has passed.
    pub(crate) fn first_deadline_ms(&self, scope: &Scope, now: Instant) -> Option<i64> {
        let (due_ms, _) = self.index().deadlines().by_uptime(self.index().scope_tag(scope)).next()?;
        Some(due_ms.checked_signed_diff(self.retained.uptime_ms(now)).unwrap_or(i64::MAX))
    }

    /// The first deadline of a scope by the members' clocks.
    pub(crate) fn first_end(&self, scope: &Scope) -> Option<Wall> {
        self.index().deadlines().by_clock(self.index().scope_tag(scope)).next().map(|(ends, _)| ends)
    }

    /// Up to `limit` documents whose deadlines passed at least `ago`, or before `clock`. Leaves out damaged ones.
    pub(crate) fn expired(
        &self,
        scope: &Scope,
        ago: Duration,
        clock: Option<Wall>,
        limit: usize,
        now: Instant,
    ) -> BTreeMap<DocumentId, Etag> {
        let index = self.index();
        let tag = index.scope_tag(scope);

        // `None` is less than any deadline, so nothing is due without a horizon or a clock.
        let horizon = self.retained.uptime(now).checked_sub(ago);
        let by_uptime = index.deadlines().by_uptime(tag);
        let by_uptime = by_uptime.take_while(|(due_ms, _)| Some(Duration::from_millis(*due_ms)) <= horizon);
        let by_clock = index.deadlines().by_clock(tag).take_while(|(ends, _)| Some(*ends) <= clock);

        let keys = by_uptime.map(|(_, key)| key).chain(by_clock.map(|(_, key)| key));
        keys.filter_map(|key| index.summary(&key)).take(limit).map(|summary| (summary.id, summary.etag)).collect()
    }

    /// Whether this update of the feed is an expiry.
    pub(crate) fn has_expired(&self, summary: &Summary) -> bool {
        self.store.has_expired(summary)
    }

    /// Sets whether a local edit that leaves the deadline as it is records that in its change. Earlier releases would
    /// not show the editor of such a change.
    pub(crate) const fn record_kept_deadlines(&mut self, is_enabled: bool) {
        self.records_kept_deadlines = is_enabled;
    }

    /// On a leaf, sets whether its cluster may have a member of such a release.
    pub(crate) const fn note_earlier_cluster(&mut self, is_earlier: bool) {
        self.is_cluster_earlier = is_earlier;
    }

    /// A document with a deadline usually keeps less history than others. This exempts the matching collections.
    pub(crate) fn keep_history_of(&mut self, patterns: BTreeSet<String>) {
        planted!(self.store.faults(), LeafHistoryTrimmed, return);
        self.retained.keep_history_of(patterns);
    }

    /// Stops trusting the ends of the stored deadlines, so that they go only by the uptime.
    pub(crate) fn on_clock_jumped(&mut self, now: Instant) {
        self.retained.on_clock_jumped(&mut self.store, now);
    }

    pub(crate) fn has_etag(&self, id: &DocumentId, etag: Etag) -> bool {
        self.index().summary(&self.index().key(id)).is_some_and(|summary| summary.etag == etag)
    }

    /// Whether this node is a leaf. Only the cluster deletes a leaf's expired documents.
    pub(crate) const fn is_leaf(&self) -> bool {
        self.store.author().is_leaf()
    }
}

/// Returns zero if the end has passed.
fn ms_until(ends: Wall, clock: Wall) -> u64 {
    ends.0.saturating_sub(clock.0).try_into().unwrap_or(0)
}

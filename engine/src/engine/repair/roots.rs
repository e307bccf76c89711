//! The recent roots of each local scope.

use std::collections::{BTreeMap, VecDeque};

use crate::documents::Scope;
use crate::replication::Sum;
use crate::time::Instant;

/// A peer may lag this many writes without causing a pull.
const ROOTS_KEPT: usize = 64;

#[derive(Debug, Default)]
pub(super) struct RootHistory(BTreeMap<Scope, VecDeque<(Sum, Instant)>>);

impl RootHistory {
    pub(super) fn add(&mut self, scope: &Scope, root: Sum, now: Instant) {
        let roots = self.0.entry(scope.clone()).or_default();
        if roots.back().is_some_and(|(last, _)| *last == root) {
            return;
        }
        if roots.len() >= ROOTS_KEPT {
            roots.pop_front();
        }
        roots.push_back((root, now));
    }

    pub(super) fn clear(&mut self, scope: &Scope) {
        self.0.remove(scope);
    }

    pub(super) fn changed_at(&self, scope: &Scope) -> Instant {
        self.0.get(scope).and_then(|roots| roots.back()).map(|(_, since)| *since).unwrap_or_default()
    }

    /// Returns `other` if the scope had both roots, and `other` later. Otherwise returns `root`.
    pub(super) fn later(&self, scope: &Scope, root: Sum, other: Option<Sum>, now: Instant) -> Sum {
        let until = |root: &Sum| self.held_until(scope, root, now);
        let is_later = |other: &Sum| *other != root && until(&root).is_some_and(|held| Some(held) < until(other));
        other.filter(is_later).unwrap_or(root)
    }

    /// When the scope last had `root`. The empty root always matches.
    pub(super) fn held_until(&self, scope: &Scope, root: &Sum, now: Instant) -> Option<Instant> {
        let roots = self.0.get(scope)?;
        let mut until = now;
        for (earlier, since) in roots.iter().rev() {
            if earlier == root {
                return Some(until);
            }
            until = *since;
        }
        (root.count == 0).then_some(until)
    }
}

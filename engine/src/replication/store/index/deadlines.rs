//! Finds the documents that expire next.
//!
//! A document with concurrent heads can have several [countdowns](Countdowns), and its deadline passes when the last of
//! them has run out.
//!
//! The deadlines are sorted by two clocks:
//!
//! - Every deadline is due at some uptime.
//! - Uptime stands still while the node is down, which delays expiry. So a node can be configured to go by a deadline's
//!   `end` on the wall clock too. It trusts that end only if no clock has jumped since the countdowns started.

use std::collections::{BTreeMap, BTreeSet};

use crate::replication::store::countdowns::Countdowns;
use crate::replication::store::records::{DOC_KEY_BYTES, DocKey, SCOPE_TAG_BYTES};
use crate::time::Wall;

type ScopeTag = [u8; SCOPE_TAG_BYTES];

/// The countdowns of all records, and their deadlines in order. A document that expires takes about 250 bytes here.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    countdowns: BTreeMap<DocKey, Box<Countdowns>>,
    by_uptime: BTreeSet<(ScopeTag, u64, DocKey)>,
    /// The deadlines with a [trusted end](Deadlines::trusted_end).
    by_clock: BTreeSet<(ScopeTag, Wall, DocKey)>,
    /// Countdowns that started before this uptime ignore the wall clock.
    clock_trusted_from_ms: u64,
}

impl Deadlines {
    /// Replaces a document's countdowns. `None` removes them.
    pub(super) fn set(&mut self, key: DocKey, countdowns: Option<Box<Countdowns>>) {
        let tag = *key.0.first_chunk().expect("a key begins with its scope's tag");
        if let Some(old) = self.countdowns.remove(&key).and_then(|old| old.deadline()) {
            let was_listed = self.by_uptime.remove(&(tag, old.due_ms, key));
            assert!(was_listed, "each deadline is listed by uptime");
            if let Some(ends) = old.ends {
                self.by_clock.remove(&(tag, ends, key));
            }
        }

        let Some(countdowns) = countdowns else { return };
        if let Some(new) = countdowns.deadline() {
            self.by_uptime.insert((tag, new.due_ms, key));
            if let Some(ends) = self.trusted_end(&countdowns) {
                self.by_clock.insert((tag, ends, key));
            }
        }
        self.countdowns.insert(key, countdowns);
        assert!(self.by_uptime.len() <= self.countdowns.len(), "a document has at most one deadline");
    }

    /// Ignores the ends by the clock of all countdowns that started before this uptime.
    pub(super) fn trust_clock_from(&mut self, uptime_ms: u64) {
        self.clock_trusted_from_ms = uptime_ms;
        let mut by_clock = std::mem::take(&mut self.by_clock);
        by_clock.retain(|(.., key)| self.countdowns(key).and_then(|countdowns| self.trusted_end(countdowns)).is_some());
        self.by_clock = by_clock;
    }

    /// The deadline by the wall clock, if all countdowns started while that clock was trusted.
    pub(crate) fn trusted_end(&self, countdowns: &Countdowns) -> Option<Wall> {
        let ends = countdowns.deadline()?.ends?;
        let is_trusted = countdowns.starts_ms().all(|start_ms| start_ms >= self.clock_trusted_from_ms);
        is_trusted.then_some(ends)
    }

    pub(crate) fn countdowns(&self, key: &DocKey) -> Option<&Countdowns> {
        self.countdowns.get(key).map(Box::as_ref)
    }

    /// The number of documents that expire.
    pub(crate) fn len(&self) -> usize {
        self.by_uptime.len()
    }

    /// The uptime at which the latest countdown started. After a crash, the saved uptime may lag behind it.
    pub(crate) fn last_start_ms(&self) -> u64 {
        self.countdowns.values().flat_map(|countdowns| countdowns.starts_ms()).max().unwrap_or(0)
    }

    /// The deadlines of a scope in this node's uptime, the earliest first.
    pub(crate) fn by_uptime(&self, scope: ScopeTag) -> impl Iterator<Item = (u64, DocKey)> {
        within(&self.by_uptime, scope, 0)
    }

    /// The trusted ends of a scope, the earliest first.
    pub(crate) fn by_clock(&self, scope: ScopeTag) -> impl Iterator<Item = (Wall, DocKey)> {
        within(&self.by_clock, scope, Wall(i64::MIN))
    }
}

/// The deadlines of one scope. `least` is the lowest value of `T`.
fn within<T: Copy + Ord>(
    all: &BTreeSet<(ScopeTag, T, DocKey)>,
    scope: ScopeTag,
    least: T,
) -> impl Iterator<Item = (T, DocKey)> {
    let from = all.range((scope, least, DocKey([0; DOC_KEY_BYTES]))..);
    from.take_while(move |(tag, ..)| *tag == scope).map(|(_, at, key)| (*at, *key))
}

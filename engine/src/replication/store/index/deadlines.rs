//! Finds the documents that expire next.

use std::collections::{BTreeMap, BTreeSet};

use crate::replication::store::records::{DOC_KEY_BYTES, DocKey, SCOPE_TAG_BYTES};
use crate::replication::store::terms::Terms;
use crate::time::Wall;

type ScopeTag = [u8; SCOPE_TAG_BYTES];

/// The terms of all records, and their deadlines in order. A document that expires takes about 250 bytes here.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    terms: BTreeMap<DocKey, Box<Terms>>,
    by_uptime: BTreeSet<(ScopeTag, u64, DocKey)>,
    /// Only those whose terms all started at `clock_trusted_from_ms` or later.
    by_clock: BTreeSet<(ScopeTag, Wall, DocKey)>,
    clock_trusted_from_ms: u64,
}

impl Deadlines {
    pub(super) fn set(&mut self, key: DocKey, terms: Option<Box<Terms>>) {
        let tag = *key.0.first_chunk().expect("a key begins with its scope's tag");
        if let Some(old) = self.terms.remove(&key).and_then(|old| old.deadline()) {
            self.by_uptime.remove(&(tag, old.due_ms, key));
            old.ends.inspect(|ends| _ = self.by_clock.remove(&(tag, *ends, key)));
        }
        let Some(terms) = terms else { return };
        if let Some(new) = terms.deadline() {
            self.by_uptime.insert((tag, new.due_ms, key));
            self.by_clock.extend(self.trusted_end(&terms).map(|ends| (tag, ends, key)));
        }
        self.terms.insert(key, terms);
    }

    /// Ignores the ends by the clock of all terms that started before this uptime.
    pub(super) fn trust_clock_from(&mut self, uptime_ms: u64) {
        self.clock_trusted_from_ms = uptime_ms;
        let mut by_clock = std::mem::take(&mut self.by_clock);
        by_clock.retain(|(.., key)| self.terms(key).and_then(|terms| self.trusted_end(terms)).is_some());
        self.by_clock = by_clock;
    }

    pub(crate) fn trusted_end(&self, terms: &Terms) -> Option<Wall> {
        terms.deadline()?.ends.filter(|_| terms.starts_ms().all(|start_ms| start_ms >= self.clock_trusted_from_ms))
    }

    pub(crate) fn terms(&self, key: &DocKey) -> Option<&Terms> {
        self.terms.get(key).map(Box::as_ref)
    }

    /// The number of documents that expire.
    pub(crate) fn len(&self) -> usize {
        self.by_uptime.len()
    }

    /// An uptime that this node has certainly reached.
    pub(crate) fn last_start_ms(&self) -> u64 {
        self.terms.values().flat_map(|terms| terms.starts_ms()).max().unwrap_or(0)
    }

    pub(crate) fn by_uptime(&self, scope: ScopeTag) -> impl Iterator<Item = (u64, DocKey)> {
        within(&self.by_uptime, scope, 0)
    }

    pub(crate) fn by_clock(&self, scope: ScopeTag) -> impl Iterator<Item = (Wall, DocKey)> {
        within(&self.by_clock, scope, Wall(i64::MIN))
    }
}

fn within<T: Copy + Ord>(
    all: &BTreeSet<(ScopeTag, T, DocKey)>,
    scope: ScopeTag,
    least: T,
) -> impl Iterator<Item = (T, DocKey)> {
    let from = all.range((scope, least, DocKey([0; DOC_KEY_BYTES]))..);
    from.take_while(move |(tag, ..)| *tag == scope).map(|(_, at, key)| (*at, *key))
}

//! Finds the heads that an etag stands for. An etag is their hash, so the search must try the versions of the log.
//!
//! It first tries those that some server is known to have held: each state of this log, and what each author had
//! before and after its change. Another server may also have held any other mix of concurrent changes. Their number is
//! the product of the lengths of the concurrent chains, so that part of the search has a limit.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::Etag;
use crate::documents::ChangeHeader;
use crate::identity::ChangeHash;
use crate::replication::store::index::etag;

/// How many mixes one search tries. That covers two concurrent chains of 500 changes each.
const MIXES_MAX: usize = 1 << 18;

/// A version of the log, which moves by one change at a time. It names changes by their index.
struct VersionCursor {
    changes: Vec<GraphNode>,
    heads: BTreeSet<usize>,
}

struct GraphNode {
    hash: ChangeHash,
    parents: Vec<usize>,
    /// How many of its children the version has.
    children: usize,
}

/// Searches the versions that have the `first_heads`, and some of the `later` changes.
pub(super) fn find(first_heads: &[ChangeHash], later: &[&ChangeHeader], wanted: Etag) -> Option<Vec<ChangeHash>> {
    let mut of_authors = later.iter().rev().flat_map(|header| [std::slice::from_ref(&header.hash), &header.deps]);
    if let Some(heads) = of_authors.find(|heads| etag(heads) == wanted) {
        return Some(heads.to_vec());
    }

    let mut version = VersionCursor::new(first_heads, later);
    for index in 0..version.changes.len() {
        version.add(index);
        if let Some(heads) = version.heads_if(wanted) {
            return Some(heads);
        }
    }
    version.find_mix(first_heads.len(), wanted)
}

impl VersionCursor {
    /// The version without any change.
    fn new(first_heads: &[ChangeHash], later: &[&ChangeHeader]) -> Self {
        let first = first_heads.iter().map(|hash| (*hash, &[][..]));
        let later = later.iter().map(|header| (header.hash, &header.deps[..]));

        let mut indexes = BTreeMap::new();
        let mut changes = Vec::new();
        for (hash, deps) in first.chain(later) {
            let parents = deps.iter().filter_map(|dep| indexes.get(dep).copied()).collect();
            indexes.insert(hash, changes.len());
            changes.push(GraphNode { hash, parents, children: 0 });
        }
        Self { changes, heads: BTreeSet::new() }
    }

    /// Starts from the whole log, and keeps its first `kept` changes.
    ///
    /// Each version results from exactly one series of removals of heads with falling indexes. Trying the lowest head
    /// first keeps the latest changes longest, and so visits the recent versions first.
    fn find_mix(mut self, kept: usize, wanted: Etag) -> Option<Vec<ChangeHash>> {
        let mut removed: Vec<usize> = Vec::new();
        let mut lowest_untried = kept;
        let mut tried = 0;
        while tried < MIXES_MAX {
            let end = removed.last().copied().unwrap_or(self.changes.len());
            let Some(&head) = self.heads.range(lowest_untried..end).next() else {
                let last = removed.pop()?;
                self.add(last);
                lowest_untried = last + 1;
                continue;
            };

            self.remove(head);
            removed.push(head);
            lowest_untried = kept;
            tried += 1;
            if let Some(heads) = self.heads_if(wanted) {
                return Some(heads);
            }
        }
        None
    }

    /// The version must have the change's parents.
    fn add(&mut self, index: usize) {
        let (earlier, rest) = self.changes.split_at_mut(index);
        for parent in &rest[0].parents {
            earlier[*parent].children += 1;
            self.heads.remove(parent);
        }
        self.heads.insert(index);
    }

    fn remove(&mut self, head: usize) {
        let (earlier, rest) = self.changes.split_at_mut(head);
        for &parent in &rest[0].parents {
            earlier[parent].children -= 1;
            if earlier[parent].children == 0 {
                self.heads.insert(parent);
            }
        }
        self.heads.remove(&head);
    }

    fn heads_if(&self, wanted: Etag) -> Option<Vec<ChangeHash>> {
        let mut heads: Vec<ChangeHash> = self.heads.iter().map(|head| self.changes[*head].hash).collect();
        heads.sort_unstable();
        (etag(&heads) == wanted).then_some(heads)
    }
}

//! Finds the updates of one collection by listing its keys, so that a reader need not walk the whole change feed.
//!
//! The search takes several calls into the engine. A document that changes meanwhile moves behind
//! [`Selection::until`], where the ordinary stream finds it.

use std::collections::VecDeque;
use std::sync::Arc;

use knot_engine::Summary;
use knot_engine::documents::Scope;

use super::{Handle, ServerEngine, Stopped};

/// With more documents and tombstones than this, a reader walks the feed. It holds eight bytes for each.
const SELECTED_MAX: usize = 131_072;
/// Entries per call into the driver.
const PAGE: usize = 512;
/// A selected document is looked up twice, so a selection must be this many times shorter than the walk.
const GAIN_MIN: u64 = 2;

/// The documents that a reader wants, in any scope.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub(super) collection: Arc<str>,
    pub(super) prefixes: Arc<[String]>,
}

/// The updates that a reader must look at to catch up.
#[derive(Debug)]
pub(super) struct Selection {
    /// Their sequence numbers, ascending. They may include updates that the reader does not want.
    pub(super) sequences: VecDeque<u64>,
    /// No other wanted update has a sequence number up to this one.
    pub(super) until: u64,
}

impl Selection {
    /// The wanted updates after `cursor`. `None` if walking the feed is cheaper.
    pub(super) async fn find(handle: &Handle, wanted: &Wanted, cursor: u64) -> Result<Option<Self>, Stopped> {
        let planned = wanted.clone();
        let (until, plan) =
            handle.query(move |engine, _| (engine.sequence(), plan_search(engine, &planned, cursor))).await?;
        let Some(SearchPlan { scopes, mut budget }) = plan else { return Ok(None) };

        let mut sequences = Vec::new();
        for scope in scopes {
            let mut next = Some(SearchStep::Live { prefix_index: 0, after_key: None });
            while let Some(step) = next {
                let scope = scope.clone();
                let wanted = wanted.clone();
                let (found, following) =
                    handle.query(move |engine, _| step.read(engine, &scope, &wanted, cursor)).await?;
                next = following;

                if found.len() > budget {
                    return Ok(None);
                }
                budget -= found.len();
                sequences.extend(found.into_iter().filter(|sequence| (cursor + 1..=until).contains(sequence)));
            }
        }

        sequences.sort_unstable();
        Ok(Some(Self { sequences: sequences.into(), until }))
    }

    /// The updates at `sequences`, without those that have been superseded or purged.
    pub(super) fn updates(engine: &ServerEngine, sequences: &[u64]) -> Vec<Summary> {
        let mut updates = Vec::new();
        for &sequence in sequences {
            if let Some(update) = engine.changes_since(sequence - 1, 1).pop()
                && update.sequence == sequence
            {
                updates.push(update);
            }
        }
        updates
    }
}

/// Where a search looks, and when it gives up.
struct SearchPlan {
    scopes: Vec<Scope>,
    /// How many documents and tombstones the search may visit.
    budget: usize,
}

/// Returns `None` if a search cannot be cheaper than walking the feed from `cursor`.
fn plan_search(engine: &ServerEngine, wanted: &Wanted, cursor: u64) -> Option<SearchPlan> {
    let scopes = engine.scopes();
    let entries: u64 = scopes.iter().map(|scope| scope.documents + scope.deleted).sum();
    let walk_entries = entries.min(engine.sequence().saturating_sub(cursor));
    if walk_entries <= PAGE as u64 {
        return None;
    }
    let budget = usize::try_from(walk_entries / GAIN_MIN).unwrap_or(usize::MAX).min(SELECTED_MAX);

    // The size of a whole collection is known. Only the search can tell how many keys have a prefix.
    let collections = scopes.iter().flat_map(|scope| engine.collections(&scope.scope));
    let live: usize = collections.filter(|(name, _)| *name == wanted.collection).map(|(_, count)| count).sum();
    if live > budget && wanted.prefixes.contains(&String::new()) {
        return None;
    }

    Some(SearchPlan { scopes: scopes.into_iter().map(|scope| scope.scope).collect(), budget })
}

/// The next page of the search in one scope. It lists the live documents of each prefix, and then the tombstones.
#[derive(Debug)]
enum SearchStep {
    Live { prefix_index: usize, after_key: Option<String> },
    Deleted { after_sequence: u64 },
}

impl SearchStep {
    /// Returns the sequence numbers of this page, and the next step.
    fn read(self, engine: &ServerEngine, scope: &Scope, wanted: &Wanted, cursor: u64) -> (Vec<u64>, Option<Self>) {
        match self {
            Self::Live { prefix_index, after_key } => {
                let Some(prefix) = wanted.prefixes.get(prefix_index) else {
                    return Self::Deleted { after_sequence: cursor }.read(engine, scope, wanted, cursor);
                };

                let page = engine.list(scope, &wanted.collection, prefix, after_key.as_deref(), PAGE);
                let next = match page.get(PAGE - 1) {
                    Some(last) => Self::Live { prefix_index, after_key: Some(last.id.key().to_owned()) },
                    None => Self::Live { prefix_index: prefix_index + 1, after_key: None },
                };
                (page.iter().map(|summary| summary.sequence).collect(), Some(next))
            }
            Self::Deleted { after_sequence } => {
                let page = engine.deletes_since(scope, &wanted.collection, after_sequence, PAGE);
                let next = page.get(PAGE - 1).map(|last| Self::Deleted { after_sequence: *last });
                (page, next)
            }
        }
    }
}

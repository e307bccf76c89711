//! Finds the updates of one collection through its names, so that a reader need not walk the whole change feed.
//!
//! The search takes several calls into the engine. A document that changes meanwhile moves behind
//! [`Selection::until`], where the ordinary stream finds it.

use std::collections::VecDeque;
use std::sync::Arc;

use knot_engine::Summary;
use knot_engine::documents::Scope;

use super::{Handle, ServerEngine, Stopped};

/// A reader holds eight bytes for each. With more documents and tombstones than this, it walks the feed.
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

#[derive(Debug)]
pub(super) struct Selection {
    /// Ascending. It may include updates that the reader does not want.
    pub(super) sequences: VecDeque<u64>,
    /// No other wanted update has a sequence number up to this one.
    pub(super) until: u64,
}

impl Selection {
    /// The wanted updates after `cursor`. `None` if walking the feed is cheaper.
    pub(super) async fn find(handle: &Handle, wanted: &Wanted, cursor: u64) -> Result<Option<Self>, Stopped> {
        let of = wanted.clone();
        let (until, room) = handle.query(move |engine, _| (engine.sequence(), room(engine, &of, cursor))).await?;
        let Some((scopes, mut room)) = room else { return Ok(None) };
        let mut sequences = Vec::new();
        for scope in scopes {
            let mut next = Some(Part::Live(0, None));
            while let Some(part) = next {
                let (scope, wanted) = (scope.clone(), wanted.clone());
                let found;
                (found, next) = handle.query(move |engine, _| part.read(engine, &scope, &wanted, cursor)).await?;
                let Some(left) = room.checked_sub(found.len()) else { return Ok(None) };
                room = left;
                sequences.extend(found.into_iter().filter(|sequence| (cursor + 1..=until).contains(sequence)));
            }
        }
        sequences.sort_unstable();
        Ok(Some(Self { sequences: sequences.into(), until }))
    }

    /// The updates at `sequences`, without those that have been superseded or purged.
    pub(super) fn updates(engine: &ServerEngine, sequences: &[u64]) -> Vec<Summary> {
        let at = |sequence: &u64| engine.changes_since(sequence - 1, 1).pop().filter(|it| it.sequence == *sequence);
        sequences.iter().filter_map(at).collect()
    }
}

/// The scopes to search, and how many entries the search may visit. `None` if it cannot pay.
fn room(engine: &ServerEngine, wanted: &Wanted, cursor: u64) -> Option<(Vec<Scope>, usize)> {
    let scopes = engine.scopes();
    let entries: u64 = scopes.iter().map(|scope| scope.documents + scope.deleted).sum();
    let walk = entries.min(engine.sequence().saturating_sub(cursor));
    (walk > PAGE as u64).then_some(())?;
    let room = usize::try_from(walk / GAIN_MIN).unwrap_or(usize::MAX).min(SELECTED_MAX);
    let collections = scopes.iter().flat_map(|scope| engine.collections(&scope.scope));
    let live: usize = collections.filter(|(name, _)| *name == wanted.collection).map(|(_, count)| count).sum();
    // Only the search can tell how many keys have a prefix.
    (live <= room || !wanted.prefixes.contains(&String::new()))
        .then(|| (scopes.into_iter().map(|scope| scope.scope).collect(), room))
}

/// The next page of the search in one scope.
#[derive(Debug)]
enum Part {
    /// Under the prefix with this index, after this key.
    Live(usize, Option<String>),
    /// After this sequence number.
    Deleted(u64),
}

impl Part {
    fn read(self, engine: &ServerEngine, scope: &Scope, wanted: &Wanted, cursor: u64) -> (Vec<u64>, Option<Self>) {
        match self {
            Self::Live(index, after) => {
                let Some(prefix) = wanted.prefixes.get(index) else {
                    return Self::Deleted(cursor).read(engine, scope, wanted, cursor);
                };
                let page = engine.list(scope, &wanted.collection, prefix, after.as_deref(), PAGE);
                let last = page.get(PAGE - 1).map(|last| last.id.key().to_owned());
                let next = last.map_or(Self::Live(index + 1, None), |last| Self::Live(index, Some(last)));
                (page.iter().map(|summary| summary.sequence).collect(), Some(next))
            }
            Self::Deleted(after) => {
                let page = engine.deletes_since(scope, &wanted.collection, after, PAGE);
                let next = page.get(PAGE - 1).copied().map(Self::Deleted);
                (page, next)
            }
        }
    }
}

//! Describes durable document states for [causal tokens](crate::causal), and checks them.

use super::Replica;
use crate::api::Etag;
use crate::causal::{CausalToken, CoveredState, DOTS_MAX, Dot, Tag, prefix};
use crate::documents::{Document, DocumentId, Log, Scope};
use crate::identity::ChangeHash;
use crate::replication::open::queue::Task;
use crate::replication::retention::actors::number_of;
use crate::replication::store::index::etag;
use crate::replication::store::records::{DocKey, SCOPE_TAG_BYTES};
use crate::stats::Stats;
use crate::time::Instant;

/// How far back to look for an edit's own change. Failing that, the current heads cover it.
const SEARCHED_CHANGES_MAX: usize = 64;

impl<D: Document> Replica<D> {
    /// Returns false while the log loads.
    pub(crate) fn cover(
        &mut self,
        token: &mut CausalToken,
        id: &DocumentId,
        edited: Option<Etag>,
        now: Instant,
        stats: &mut Stats,
    ) -> bool {
        let key = self.index().key(id);
        let Some(record) = self.index().record(&key).filter(|_| !self.index().is_hidden(&key)) else { return true };
        let Some(log) = self.cached_log(&key) else {
            self.load_log(key, now, stats);
            return false;
        };
        // One change takes less room than the heads that concurrent edits have added since.
        let latest = (0..record.changes as usize).rev().take(SEARCHED_CHANGES_MAX);
        let own = edited.and_then(|edited| latest.filter_map(|at| log.hash(at)).find(|hash| etag(&[**hash]) == edited));
        let heads = own.map_or(record.heads.as_slice(), std::slice::from_ref);
        let Some(dots) = dots_of(log, heads) else { return false };
        token.replace(CoveredState {
            zone: match id.scope() {
                Scope::Global => None,
                Scope::Zone(zone) => Some(zone_tag(zone)),
            },
            name: prefix(&key.0[SCOPE_TAG_BYTES..]),
            is_system: id.collection().starts_with("knot."),
            etag: prefix(&etag(heads).0),
            dots,
        });
        true
    }

    /// Whether no read here can return an earlier state than `state`. False while a log loads.
    pub(crate) fn holds(&mut self, state: &CoveredState, now: Instant, stats: &mut Stats) -> bool {
        let scope = match state.zone {
            None => Scope::Global,
            Some(tag) if tag == zone_tag(self.store.author.zone()) => Scope::Zone(self.store.author.zone().into()),
            Some(_) => return true,
        };
        let keys: Vec<DocKey> = self.index().range(&scope, &state.name).map(|(key, _)| *key).collect();
        if keys.is_empty() {
            return state.dots.iter().all(|dot| self.is_dot_purged(&scope, dot));
        }
        keys.into_iter().any(|key| self.document_holds(key, &scope, state, now, stats))
    }

    fn document_holds(
        &mut self,
        key: DocKey,
        scope: &Scope,
        state: &CoveredState,
        now: Instant,
        stats: &mut Stats,
    ) -> bool {
        let Some(record) = self.index().record(&key) else { return false };
        // A damaged document refuses reads, and must not block requests for other documents.
        if etag(&record.heads).0.starts_with(&state.etag) || self.index().is_hidden(&key) {
            return true;
        }
        // A log with a purged actor predates the delete. The check that loads it also drops it.
        let Some(log) = self.cached_log(&key).filter(|_| !self.retained.has_purged_actor(&self.open, &key)) else {
            self.load_log(key, now, stats);
            return false;
        };
        let is_durable = |dot: &Dot| {
            let mut actors = log.actors().filter(|actor| number_of(actor) == Some(u128::from_be_bytes(dot.actor)));
            actors.any(|actor| log.has_before(actor, dot.seq, record.changes as usize))
        };
        state.dots.iter().all(|dot| is_durable(dot) || self.is_dot_purged(scope, dot))
    }

    fn is_dot_purged(&self, scope: &Scope, dot: &Dot) -> bool {
        self.retained.is_number_purged(scope, u128::from_be_bytes(dot.actor)) == Some(true)
    }

    /// `None` also while the index does not describe the log's rows.
    fn cached_log(&self, key: &DocKey) -> Option<&Log> {
        self.open.log(key).filter(|_| !self.store.is_replacing(key))
    }

    /// Loads no content.
    fn load_log(&mut self, key: DocKey, now: Instant, stats: &mut Stats) {
        if self.open.get(&key).is_none_or(|open| !open.has_tasks()) {
            self.maintain(key, Task::Check, now, stats);
        }
    }
}

/// `None` if the log lacks a head. Omits malformed actors, whose changes are in quarantine.
fn dots_of(log: &Log, heads: &[ChangeHash]) -> Option<Vec<Dot>> {
    let mut dots = Vec::new();
    for head in heads.iter().filter(|head| *head != log.genesis()).take(DOTS_MAX) {
        let (actor, seq) = log.author_of(head)?;
        dots.extend(number_of(actor).map(|number| Dot { actor: number.to_be_bytes(), seq }));
    }
    Some(dots)
}

/// Not keyed, so that a node recognises its zone before it has adopted the cluster's secret.
fn zone_tag(zone: &str) -> Tag {
    prefix(blake3::hash(zone.as_bytes()).as_bytes())
}

//! Describes durable document states for [causal tokens](crate::causal), and checks them.
//!
//! A token names a state of a document by its etag and the dots of its heads. A replica holds that state if it has the
//! same etag, or else every dot. Only the log knows the dots, so both questions may start a load, and the caller then
//! asks again.
//!
//! 1. [`Replica::cover`] issues a token, and [`Replica::holds`] checks one. Without the log, each enters its question
//!    in [`AwaitedDots`], starts the load and returns false.
//! 2. Once the log is in memory, [`Replica::judge_awaited`] stores the answers.
//! 3. The repeated call uses a stored answer if the document's index position, `record.sequence`, is still the same.

use std::collections::BTreeMap;

use super::Replica;
use crate::api::Etag;
use crate::causal::{CausalToken, CoveredState, Dot, IdPrefix, prefix};
use crate::documents::{Actor, Document, DocumentId, Log, Scope};
use crate::knob;
use crate::replication::open::queue::Task;
use crate::replication::recovery::dropped::dots_of;
use crate::replication::retention::actors::{end_of, number_of};
use crate::replication::store::author::is_system;
use crate::replication::store::index::etag;
use crate::replication::store::records::{DocKey, DocumentRecord, SCOPE_TAG_BYTES};
use crate::stats::Stats;
use crate::time::Instant;

/// How far back to look for an edit's own change. Failing that, the current heads cover it.
const SEARCHED_CHANGES_MAX: usize = 64;
/// At this many awaited entries, all are forgotten. The tokens that still wait add theirs again.
const AWAITED_MAX: usize = 16_384;

/// The dots that tokens wait for. Each is looked up as soon as its log has loaded, because a busy cache evicts the log
/// before the caller asks again.
#[derive(Debug, Default)]
pub(super) struct AwaitedDots {
    /// For tokens that are being checked: each document, actor and sequence number that one waits for. Once the dot is
    /// found, the value is the document's index position at that time.
    sought: BTreeMap<(DocKey, [u8; 16], u64), Option<u64>>,
    /// For tokens that are being issued: a document's index position and the dots of its heads, once its log has
    /// loaded, or since it was created without one.
    heads: BTreeMap<DocKey, Option<(u64, Vec<Dot>)>>,
}

/// What a token can say about a document.
enum Covered {
    /// The document is absent or damaged.
    Nothing,
    /// The dots are unknown until the log has loaded.
    NeedsLog,
    State(Etag, Vec<Dot>),
}

impl AwaitedDots {
    fn await_heads(&mut self, key: DocKey) {
        self.set_heads(key, None);
    }

    fn set_heads(&mut self, key: DocKey, heads: Option<(u64, Vec<Dot>)>) {
        if self.heads.len() >= AWAITED_MAX {
            self.heads.clear();
        }
        self.heads.insert(key, heads);
    }

    fn wants_heads(&self, key: DocKey) -> bool {
        self.heads.get(&key).is_some_and(Option::is_none)
    }

    pub(super) fn record_heads(&mut self, key: DocKey, position: u64, dots: Vec<Dot>) {
        self.set_heads(key, Some((position, dots)));
    }

    fn heads(&self, key: DocKey, position: u64) -> Option<Vec<Dot>> {
        self.heads.get(&key)?.as_ref().filter(|(at, _)| *at == position).map(|(_, dots)| dots.clone())
    }

    fn await_dots(&mut self, key: DocKey, dots: &[Dot]) {
        if self.sought.len() >= AWAITED_MAX {
            self.sought.clear();
        }
        for dot in dots {
            self.sought.entry((key, dot.actor, dot.seq)).or_default();
        }
    }

    fn sought_in(&self, key: DocKey) -> Vec<Dot> {
        let dots = self.sought.range((key, [0; 16], 0)..=(key, [u8::MAX; 16], u64::MAX));
        dots.map(|(&(_, actor, seq), _)| Dot { actor, seq }).collect()
    }

    fn record_held(&mut self, key: DocKey, dot: &Dot, position: u64) {
        self.sought.insert((key, dot.actor, dot.seq), Some(position));
    }

    /// Whether the dot was found while the document was at this index position.
    fn was_held(&self, key: DocKey, dot: &Dot, position: u64) -> bool {
        self.sought.get(&(key, dot.actor, dot.seq)) == Some(&Some(position))
    }
}

impl<D: Document> Replica<D> {
    /// Adds a state of the document to the token: the one with the etag `edited` if it can be found, or else the
    /// current one. Returns false while the log loads.
    pub(crate) fn cover(
        &mut self,
        token: &mut CausalToken,
        id: &DocumentId,
        edited: Option<Etag>,
        now: Instant,
        stats: &mut Stats,
    ) -> bool {
        let key = self.index().key(id);
        let (etag, dots) = match self.state_to_cover(key, edited) {
            Covered::Nothing => return true,
            Covered::State(etag, dots) => (etag, dots),
            Covered::NeedsLog => {
                self.awaited.await_heads(key);
                self.load_log(key, now, stats);
                return false;
            }
        };

        token.replace(CoveredState {
            zone: match id.scope() {
                Scope::Global => None,
                Scope::Zone(zone) => Some(zone_tag(zone)),
            },
            name: prefix(&key.0[SCOPE_TAG_BYTES..]),
            is_system: is_system(id.collection()),
            etag: prefix(&etag.0),
            dots,
        });
        true
    }

    fn state_to_cover(&self, key: DocKey, edited: Option<Etag>) -> Covered {
        let record = if self.index().is_hidden(&key) { None } else { self.index().record(&key) };
        let log = self.cached_log(&key);

        // Prefer the edit's own dot. It makes a smaller token than the heads that concurrent edits have added since.
        if let Some(edited) = edited {
            if let Some(record) = &record
                && let Some(log) = log
                && let Some(dots) = dots_of_edit(log, record, edited)
            {
                return Covered::State(edited, dots);
            }
            // A rebuild may have dropped the change while its request was waiting.
            if let Some(dots) = self.recovery.dropped_dots_of(edited) {
                return Covered::State(edited, dots);
            }
        }

        let Some(record) = record else { return Covered::Nothing };
        let dots = match log {
            Some(log) => dots_of(log, &record.heads),
            None => self.awaited.heads(key, record.sequence),
        };
        dots.map_or(Covered::NeedsLog, |dots| Covered::State(etag(&record.heads), dots))
    }

    /// Whether no read here can return an earlier state than `state`. False while a log loads.
    pub(crate) fn holds(&mut self, state: &CoveredState, now: Instant, stats: &mut Stats) -> bool {
        let scope = match state.zone {
            None => Scope::Global,
            Some(tag) if tag == zone_tag(self.store.author().zone()) => Scope::Zone(self.store.author().zone().into()),
            // This node serves no reads of another zone's documents.
            Some(_) => return true,
        };

        // A token has only a prefix of the name hash, which several documents may share.
        let keys: Vec<DocKey> = self.index().range(&scope, &state.name).map(|(key, _)| *key).collect();
        if keys.is_empty() {
            return state.dots.iter().all(|dot| self.is_dot_purged(&scope, dot));
        }
        keys.into_iter().any(|key| self.document_holds(key, state, now, stats))
    }

    fn document_holds(&mut self, key: DocKey, state: &CoveredState, now: Instant, stats: &mut Stats) -> bool {
        let Some(record) = self.index().record(&key) else { return false };
        // A damaged document refuses reads, and must not block requests for other documents.
        if etag(&record.heads).0.starts_with(&state.etag) || self.index().is_hidden(&key) {
            return true;
        }
        if state.dots.iter().all(|dot| self.awaited.was_held(key, dot, record.sequence)) {
            return true;
        }

        let mut holds_all = true;
        for dot in &state.dots {
            let Some(is_held) = self.holds_dot(&key, dot) else {
                self.awaited.await_dots(key, &state.dots);
                self.load_log(key, now, stats);
                return false;
            };
            holds_all &= is_held;
        }
        if holds_all {
            return true;
        }

        // A change that the log lacks may have been replayed, which only the content records.
        self.awaited.await_dots(key, &state.dots);
        if self.open.want_replays(key, record.changes as usize) {
            self.advance(key, now, stats);
        }
        false
    }

    /// Notes what waiting tokens need from the log, which must be in memory. Returns the number of durable changes if a
    /// token still misses a dot.
    pub(super) fn judge_awaited(&mut self, key: DocKey) -> Option<usize> {
        if self.awaited.wants_heads(key)
            && let Some(record) = self.index().record(&key)
            && let Some(log) = self.cached_log(&key)
            && let Some(heads) = dots_of(log, &record.heads)
        {
            self.awaited.record_heads(key, record.sequence, heads);
        }

        let dots = self.awaited.sought_in(key);
        if dots.is_empty() {
            return None;
        }
        let record = self.index().record(&key)?;
        let mut is_any_missing = false;
        for dot in dots {
            if self.holds_dot(&key, &dot)? {
                self.awaited.record_held(key, &dot, record.sequence);
            } else {
                is_any_missing = true;
            }
        }
        is_any_missing.then_some(record.changes as usize)
    }

    /// Whether the change is durable here, was replayed, or is purged. `None` without the log.
    fn holds_dot(&self, key: &DocKey, dot: &Dot) -> Option<bool> {
        let log = self.cached_log(key)?;
        // A log with a purged actor predates the delete. Treat it as not loaded: `Task::Check` will drop it.
        if self.retained.has_purged_actor(&self.open, key) {
            return None;
        }

        let record = self.index().record(key)?;
        let durable_changes = record.changes as usize;
        let is_author = |actor: &Actor| number_of(actor) == Some(u128::from_be_bytes(dot.actor));
        let is_durable = log.actors().any(|actor| is_author(actor) && log.has_before(actor, dot.seq, durable_changes));
        if is_durable || self.is_dot_purged(record.id.scope(), dot) {
            return Some(true);
        }

        let replayed = self.open.replayed(key, durable_changes);
        Some(replayed.iter().any(|(actor, last_seq)| is_author(actor) && dot.seq <= *last_seq))
    }

    /// Whether the change will never arrive: the purged actors include its actor, or the [marker](end_of) that tells
    /// tokens to stop waiting for that actor.
    fn is_dot_purged(&self, scope: &Scope, dot: &Dot) -> bool {
        let actor = u128::from_be_bytes(dot.actor);
        [actor, end_of(actor)].into_iter().any(|number| self.retained.is_number_purged(scope, number) == Some(true))
    }

    /// The log in memory, unless the document's rows are being replaced and the index does not describe them.
    fn cached_log(&self, key: &DocKey) -> Option<&Log> {
        if self.store.is_replacing(key) { None } else { self.open.log(key) }
    }

    /// Queues a task that loads the log but no content, unless the document has a task already.
    fn load_log(&mut self, key: DocKey, now: Instant, stats: &mut Stats) {
        if self.open.get(&key).is_none_or(|open| !open.has_tasks()) {
            self.queue_task_if_stored(key, Task::Check, now, stats);
        }
    }
}

/// The dot of the recent durable change that, as the only head, gave the document the etag `edited`.
fn dots_of_edit(log: &Log, record: &DocumentRecord, edited: Etag) -> Option<Vec<Dot>> {
    let latest = (0..record.changes as usize).rev().take(knob!("token_searched_changes", SEARCHED_CHANGES_MAX));
    let hash = latest.filter_map(|order| log.hash(order)).find(|hash| etag(&[**hash]) == edited)?;
    dots_of(log, &[*hash])
}

/// Hashes a zone's name. The hash is not keyed, so that a node recognises its zone before it has adopted the cluster's
/// secret.
fn zone_tag(zone: &str) -> IdPrefix {
    prefix(blake3::hash(zone.as_bytes()).as_bytes())
}

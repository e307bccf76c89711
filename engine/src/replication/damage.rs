//! Heals documents with damaged or missing rows.
//!
//! 1. The node hides the document and [rebuilds](super::rebuild) its log from the intact changes.
//! 2. Its root now differs, so repair fetches the rest.
//! 3. The document is healed once its former heads return. Otherwise the node reports a loss.
//!
//! After a loss, a node serves its peers' version. Without peers, the document stays unreadable until it is replaced or
//! deleted, or the report is dismissed.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batch::Completion;
use super::maintenance::Task;
use super::open::{Incoming, Origin};
use super::rebuild::{Cause, Rebuilt};
use super::records::{DOC_KEY_BYTES, DocKey, Snapshot};
use super::replica::{LoadPurpose, Replica};
use super::retained::{DAMAGED, meta_write};
use crate::documents::{Document, DocumentId, Scope};
use crate::identity::ChangeHash;
use crate::retention::{Damaged, Notice};
use crate::stats::Stats;
use crate::storage::Table;
use crate::time::Instant;

/// The latest detached changes are kept, since peers are least likely to have them.
const DETACHED_BYTES_MAX: usize = 8 << 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Damage {
    pub(super) number: u64,
    document: Option<DocumentId>,
    /// Former heads still missing; empty if unknown.
    heads: Vec<ChangeHash>,
    changes: u32,
    missing: u32,
    /// Intact changes that depend on damaged changes.
    detached: Vec<Bytes>,
    is_salvaged: bool,
    is_lost: bool,
    pub(super) is_readable: bool,
}

/// Row count and end index per document in a salvaged store.
pub(crate) type RowCounts = BTreeMap<DocKey, (u32, u32)>;

impl<D: Document> Replica<D> {
    /// Hides previously damaged and incomplete documents.
    pub(crate) fn recall_damage(&mut self, rows: Option<RowCounts>) {
        for (key, damage) in &self.retained.damaged {
            self.index.set_hidden(*key, !damage.is_readable);
        }
        let Some(mut rows) = rows else { return };
        let mut incomplete = Vec::new();
        for (key, record) in self.index.updated_after(0) {
            if rows.remove(&key) != Some((record.changes - record.base.rows().start, record.changes)) {
                incomplete.push((key, record.changes));
            }
        }
        for (key, changes) in incomplete.into_iter().chain(rows.into_iter().map(|(key, (_, end))| (key, end))) {
            self.note_damage(key, changes);
        }
    }

    pub(crate) fn on_damage(&mut self, table: Table, key: &[u8], now: Instant, stats: &mut Stats) {
        match (table, key.get(..DOC_KEY_BYTES).and_then(DocKey::from_slice)) {
            _ if self.failed => {}
            (Table::Meta, _) => self.rewrite_meta(key, now),
            (_, None) => {}
            (Table::Documents, Some(document)) => self.maintain(document, Task::RewriteRecord, now, stats),
            (Table::Changes, Some(document)) => {
                self.found_damage(document);
                self.advance(document, now, stats);
            }
        }
    }

    pub(super) fn found_damage(&mut self, key: DocKey) {
        let record = self.index.record(&key).filter(|_| self.retained.retention.is_some() && !self.failed);
        if let Some(record) = record {
            self.note_damage(key, record.changes);
            self.open.touch(key, &record.id).tasks.push_back(Task::Check);
        }
    }

    fn note_damage(&mut self, key: DocKey, changes: u32) {
        if self.needs_salvage(&key) {
            return;
        }
        let mut damage = self.retained.damaged.remove(&key).unwrap_or_else(|| {
            self.retained.entries += 1;
            Damage { number: self.retained.entries, ..Damage::default() }
        });
        damage.document = self.index.id(&key).or(damage.document);
        (damage.changes, damage.missing) = (damage.changes.max(changes), changes);
        (damage.is_salvaged, damage.is_lost, damage.is_readable) = (false, false, false);
        self.retained.notify(Notice::Damaged { document: damage.document.clone() });
        self.batches.write(meta_write(DAMAGED, &key.0, Some(&damage)));
        self.retained.damaged.insert(key, damage);
        self.index.set_hidden(key, true);
        for state in self.retained.scopes.values_mut() {
            state.rounds.forget_collected();
            state.syncs_wanted += 1;
        }
    }

    pub(super) fn needs_salvage(&self, key: &DocKey) -> bool {
        self.retained.damaged.get(key).is_some_and(|damage| !damage.is_salvaged)
    }

    pub(crate) fn is_healing(&self) -> bool {
        self.retained.damaged.values().any(|damage| !damage.is_lost)
    }

    pub(super) fn is_lost(&self, key: &DocKey) -> bool {
        self.retained.damaged.get(key).is_some_and(|damage| damage.is_lost)
    }

    fn is_alone_in(&self, scope: &Scope) -> bool {
        self.scope_state(scope).is_none_or(|state| state.rounds.is_alone())
    }

    /// Returns whether any rebuild was queued.
    pub(crate) fn salvage_all(&mut self, now: Instant, stats: &mut Stats) -> bool {
        let keys = self.retained.damaged.keys().filter(|key| self.needs_salvage(key) && self.index.contains(key));
        let keys: Vec<DocKey> = keys.copied().collect();
        keys.iter().for_each(|key| self.maintain(*key, Task::Check, now, stats));
        !keys.is_empty()
    }

    pub(super) fn start_salvage(&mut self, key: DocKey) {
        if self.open.get(&key).is_some_and(|open| self.is_alone_in(open.id.scope())) {
            let load = self.load(Snapshot::of(&key), LoadPurpose::Salvage(key));
            self.await_load(key, load);
        } else {
            self.start_rebuild(key, Cause::Damage(None));
        }
    }

    pub(super) fn on_salvaged(&mut self, key: DocKey, id: &DocumentId, new: &Rebuilt) {
        let Some(mut damage) = self.retained.damaged.get(&key).cloned() else { return };
        let record = self.index.record(&key);
        damage.heads.extend(record.iter().flat_map(|record| &record.heads));
        damage.heads.extend(new.left_out.last().map(|(_, header)| header.hash));
        damage.heads.retain(|head| !new.log.contains(head));
        if let Some(record) = &record {
            if new.log.start() > record.base.changes as usize {
                let changes = u32::try_from(new.log.start()).unwrap_or(u32::MAX);
                self.retained.notify(Notice::HistoryLost { document: id.clone(), changes });
            }
            if damage.heads.is_empty() {
                self.save_damage(key, None);
                return;
            }
        }
        let mut bytes = 0;
        let detached = new.left_out.iter().map(|(chunk, _)| chunk).chain(&damage.detached).rev().take_while(|chunk| {
            bytes += chunk.len();
            bytes <= DETACHED_BYTES_MAX
        });
        damage.detached = detached.cloned().collect();
        damage.detached.reverse();
        damage.missing = damage.changes.saturating_sub(u32::try_from(new.log.len()).unwrap_or(u32::MAX));
        (damage.document, damage.is_salvaged, damage.is_lost) = (Some(id.clone()), true, false);
        self.save_damage(key, Some(damage));
    }

    pub(super) fn note_restored(&mut self, key: DocKey, hash: &ChangeHash) {
        let Some(damage) = self.retained.damaged.get(&key).filter(|damage| damage.heads.contains(hash)) else { return };
        let log = self.open.get(&key).and_then(|open| open.log.as_ref());
        let mut damage = damage.clone();
        damage.heads.retain(|head| !log.is_some_and(|log| log.contains(head)));
        self.save_damage(key, Some(damage).filter(|damage| !damage.heads.is_empty()));
    }

    pub(super) fn end_damage(&mut self, key: DocKey) {
        if self.retained.damaged.contains_key(&key) {
            self.save_damage(key, None);
        }
    }

    /// Runs after a full sync: retries detached changes, then reports the rest as lost.
    pub(crate) fn conclude_healing(&mut self, scope: &Scope, now: Instant, stats: &mut Stats) {
        // Documents of a zone that this node has left go with the present zone's.
        let global = self.index.key_prefix(&Scope::Global, &[]);
        let due =
            self.retained.damaged.iter().filter(|(key, _)| key.0.starts_with(&global) == (*scope == Scope::Global));
        let due: Vec<(DocKey, Damage)> = due.map(|(key, damage)| (*key, damage.clone())).collect();
        for (key, damage) in due {
            match &damage.document {
                Some(id) if damage.is_salvaged => {
                    let (open, from) = (self.open.touch(key, id), Some(self.author.node));
                    for chunk in damage.detached {
                        self.incoming_bytes += chunk.len();
                        open.incoming.push_back(Incoming { chunk, ticket: None, from, origin: Origin::Repair });
                    }
                    open.tasks.push_back(Task::EndHealing);
                    self.advance(key, now, stats);
                }
                _ if damage.is_lost || self.open.get(&key).is_some() => {}
                _ => self.save_damage(key, Some(Damage { is_lost: true, ..damage })),
            }
        }
    }

    pub(super) fn end_healing(&mut self, key: DocKey) {
        self.drop_orphans(&key);
        let damage = self.retained.damaged.get(&key).filter(|damage| damage.is_salvaged && !damage.is_lost);
        let Some(mut damage) = damage.cloned() else { return };
        let changes = self.index.record(&key).map_or(0, |record| record.changes);
        let is_whole = damage.heads.is_empty() && changes >= damage.changes;
        damage.missing = damage.changes.saturating_sub(changes).max(1);
        damage.is_lost = true;
        damage.is_readable = damage.document.as_ref().is_some_and(|id| !self.is_alone_in(id.scope()));
        self.save_damage(key, Some(damage).filter(|_| !is_whole));
        self.rewrite_record(key);
    }

    /// The change feed skipped the document while it was hidden.
    pub(super) fn rewrite_record(&mut self, key: DocKey) {
        let Some(mut record) = self.index.record(&key) else { return };
        self.sequence += 1;
        record.sequence = self.sequence;
        if let Some(open) = self.open.get_mut(&key) {
            open.reset();
        }
        self.stage(key, record, None, Origin::Repair);
    }

    /// Takes effect once durable.
    fn save_damage(&mut self, key: DocKey, damage: Option<Damage>) {
        self.batches.write(meta_write(DAMAGED, &key.0, damage.as_ref()));
        self.batches.then(Completion::Damage { key, damage: damage.map(Box::new) });
    }

    pub(super) fn on_damage_saved(&mut self, key: DocKey, damage: Option<Damage>) {
        let Some(before) = self.retained.damaged.remove(&key) else { return };
        self.index.set_hidden(key, damage.as_ref().is_some_and(|damage| !damage.is_readable));
        let Some(damage) = damage else {
            if let Some(document) = before.document.filter(|_| !before.is_lost) {
                self.retained.status.healed_documents += 1;
                self.retained.notify(Notice::Healed { document });
            }
            return;
        };
        if damage.is_lost && !before.is_lost {
            self.retained.notify(Notice::Lost { document: damage.document.clone(), changes: damage.missing });
        }
        if let Some(document) = damage.document.as_ref().filter(|_| !before.is_salvaged) {
            let scope = document.scope();
            let held = self.retained.scopes.keys().find(|held| (**held == Scope::Global) == (*scope == Scope::Global));
            held.cloned().iter().for_each(|scope| self.retained.want_sync(scope));
        }
        self.retained.damaged.insert(key, damage);
    }

    pub(crate) fn damaged(&self, after: u64, limit: usize) -> Vec<Damaged> {
        let mut later: Vec<&Damage> = self.retained.damaged.values().filter(|damage| damage.number > after).collect();
        later.sort_unstable_by_key(|damage| damage.number);
        let shown = |damage: &Damage| Damaged {
            number: damage.number,
            document: damage.document.clone(),
            lost: damage.is_lost,
            changes: damage.missing,
        };
        later.into_iter().take(limit).map(shown).collect()
    }

    /// Removes an unplaced edit or damage report. Returns whether it existed.
    pub(crate) fn dismiss(&mut self, number: u64, now: Instant, stats: &mut Stats) -> bool {
        if self.failed {
            return false;
        }
        // The record has the last number, which must not be used again after a restart.
        self.save_history(now);
        if self.dismiss_unplaced(number) {
            return true;
        }
        let found = self.retained.damaged.iter().find(|(_, damage)| damage.number == number);
        let Some((key, changes)) = found.map(|(key, damage)| (*key, damage.changes)) else { return false };
        if self.needs_salvage(&key) && !self.index.contains(&key) && self.open.get(&key).is_none() {
            self.remove_rows(&key, 0..changes);
            self.batches.extend(self.compaction.removals(key, usize::MAX));
        }
        self.retained.damaged.remove(&key);
        self.index.set_hidden(key, false);
        self.save_damage(key, None);
        self.maintain(key, Task::RewriteRecord, now, stats);
        true
    }
}

//! Heals documents with damaged or missing rows.
//!
//! 1. The node hides the document and [rebuilds](super::rebuild) its log from the intact changes.
//! 2. Its root now differs, so repair fetches the rest.
//! 3. The document is healed once its former heads return. Otherwise the node reports a loss.
//!
//! A [`Damage`] entry tracks these steps, and an operator can list it. After a loss, a node serves its peers' version,
//! and a leaf its cluster's. Without peers, the document stays unreadable until a peer connects, the document is
//! replaced or deleted, or the damage entry is dismissed.
//!
//! A store can also lose commits without knowing what they wrote. Each document from before them is then *doubtful*: it
//! looks intact, but a lost commit may have changed or deleted it. It gets a damage entry too, and each scope gets one
//! more for the documents that only the lost commits held. These entries stay until an operator dismisses them, or
//! until a full sync with a *witness*: a peer that fetched this node's data before, and has no doubts itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::RecoveryContext;
use super::rebuild::{Rebuilds, Rebuilt};
use crate::documents::{Document, DocumentId, Scope};
use crate::identity::ChangeHash;
use crate::replication::open::queue::{Cause, Incoming, Task};
use crate::replication::retention::ScopeState;
use crate::replication::store::Store;
use crate::replication::store::author::is_system;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::index::Index;
use crate::replication::store::meta::{DAMAGED, document_in, meta_removal, meta_write};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{Corrupt, DOC_KEY_BYTES, DocKey, SCOPE_TAG_BYTES, Snapshot, decode};
use crate::retention::{DamageKind, Damaged, Notice};
use crate::storage::{LOST_COMMITS_KEY, Table, Write};

/// The latest detached changes are kept, since peers are least likely to have them.
const DETACHED_BYTES_MAX: usize = 8 << 20;
/// Doubtful documents that one full sync concludes. Each is opened, and its record is written again.
const DOUBTS_AT_ONCE_MAX: usize = 8_192;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Damage {
    number: u64,
    document: Option<DocumentId>,
    /// Former heads still missing; empty if unknown.
    heads: Vec<ChangeHash>,
    changes: u32,
    missing: u32,
    /// Intact changes that depend on damaged changes.
    detached: Vec<Bytes>,
    is_salvaged: bool,
    is_lost: bool,
    is_readable: bool,
    /// The node holds all that the cluster has of the document, so its healing needs no further sync. Only the damage
    /// entry in memory has this flag.
    #[serde(skip)]
    is_current: bool,
    /// Lost commits may have changed the document. Stored after the damage entry, where earlier releases do not look.
    #[serde(skip)]
    is_doubtful: bool,
}

impl Damage {
    pub(crate) fn read(row: &[u8]) -> Result<Self, Corrupt> {
        let with_doubt = decode(Table::Meta, row).map(|(damage, is_doubtful)| Self { is_doubtful, ..damage });
        with_doubt.or_else(|_| decode(Table::Meta, row))
    }

    /// `None` removes the row.
    fn write(key: &DocKey, damage: Option<&Self>) -> Write {
        meta_write(DAMAGED, &key.0, damage.map(|damage| (damage, damage.is_doubtful)).as_ref())
    }

    pub(crate) fn into_document(self) -> Option<DocumentId> {
        self.document
    }

    pub(crate) const fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// None of the document's rows is known to be damaged.
    pub(crate) const fn is_only_doubtful(&self) -> bool {
        self.is_doubtful && self.changes == 0
    }

    /// Whether the log is rebuilt, and a sync can still change the damage entry.
    const fn awaits_peers(&self) -> bool {
        self.is_salvaged && !(self.is_lost && self.is_readable)
    }

    /// Adds to the detached changes, up to [`DETACHED_BYTES_MAX`].
    fn detach(&mut self, rebuilt: &Rebuilt) {
        let mut kept = Vec::new();
        let mut bytes = 0;
        for chunk in rebuilt.detached.iter().chain(&self.detached).rev() {
            bytes += chunk.len();
            if bytes > DETACHED_BYTES_MAX {
                break;
            }
            kept.push(chunk.clone());
        }

        kept.reverse();
        self.detached = kept;
    }
}

/// Row count and end index per document in a salvaged store.
pub(crate) type RowCounts = BTreeMap<DocKey, (u32, u32)>;

#[derive(Debug, Default)]
pub(crate) struct Healing {
    damaged: BTreeMap<DocKey, Damage>,
    /// The keys of `damaged` by the numbers of their damage entries.
    numbers: BTreeMap<u64, DocKey>,
    /// The keys of `damaged` whose documents are doubtful.
    doubtful: BTreeSet<DocKey>,
    /// The new states that await storage, in the order of their completions. `None` ends a damage entry.
    saving: VecDeque<(DocKey, Option<Damage>)>,
    healed: u64,
    /// The documents whose damage entries the store has lost, until [`Healing::recall`].
    lost_entries: Vec<DocKey>,
    /// The store has lost commits, and the records up to this sequence number are older. Until [`Healing::recall`].
    doubted_until: Option<u64>,
}

impl Healing {
    /// Ignores unrelated keys. A store leaves an empty row in place of a corrupt damage entry.
    pub(crate) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        if key == LOST_COMMITS_KEY {
            self.doubted_until = Some(value.try_into().map_or(u64::MAX, u64::from_be_bytes));
        }
        let Some(document) = document_in(key, DAMAGED) else { return Ok(()) };
        if value.is_empty() {
            self.lost_entries.push(document);
        } else {
            self.insert(document, Damage::read(value)?);
        }
        Ok(())
    }

    fn insert(&mut self, key: DocKey, damage: Damage) {
        self.remove(&key);
        self.numbers.insert(damage.number, key);
        if damage.is_doubtful && !is_lost_commits(&key) {
            self.doubtful.insert(key);
        }
        self.damaged.insert(key, damage);
    }

    fn remove(&mut self, key: &DocKey) -> Option<Damage> {
        self.damaged.remove(key).inspect(|damage| {
            self.numbers.remove(&damage.number);
            self.doubtful.remove(key);
        })
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(crate) fn rewrite(&self, store: &mut Store, key: &[u8]) {
        if let Some(document) = document_in(key, DAMAGED) {
            store.write(Damage::write(&document, self.damaged.get(&document)));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.damaged.len()
    }

    pub(crate) const fn healed(&self) -> u64 {
        self.healed
    }

    pub(crate) fn last_number(&self) -> Option<u64> {
        self.numbers.keys().next_back().copied()
    }

    /// Hides previously damaged, incomplete and doubtful documents.
    pub(crate) fn recall(&mut self, cx: &mut RecoveryContext<'_, impl Document>, rows: Option<RowCounts>) {
        for key in std::mem::take(&mut self.lost_entries) {
            self.renew_entry(cx, key, rows.as_ref().and_then(|rows| rows.get(&key)).map_or(0, |(_, end)| *end));
        }
        for (key, damage) in &self.damaged {
            cx.store.set_hidden(*key, !damage.is_readable);
        }
        if let Some(rows) = rows {
            self.note_incomplete(cx, rows);
        }
        if let Some(sequence) = self.doubted_until.take() {
            self.note_lost_commits(cx, sequence);
        }
    }

    fn note_lost_commits(&mut self, cx: &mut RecoveryContext<'_, impl Document>, doubted_until: u64) {
        let index = cx.store.index();
        let older = index.updated_after(0).filter(|(_, record)| record.sequence <= doubted_until).map(|(key, _)| key);
        // Without its record, a document does not tell whether its last changes are lost.
        let without_record = self.damaged.keys().filter(|key| !index.contains(key)).copied();
        let scopes = cx.store.author().scopes().map(|scope| lost_commits_of(index, &scope));

        for key in older.chain(without_record).chain(scopes).collect::<Vec<_>>() {
            let known = self.damaged.get(&key).cloned();
            let mut damage = known.unwrap_or_else(|| Damage {
                number: cx.retained.next_entry_number(),
                document: cx.store.index().id(&key),
                is_salvaged: true,
                ..Damage::default()
            });
            damage.is_doubtful = true;
            damage.is_lost = false;
            damage.is_readable = false;
            cx.store.write(Damage::write(&key, Some(&damage)));
            self.insert(key, damage);
            cx.store.set_hidden(key, true);
            cx.open.remove_value(cx.store, key);
        }

        cx.store.write(meta_removal(LOST_COMMITS_KEY, &[]));
        cx.retained.on_data_lost();
    }

    fn note_incomplete(&mut self, cx: &mut RecoveryContext<'_, impl Document>, mut rows: RowCounts) {
        let mut incomplete = Vec::new();
        for (key, record) in cx.store.index().updated_after(0) {
            if rows.remove(&key) != Some((record.changes - record.base.rows().start, record.changes)) {
                incomplete.push((key, record.changes));
            }
        }
        for (key, changes) in incomplete.into_iter().chain(rows.into_iter().map(|(key, (_, end))| (key, end))) {
            self.note_damage(cx, key, changes);
        }
    }

    /// A rebuilt log looks complete, so only the damage entry showed that it lacks changes. At least one is missing.
    fn renew_entry(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, rows_end: u32) {
        let record = cx.store.index().record(&key);
        let damage = Damage {
            number: cx.retained.next_entry_number(),
            document: cx.store.index().id(&key),
            changes: record.as_ref().map_or(rows_end, |record| record.changes.saturating_add(1)),
            missing: 1,
            is_salvaged: record.is_some(),
            ..Damage::default()
        };
        cx.store.write(Damage::write(&key, Some(&damage)));
        self.insert(key, damage);
        cx.retained.want_all_syncs();
    }

    /// Removes the stored values of the hidden documents.
    pub(crate) fn remove_values(&self, cx: &mut RecoveryContext<'_, impl Document>) {
        for (key, _) in self.damaged.iter().filter(|(_, damage)| !damage.is_readable) {
            cx.open.remove_value(cx.store, *key);
        }
    }

    pub(crate) fn on_corrupt_log(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) {
        if !cx.retained.is_enabled() || cx.store.is_failed() {
            return;
        }
        if let Some(record) = cx.store.index().record(&key) {
            self.note_damage(cx, key, record.changes);
            cx.open.push_task(key, &record.id, Task::Check);
        }
    }

    fn note_damage(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, changes: u32) {
        if self.needs_salvage(&key) {
            return;
        }

        let mut damage = self
            .remove(&key)
            .unwrap_or_else(|| Damage { number: cx.retained.next_entry_number(), ..Damage::default() });
        damage.document = cx.store.index().id(&key).or(damage.document);
        damage.changes = damage.changes.max(changes);
        damage.missing = changes;
        damage.is_salvaged = false;
        damage.is_lost = false;
        damage.is_readable = false;
        damage.is_current = false;

        cx.store.outbox.notify(Notice::Damaged { document: damage.document.clone() });
        cx.store.write(Damage::write(&key, Some(&damage)));
        self.insert(key, damage);
        cx.store.set_hidden(key, true);
        cx.open.remove_value(cx.store, key);
        cx.retained.on_data_lost();
    }

    pub(crate) fn needs_salvage(&self, key: &DocKey) -> bool {
        self.damaged.get(key).is_some_and(|damage| !damage.is_salvaged)
    }

    pub(crate) fn is_healing(&self) -> bool {
        self.damaged.values().any(|damage| !damage.is_lost)
    }

    pub(crate) fn has_lost_commits(&self, index: &Index, scope: &Scope) -> bool {
        !self.damaged.is_empty() && self.damaged.contains_key(&lost_commits_of(index, scope))
    }

    /// Whether the scope has doubtful documents.
    pub(crate) fn has_doubts(&self, index: &Index, scope: &Scope) -> bool {
        let (Some(first), Some(last)) = (self.doubtful.first(), self.doubtful.last()) else { return false };
        let is_global = |key: &DocKey| index.is_in_scope(key, &Scope::Global);
        if *scope == Scope::Global {
            self.doubtful.range(..=lost_commits_of(index, scope)).next_back().is_some_and(is_global)
        } else {
            !is_global(first) || !is_global(last)
        }
    }

    pub(crate) fn hides_documents(&self) -> bool {
        self.damaged.values().any(|damage| !damage.is_readable)
    }

    /// Whether a new state of the damage entry awaits storage.
    pub(crate) fn is_saving(&self, key: &DocKey) -> bool {
        self.saving.iter().any(|(saved, _)| saved == key)
    }

    /// Whether the document has a damage entry, or one is being saved.
    pub(crate) fn concerns(&self, key: &DocKey) -> bool {
        self.damaged.contains_key(key) || self.is_saving(key)
    }

    pub(crate) fn is_lost(&self, key: &DocKey) -> bool {
        self.damaged.get(key).is_some_and(|damage| damage.is_lost)
    }

    /// The stored documents that wait for their rebuild.
    pub(crate) fn unsalvaged(&self, index: &Index) -> Vec<DocKey> {
        self.damaged.iter().filter(|(key, it)| !it.is_salvaged && index.contains(key)).map(|(key, _)| *key).collect()
    }

    pub(crate) fn on_salvaged(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        id: &DocumentId,
        new: &Rebuilt,
    ) {
        let Some(mut damage) = self.damaged.get(&key).cloned() else { return };
        let record = cx.store.index().record(&key);

        // The document is whole once its former heads are back.
        damage.heads.extend(record.iter().flat_map(|record| &record.heads));
        damage.heads.extend(new.excluded.last().map(|header| header.hash));
        damage.heads.retain(|head| !new.log.contains(head));

        // Only the record knows all of those heads.
        if let Some(record) = &record {
            if new.log.start() > record.base.changes as usize {
                let changes = u32::try_from(new.log.start()).unwrap_or(u32::MAX);
                cx.store.outbox.notify(Notice::HistoryLost { document: id.clone(), changes });
            }
            if damage.heads.is_empty() && !damage.is_doubtful {
                self.save(cx, key, None);
                return;
            }
        }

        damage.detach(new);
        damage.missing = damage.changes.saturating_sub(u32::try_from(new.log.len()).unwrap_or(u32::MAX));
        damage.document = Some(id.clone());
        damage.is_salvaged = true;
        damage.is_lost = false;
        if damage.is_current {
            cx.open.append_task(&key, Task::EndHealing);
        }
        self.save(cx, key, Some(damage));
    }

    pub(crate) fn on_appended(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, hash: &ChangeHash) {
        let Some(damage) = self.damaged.get(&key).filter(|damage| damage.heads.contains(hash)) else { return };
        let log = cx.open.log(&key);
        let mut damage = damage.clone();
        damage.heads.retain(|head| !log.is_some_and(|log| log.contains(head)));
        self.save(cx, key, Some(damage).filter(|damage| !damage.heads.is_empty() || damage.is_doubtful));
    }

    pub(crate) fn end(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) {
        if self.damaged.contains_key(&key) {
            self.save(cx, key, None);
        }
    }

    /// The damage entries to [conclude](Healing::conclude) after a full sync of the scope, and whether more are
    /// waiting.
    pub(crate) fn entries_to_conclude(
        &self,
        index: &Index,
        scope: &Scope,
        has_witness: bool,
    ) -> (Vec<(DocKey, Damage)>, bool) {
        let of_scope = || self.of_scope(index, *scope == Scope::Global);
        let mut doubts = of_scope().filter(|(_, damage)| damage.is_doubtful && (has_witness || !damage.is_lost));
        let due = of_scope().filter(|(_, damage)| !damage.is_doubtful).chain(doubts.by_ref().take(DOUBTS_AT_ONCE_MAX));
        (due.map(|(key, damage)| (*key, damage.clone())).collect(), doubts.next().is_some())
    }

    /// Documents of a zone that this node has left go with the present zone's.
    fn of_scope(&self, index: &Index, is_global: bool) -> impl Iterator<Item = (&DocKey, &Damage)> {
        self.damaged.iter().filter(move |(key, _)| index.is_in_scope(key, &Scope::Global) == is_global)
    }

    /// Concludes a leaf's report again, now that the leaf has all that its cluster has. Returns whether the document
    /// has work queued.
    pub(crate) fn on_pulled(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) -> bool {
        let Some(damage) = self.damaged.get_mut(&key).filter(|damage| damage.is_salvaged && !damage.is_readable) else {
            return false;
        };
        damage.is_lost = false;
        damage.is_current = true;
        let damage = damage.clone();
        self.conclude(cx, key, damage)
    }

    /// Retries the detached changes, and then reports the rest as lost. Returns whether the document has work queued.
    pub(crate) fn conclude(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        damage: Damage,
    ) -> bool {
        let is_confirmed = damage.is_doubtful && has_witness(cx, &key);

        // Without its record, a document is salvaged only once a request or a peer names it. That request must not fail.
        if !damage.is_salvaged
            && let Some(known) = self.damaged.get_mut(&key)
        {
            known.is_current = is_vouched_for(cx, &key, &damage);
        }

        // The sync may have brought the changes that the detached ones depend on.
        if damage.is_salvaged
            && let Some(id) = &damage.document
        {
            let from = Some(cx.store.author().node());
            let detached =
                damage.detached.into_iter().map(|chunk| Incoming { chunk, ticket: None, from, origin: Origin::Repair });
            cx.open.push_incoming(key, id, detached);
            cx.open.append_task(&key, Task::EndHealing);
            return true;
        }

        // The loss is reported already, or the document is open and its salvage is still to come.
        if (damage.is_lost && !is_confirmed) || cx.open.get(&key).is_some() {
            return false;
        }

        if is_lost_commits(&key) && is_confirmed {
            self.save(cx, key, None);
        } else {
            let is_doubtful = damage.is_doubtful && !is_confirmed;
            self.save(cx, key, Some(Damage { is_lost: true, is_doubtful, ..damage }));
        }
        false
    }

    /// Runs [`Task::EndHealing`]: ends the damage entry if the document is whole again, and otherwise reports the loss.
    pub(crate) fn end_healing(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) {
        cx.open.drop_orphans(cx.store, &key);
        let Some(mut damage) = self.damaged.get(&key).filter(|damage| damage.awaits_peers()).cloned() else { return };

        damage.is_readable = damage.is_current || is_vouched_for(cx, &key, &damage);
        if damage.is_readable {
            damage.is_doubtful = false;
        } else if damage.is_lost && !damage.is_doubtful {
            // The damage entry says so already.
            return;
        }

        let changes = cx.store.index().record(&key).map_or(0, |record| record.changes);
        let is_whole = damage.heads.is_empty() && changes >= damage.changes && !damage.is_doubtful;
        if is_whole {
            self.save(cx, key, None);
        } else {
            // Newer changes can make up the count, although a damaged one is still missing.
            let missing_min = u32::from(!damage.is_only_doubtful());
            let missing = damage.changes.saturating_sub(changes).max(missing_min);
            self.save(cx, key, Some(Damage { missing, is_lost: true, ..damage }));
        }

        // The change feed skipped the document while it was hidden.
        cx.open.rewrite_record(cx.store, key);
    }

    /// Stores the new state of a damage entry, which takes effect once it is durable. `None` ends the damage entry.
    fn save(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, damage: Option<Damage>) {
        let will_hide = damage.as_ref().is_some_and(|damage| !damage.is_readable);
        cx.store.write(Damage::write(&key, damage.as_ref()));
        if will_hide {
            cx.open.remove_value(cx.store, key);
        }
        cx.store.then(Completion::Damage { key });

        // If nothing is left of a hidden document, the readers of the change feed must learn that it is gone.
        let has_record = cx.store.index().contains(&key)
            || cx.open.is_being_created(&key)
            || cx.open.get(&key).is_some_and(|open| open.record().is_some());
        let hidden = self.damaged.get(&key).filter(|before| !before.is_readable);
        if !has_record
            && !will_hide
            && let Some(id) = hidden.and_then(|before| before.document.clone())
        {
            cx.store.report_vanished(key, id);
        }

        self.saving.push_back((key, damage));
    }

    /// The next full sync leads to the same damage entry again.
    pub(crate) fn on_refused(&mut self, cx: &mut RecoveryContext<'_, impl Document>) {
        self.saving.pop_front();
        cx.retained.want_all_syncs();
    }

    pub(crate) fn on_saved(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) {
        let (_, damage) = self.saving.pop_front().expect("completions return in order");
        let Some(before) = self.remove(&key) else { return };
        cx.store.set_hidden(key, damage.as_ref().is_some_and(|damage| !damage.is_readable));

        let Some(damage) = damage else {
            let was_damaged = !before.is_lost && !before.is_only_doubtful();
            if was_damaged && let Some(document) = before.document {
                self.healed += 1;
                cx.store.outbox.notify(Notice::Healed { document });
            }
            return;
        };
        if damage.is_lost && !before.is_lost && !damage.is_only_doubtful() {
            cx.store.outbox.notify(Notice::Lost { document: damage.document.clone(), changes: damage.missing });
        }

        // The log has just been rebuilt, so repair can fetch the rest.
        if !before.is_salvaged
            && let Some(document) = &damage.document
        {
            let [global, zone] = cx.store.author().scopes();
            cx.retained.want_sync(if *document.scope() == global { &global } else { &zone });
        }
        self.insert(key, Damage { is_current: before.is_current, ..damage });
    }

    pub(crate) fn list(&self, after: u64, limit: usize) -> Vec<Damaged> {
        let shown = |(_, key): (&u64, &DocKey)| {
            let damage = self.damaged.get(key)?;
            let kind = match damage.is_only_doubtful() {
                true if is_lost_commits(key) => DamageKind::LostCommits,
                true => DamageKind::Doubtful,
                false => DamageKind::Damaged,
            };
            let document = damage.document.clone();
            Some(Damaged { number: damage.number, document, lost: damage.is_lost, changes: damage.missing, kind })
        };
        self.numbers.range((Bound::Excluded(after), Bound::Unbounded)).filter_map(shown).take(limit).collect()
    }

    /// Removes a damage entry, and unhides its document. Dismissing lost commits also dismisses the scope's doubtful
    /// documents. System records are exempt, because a lost commit may have revoked a token.
    ///
    /// Returns the documents, whose records must then be rewritten.
    pub(crate) fn dismiss(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) -> Option<Vec<DocKey>> {
        let index = cx.store.index();
        let key = *self.numbers.get(&number)?;
        let mut keys = vec![key];
        if is_lost_commits(&key) {
            let is_plain = |id: &DocumentId| !is_system(id.collection());
            let entries = self.of_scope(index, index.is_in_scope(&key, &Scope::Global));
            let accepted =
                entries.filter(|(_, it)| it.is_only_doubtful() && it.document.as_ref().is_some_and(is_plain));
            keys.extend(accepted.map(|(key, _)| *key));
        }

        for key in &keys {
            self.dismiss_entry(cx, *key);
        }
        Some(keys)
    }

    fn dismiss_entry(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) {
        let changes = self.damaged.get(&key).map_or(0, |damage| damage.changes);
        if self.needs_salvage(&key) && !cx.store.index().contains(&key) && cx.open.get(&key).is_none() {
            cx.store.remove_rows(&key, 0..changes);
            cx.store.extend(cx.open.compaction().all_removals(key));
        }
        self.save(cx, key, None);
        self.remove(&key);
        cx.store.set_hidden(key, false);
    }
}

/// The key of the damage entry that stands for a scope's lost commits. It sorts behind the scope's documents.
fn lost_commits_of(index: &Index, scope: &Scope) -> DocKey {
    let key = index.key_prefix(scope, &[u8::MAX; DOC_KEY_BYTES - SCOPE_TAG_BYTES]);
    DocKey::from_slice(&key).expect("a tag and a name make a key")
}

pub(crate) fn is_lost_commits(key: &DocKey) -> bool {
    key.0.iter().skip(SCOPE_TAG_BYTES).all(|byte| *byte == u8::MAX)
}

/// Whether the last full sync has brought the cluster's version of the document. Only a witness can end a doubt.
fn is_vouched_for(cx: &RecoveryContext<'_, impl Document>, key: &DocKey, damage: &Damage) -> bool {
    if damage.is_doubtful { has_witness(cx, key) } else { has_peers(cx, key) }
}

/// Whether a witness took part in the last full sync.
fn has_witness(cx: &RecoveryContext<'_, impl Document>, key: &DocKey) -> bool {
    scope_of(cx, key).is_some_and(ScopeState::has_witness)
}

fn has_peers(cx: &RecoveryContext<'_, impl Document>, key: &DocKey) -> bool {
    scope_of(cx, key).is_some_and(|state| !state.rounds().is_alone())
}

/// `None` for a zone that this node has left.
fn scope_of<'a>(cx: &'a RecoveryContext<'_, impl Document>, key: &DocKey) -> Option<&'a ScopeState> {
    let scopes = cx.store.author().scopes();
    cx.retained.scope(scopes.iter().find(|scope| cx.store.index().is_in_scope(key, scope))?)
}

/// Starts the rebuild of a damaged log. Without peers, the snapshot is loaded first: it may replace damaged changes.
pub(super) fn start_salvage<D: Document>(cx: &mut RecoveryContext<'_, D>, rebuilds: &mut Rebuilds<D>, key: DocKey) {
    if cx.open.get(&key).is_some() && !has_peers(cx, &key) {
        cx.store.outbox.load(Snapshot::query_latest(&key), LoadPurpose::Salvage(key));
        cx.open.begin_rewrite(&key);
    } else {
        rebuilds.start(cx, key, Cause::Damage(None));
    }
}

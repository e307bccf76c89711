//! The uplink's durable state, and the removal of cluster data. Edits are listed as refused before they are removed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use knot_engine::documents::{Actor, AutomergeDocument, DocumentId, Editor};
use knot_engine::transfer::{Additions, Scan, StoredDocument, Transfer};
use knot_engine::{Boot, ChangeHash, ClusterId, EditError, ReadError, Summary, Table, Unplaced, UnplacedReason, Write};
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_node::storage::{LEAF_STATE_KEY, Query, Storage, StorageError, for_each_row, read_meta};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::reason::Reason;
use super::resend;
use crate::accounts::{AccountError, Coverage};
use crate::clock::Clock;
use crate::defects::planted;
use crate::leaves::selection::Selection;
use crate::leaves::status::{Problem, RefusedChange, RefusedEdit, Status, Warning};
use crate::leaves::wire::{BATCH_MAX, Creation, LastPush, WINDOW_BYTES};
use crate::records::difference;
use crate::records::store::RecordStore;

/// Present while the files may hold removed rows.
const ERASE: &[u8] = b"leaf/erase";
const REFUSED: &[u8] = b"leaf/refused/";
const COUNT_PAUSE: Duration = Duration::from_millis(50);
const ERASE_PAUSE: Duration = Duration::from_secs(5);
/// A concurrent edit makes a removal fail.
const REMOVAL_TRIES: usize = 16;
/// Replaced documents are pulled first, so only failing pulls let them exceed one batch.
const REPLACED_MAX: usize = 8 * BATCH_MAX;
const PAGE: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    /// The configured server that `servers` belong to.
    pub(super) origin: String,
    pub(super) servers: Vec<String>,
    pub(super) cluster: Option<ClusterId>,
    /// A digest.
    pub(super) token: String,
    pub(super) user: Option<String>,
    pub(super) password_mark: Option<String>,
    pub(super) signed_out: Option<Problem>,
    pub(super) last_contact: Option<i64>,
    /// The collections that may contain cluster data.
    held: Selection,
    /// The documents in `held` that may be the cluster's. `None` is all of them.
    readable: Option<Coverage>,
    /// The collections that were compared with the cluster since they were last removed. Release 4847fd2 wrote none.
    fetched: Option<Selection>,
    /// The collections in `fetched` that still wait for some of their documents.
    incomplete: BTreeSet<String>,
    /// Documents that were discarded to make way for the cluster's version, which has not arrived.
    pub(super) replaced: BTreeSet<DocumentId>,
    /// The user may read no document.
    pub(super) is_unreadable: bool,
    /// The cluster may have lost changes that it had confirmed. The next complete sync settles that.
    pub(super) is_in_doubt: bool,
    /// Runs of servers that were in the cluster when it held all that the leaf held. A restore from a copy of the data
    /// folder leaves no trace but a new run.
    pub(super) synced_runs: Vec<Boot>,
    /// All members of the cluster understood a change that says it keeps the deadline.
    pub(super) keeps_deadlines: bool,
    pub(super) token_actor: Option<Vec<u8>>,
    pub(super) last_push: Option<LastPush>,
    pub(super) last_refused: u64,
    /// Where the edits of the entry `last_refused` come from, as long as they may still be there.
    last_source: Option<Source>,
    /// The [creations](super::creations) that a pull may have dropped.
    pub(super) creations: BTreeSet<Creation>,
}

/// What holds edits before they are listed as refused.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Source {
    Document { id: DocumentId, etag: String },
    Unplaced(u64),
}

impl Saved {
    /// Whether a document that the leaf lacks was also absent from the cluster.
    pub(super) fn has_fetched(&self, collection: &str) -> bool {
        self.fetched.as_ref().is_some_and(|fetched| fetched.matches(collection))
            && !self.incomplete.contains(collection)
    }

    pub(super) fn has_fetched_all(&self, selection: &Selection) -> bool {
        self.fetched.as_ref().is_some_and(|fetched| fetched.covers_all(selection)) && self.incomplete.is_empty()
    }
}

/// What only this run knows.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) warnings: Vec<Warning>,
    /// Unix milliseconds of the last pong.
    pub(super) last_contact: Option<i64>,
    /// When the leaf and its server last held the same documents.
    pub(super) agreed_at: Option<Instant>,
}

pub(super) struct Store {
    pub(super) records: Arc<RecordStore>,
    pub(super) clock: Arc<Clock>,
    pub(super) configured: Selection,
    pub(super) status: watch::Sender<Status>,
    /// Changes when the cluster has confirmed, refused or replaced changes.
    pub(super) verdicts: watch::Sender<()>,
    /// Asks the session for a ping.
    pub(super) ping: Notify,
    /// Held from listing edits until their document is removed. Applying them in between would write nothing.
    pub(super) discarding: tokio::sync::Mutex<()>,
    saved: Mutex<Saved>,
    observed: Mutex<Observed>,
    dismissing: tokio::sync::Mutex<()>,
    has_removed: Notify,
    /// Rises before and after each batch of removals.
    removals: AtomicU64,
}

impl Store {
    pub(super) fn new(records: &Arc<RecordStore>, clock: &Arc<Clock>, selection: Selection, server: String) -> Self {
        Self {
            status: watch::Sender::new(Status { server, offline_since: Some(clock.now()), ..Status::default() }),
            records: records.clone(),
            clock: clock.clone(),
            configured: selection,
            verdicts: watch::Sender::default(),
            ping: Notify::new(),
            observed: Mutex::default(),
            saved: Mutex::default(),
            discarding: tokio::sync::Mutex::default(),
            dismissing: tokio::sync::Mutex::default(),
            has_removed: Notify::new(),
            removals: AtomicU64::new(0),
        }
    }

    pub(super) fn handle(&self) -> &Handle {
        self.records.handle()
    }

    pub(super) async fn load(&self, origin: &str, token: &str) -> Result<(), AccountError> {
        let read = |storage: &dyn Storage| {
            let (mut count, mut last) = (0, 0);
            for_each_row(storage, (Table::Meta, refused_key(0), refused_key(u64::MAX)), |key, _| {
                (count, last) = (count + 1, key.last_chunk().copied().map_or(0, u64::from_be_bytes));
                Ok::<_, StorageError>(())
            })?;
            Ok((read_meta(storage, LEAF_STATE_KEY)?, read_meta(storage, ERASE)?, count, last))
        };
        let (state, erase, refused, last) = self.handle().with_storage(read).await?.map_err(failed)?;
        let state = state.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let mut saved: Saved = crate::records::read(&state);
        saved.last_refused = saved.last_refused.max(last);
        saved.fetched.get_or_insert_with(|| saved.held.clone());
        if saved.origin != origin {
            saved.servers.clear();
        }
        if erase.is_some() {
            self.has_removed.notify_one();
        }
        self.update(|status| {
            status.signed_out = saved.signed_out.is_some() && saved.token == token;
            status.user = saved.user.clone().filter(|_| saved.signed_out.is_none());
            status.password_mark = saved.password_mark.clone().filter(|_| saved.signed_out.is_none());
            status.offline_since = saved.last_contact.or(status.offline_since);
            (status.servers, status.refused) = (saved.servers.clone(), refused);
        });
        *self.saved.lock().unwrap_or_else(PoisonError::into_inner) = saved;
        // The next listing tries again, so a full disk need not stop the leaf.
        self.withdraw_interrupted().await.ok();
        self.attribute_edits().await?;
        Ok(self.count_waiting().await?)
    }

    pub(super) async fn attribute_edits(&self) -> Result<(), Stopped> {
        let Saved { user, keeps_deadlines, .. } = self.saved();
        let attribute = move |engine: &mut ServerEngine, _| {
            engine.become_leaf(user.as_deref().and_then(Editor::new));
            engine.note_earlier_cluster(!keeps_deadlines);
        };
        self.handle().look(attribute).await
    }

    pub(super) fn saved(&self) -> Saved {
        self.saved.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn inspect<T>(&self, read: impl FnOnce(&Saved) -> T) -> T {
        read(&self.saved.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The collections to sync. Those that are no longer configured stay until the cluster has their changes.
    pub(super) fn selection(&self) -> Selection {
        self.inspect(|saved| self.configured.union(&saved.held))
    }

    /// Records a finished comparison of `selection`. `incomplete` names the collections with documents left to pull.
    pub(super) async fn note_fetched(
        &self,
        selection: &Selection,
        incomplete: BTreeSet<String>,
    ) -> Result<(), AccountError> {
        self.save(|saved| (saved.fetched, saved.incomplete) = (Some(selection.clone()), incomplete)).await
    }

    /// Discards a document that the cluster may hold. It counts as unfetched until [`Store::note_pulled`].
    pub(super) async fn discard_for_cluster(
        &self,
        id: &DocumentId,
        reason: &Reason,
        is_whole: bool,
    ) -> Result<(), AccountError> {
        if self.inspect(|saved| saved.replaced.len() < REPLACED_MAX) {
            self.save(|saved| saved.replaced.extend([id.clone()])).await?;
        }
        self.discard(id, reason, is_whole).await.map(drop)
    }

    pub(super) async fn note_pulled(&self, is_pulled: impl Fn(&DocumentId) -> bool) -> Result<(), AccountError> {
        if self.inspect(|saved| saved.replaced.iter().any(&is_pulled)) {
            self.save(|saved| saved.replaced.retain(|id| !is_pulled(id))).await?;
            self.verdicts.send_replace(());
        }
        Ok(())
    }

    /// Adds or removes a warning. It replaces another one with the same code.
    pub(super) fn set_warning(&self, warning: Warning, applies: bool) {
        let warnings = &mut self.observed().warnings;
        if applies && warnings.contains(&warning) {
            return;
        }
        warnings.retain(|known| known.code() != warning.code());
        if applies {
            tracing::warn!("{warning}; {}", warning.remedy());
            warnings.push(warning);
        }
    }

    /// Unix milliseconds.
    pub(super) fn last_contact(&self) -> Option<i64> {
        let stored = self.inspect(|saved| saved.last_contact);
        self.observed().last_contact.or(stored)
    }

    /// Calls must not overlap.
    pub(super) async fn save(&self, change: impl FnOnce(&mut Saved)) -> Result<(), AccountError> {
        let mut saved = self.saved();
        change(&mut saved);
        if saved != self.saved() {
            self.write(LEAF_STATE_KEY.into(), Some(json!(saved))).await?;
            *self.saved.lock().unwrap_or_else(PoisonError::into_inner) = saved;
        }
        Ok(())
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    pub(super) async fn note_offline(&self) {
        if self.status.borrow().online {
            // Not the current time: the machine may have slept for days.
            let since = self.last_contact();
            self.set_warning(Warning::Copied, false);
            self.update(|status| (status.online, status.synced, status.offline_since) = (false, false, since));
            self.save(|saved| saved.last_contact = since).await.ok();
        }
    }

    pub(super) async fn follow_edits(&self) -> Result<(), Stopped> {
        loop {
            let mut changes = self.handle().subscribe();
            self.count_waiting().await?;
            sleep(COUNT_PAUSE).await;
            let _ = changes.recv().await;
        }
    }

    pub(super) async fn count_waiting(&self) -> Result<(), Stopped> {
        let (selection, status) = (self.selection(), self.status.clone());
        let count = move |engine: &ServerEngine, now| {
            let unsent = engine.unsent().iter().filter(|(id, _)| selection.contains(id));
            let waiting = unsent.map(|(_, unsent)| u64::from(unsent.changes)).sum::<u64>()
                + engine.history_status(now).unplaced as u64;
            status.send_if_modified(|status| {
                status.synced &= waiting == 0;
                std::mem::replace(&mut status.waiting, waiting) != waiting
            });
        };
        self.handle().query(count).await
    }

    pub(super) async fn erase_removed(&self) -> Result<(), Stopped> {
        loop {
            self.has_removed.notified().await;
            let removals = self.removals.load(Ordering::Relaxed);
            match self.handle().with_storage(|storage| storage.erase_removed()).await? {
                Ok(()) if removals != self.removals.load(Ordering::Relaxed) => {}
                Ok(()) => drop(self.write(ERASE.into(), None).await),
                Err(error) => tracing::warn!(%error, "cannot erase removed data; the next start retries"),
            }
            sleep(ERASE_PAUSE).await;
        }
    }

    /// Includes tombstones.
    pub(super) async fn for_each_document(&self, mut visit: impl FnMut(Summary)) -> Result<(), Stopped> {
        let mut after = Some(0);
        while let Some(sequence) = after {
            let read = move |engine: &ServerEngine, _| {
                let mut page = engine.changes_since(sequence, PAGE);
                let next = page.get(PAGE - 1).map(|last| last.sequence);
                page.retain(|summary| !summary.deleted || engine.heads(&summary.id).is_some());
                (page, next)
            };
            let (page, next) = self.handle().query(read).await?;
            page.into_iter().for_each(&mut visit);
            after = next;
        }
        Ok(())
    }

    /// Removes the cluster's documents outside `kept`. Without a reason, documents with unsent changes stay.
    pub(super) async fn hold(&self, kept: Selection, reason: Option<&Reason>) -> Result<(), AccountError> {
        let held = self.saved().held;
        if held == kept {
            return Ok(());
        }
        self.save(|saved| {
            saved.fetched = saved.fetched.as_ref().map(|fetched| fetched.intersection(&kept));
            saved.last_push.take_if(|_| kept.patterns().is_empty());
        })
        .await?;
        self.note_pulled(|id| !kept.contains(id)).await?;
        let is_lost = |id: &DocumentId| held.contains(id) && !kept.contains(id);
        let mut lost = Vec::new();
        self.for_each_document(|summary| lost.extend(Some(summary.id).filter(is_lost))).await?;
        self.remove(lost, reason).await?;
        if reason.is_some() {
            self.refuse_unplaced(|id| reason.filter(|_| is_lost(id))).await?;
            self.save(|saved| saved.held = kept).await?;
        }
        Ok(self.count_waiting().await?)
    }

    /// Removes the cluster's documents outside `readable`. A collection that gains documents counts as unfetched again.
    /// Returns whether anything has changed. The next session completes an interrupted call.
    pub(super) async fn restrict(&self, readable: &Coverage) -> Result<bool, AccountError> {
        let Saved { held, readable: old, .. } = self.saved();
        let old = old.unwrap_or_else(Coverage::all);
        if old == *readable {
            return Ok(false);
        }
        let has = |coverage: &Coverage, id: &DocumentId| coverage.contains(id.collection(), id.key());
        let is_lost = |id: &DocumentId| held.contains(id) && has(&old, id) && !has(readable, id);
        self.note_pulled(is_lost).await?;
        let mut lost = Vec::new();
        self.for_each_document(|summary| lost.extend(Some(summary.id).filter(is_lost))).await?;
        planted!(grants, LostDocumentsKept, let lost = Vec::new());
        self.remove(lost, Some(&Reason::NotGranted)).await?;
        self.refuse_unplaced(|id| is_lost(id).then_some(&Reason::NotGranted)).await?;
        self.save(|saved| {
            saved.fetched = saved.fetched.as_ref().map(|fetched| fetched.without_gains(&old, readable));
            saved.readable = (!readable.is_all()).then(|| readable.clone());
        })
        .await?;
        self.count_waiting().await?;
        Ok(true)
    }

    /// Also erases the documents from the files. While the cluster is in doubt, confirmed edits count as unsent.
    pub(super) async fn remove(&self, ids: Vec<DocumentId>, reason: Option<&Reason>) -> Result<(), AccountError> {
        let mut has_removed = false;
        for batch in ids.chunks(BATCH_MAX) {
            let mut batch = self.stored(batch.to_vec()).await?;
            let doubtful = self.doubtful(&batch).await?;
            let is_clean = |stored: &StoredDocument| stored.unsent.is_none() && !doubtful.contains(&stored.id);
            batch.retain(|stored| reason.is_some() || is_clean(stored));
            if !batch.is_empty() && !std::mem::replace(&mut has_removed, true) {
                self.note_removal().await?;
            }
            let (clean, edited): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_clean);
            let forgotten = try_join_all(clean.iter().map(|stored| self.forget(stored))).await?;
            let rest = clean.into_iter().zip(forgotten).filter(|(_, is_done)| !is_done).map(|(stored, _)| stored);
            for stored in rest.chain(edited).collect::<Vec<_>>() {
                self.discard(&stored.id, reason.ok_or(EditError::Busy)?, doubtful.contains(&stored.id)).await?;
            }
        }
        if has_removed {
            self.note_removal().await?;
            self.has_removed.notify_one();
        }
        Ok(())
    }

    /// The documents that this leaf has edited, if the cluster may have lost those edits.
    async fn doubtful(&self, batch: &[StoredDocument]) -> Result<BTreeSet<DocumentId>, Stopped> {
        if !self.inspect(|saved| saved.is_in_doubt) {
            return Ok(BTreeSet::new());
        }
        let (batch, node) = (batch.to_vec(), self.handle().node_id().await?);
        let find = move |scan: Scan<'_>| {
            let is_edited = |stored: &StoredDocument| {
                let latest = stored.holding::<AutomergeDocument>(scan, node).and_then(|mut held| held.actors.pop());
                latest.is_some_and(|actor| Actor(actor).is_of_leaf(node, &stored.id))
            };
            batch.into_iter().filter(is_edited).map(|stored| stored.id).collect()
        };
        self.handle().with_scan(find).await
    }

    /// Forgets a document and returns the entry for its edits. `is_whole` lists the whole value, even without unsent changes.
    pub(super) async fn discard(
        &self,
        id: &DocumentId,
        reason: &Reason,
        is_whole: bool,
    ) -> Result<Option<RefusedEdit>, AccountError> {
        let _turn = self.discarding.lock().await;
        self.withdraw_interrupted().await?;
        for _ in 0..REMOVAL_TRIES {
            let stored = self.stored(vec![id.clone()]).await?.swap_remove(0);
            let mut entry = None;
            if let Some(etag) = stored.etag().filter(|_| is_whole || stored.unsent.is_some()) {
                // Nobody has chosen to delete a document that has expired, and this is its last copy.
                let is_last_copy =
                    matches!(reason, Reason::Deleted | Reason::NameReused) && self.may_have_expired(&stored).await?;
                let (edits, reason) = match self.edits(&stored, is_whole || is_last_copy).await {
                    Err(AccountError::Read(ReadError::Unreadable)) => {
                        (self.intact_edits(stored.clone()).await?, Reason::Damaged(Box::new(reason.clone())))
                    }
                    edits => (edits?, reason.clone()),
                };
                let source = Source::Document { id: id.clone(), etag: etag.to_string() };
                let listed = self.refuse(id, source, &reason, edits, self.deadline_of(stored.clone()).await?).await?;
                if !is_whole && self.inspect(|saved| saved.signed_out == Some(Problem::UserInactive)) {
                    resend::keep(self, listed.change.number, &stored).await?;
                }
                entry = Some(listed);
            }
            if self.forget(&stored).await? {
                self.save(|saved| {
                    saved.last_source = None;
                    // The cluster will never have this push, and that says nothing about later restores.
                    saved.last_push.take_if(|push| is_whole && push.id == *id);
                })
                .await?;
                return Ok(entry);
            }
            if let Some(entry) = entry {
                self.dismiss(entry.change.number).await?;
            }
        }
        Err(EditError::Busy.into())
    }

    /// Removes the last entry if a crash came between listing its edits and removing them. They would otherwise be
    /// listed again or sent, and applying the entry would count an increment twice.
    async fn withdraw_interrupted(&self) -> Result<(), AccountError> {
        let (source, entry) = self.inspect(|saved| (saved.last_source.clone(), saved.last_refused));
        let is_there = match source {
            None => return Ok(()),
            Some(Source::Document { id, etag }) => {
                self.stored(vec![id]).await?[0].etag().is_some_and(|held| held.to_string() == etag)
            }
            Some(Source::Unplaced(number)) => {
                self.handle().next_unplaced(number.saturating_sub(1)).await?.is_some_and(|next| next.number == number)
            }
        };
        if is_there {
            self.dismiss(entry).await?;
        }
        self.save(|saved| saved.last_source = None).await
    }

    pub(super) async fn stored(&self, ids: Vec<DocumentId>) -> Result<Vec<StoredDocument>, Stopped> {
        self.handle().query(move |engine, _| ids.iter().map(|id| engine.stored(id)).collect()).await
    }

    async fn note_removal(&self) -> Result<(), AccountError> {
        self.removals.fetch_add(1, Ordering::Relaxed);
        self.write(ERASE.into(), Some(Value::Null)).await
    }

    async fn forget(&self, stored: &StoredDocument) -> Result<bool, Stopped> {
        self.handle().transfer(stored.id.clone(), Transfer::Forget(stored.etag())).await
    }

    /// Omits the unchanged fields, which the user may have lost the right to read.
    async fn edits(&self, stored: &StoredDocument, is_whole: bool) -> Result<Option<Edits>, AccountError> {
        let version = |heads| self.handle().version(stored.id.clone(), heads);
        if let Some(unsent) = stored.unsent.as_ref().filter(|_| !is_whole)
            && let Ok(after) = version(vec![unsent.last]).await?
        {
            let before = version(unsent.before.clone()).await?.ok().filter(|before| !before.deleted);
            let value =
                self.with_losers(stored.clone(), [unsent.before.clone(), vec![unsent.last]], after.value).await?;
            let patch = || difference(before.as_ref().map(|before| &before.value), value.clone());
            let additions = self.additions(stored.clone()).await?;
            return Ok((!after.deleted).then(|| Edits { additions, ..Edits::new(patch(), &value) }));
        }
        let Some(value) = self.records.read(stored.id.collection(), stored.id.key()).await? else { return Ok(None) };
        let value = self.with_losers(stored.clone(), [Vec::new(), stored.heads().to_vec()], value).await?;
        Ok(Some(Edits::new(value.clone(), &value)))
    }

    /// The engine does not serve a damaged document, so this lists all that its log still holds.
    async fn intact_edits(&self, stored: StoredDocument) -> Result<Option<Edits>, Stopped> {
        let read = move |scan: Scan<'_>| {
            let value = || stored.intact_value::<AutomergeDocument>(scan).unwrap_or_else(|| json!({}));
            stored.is_live().then(value).map(|value| Edits::new(value.clone(), &value))
        };
        self.handle().with_scan(read).await
    }

    /// An edit can have lost against a pulled one. The entry is its last copy.
    async fn with_losers(
        &self,
        stored: StoredDocument,
        [earlier, heads]: [Vec<ChangeHash>; 2],
        mut value: Value,
    ) -> Result<Value, Stopped> {
        let node = self.handle().node_id().await?;
        let show = move |scan: Scan<'_>| {
            stored.show_losers::<AutomergeDocument>(scan, node, [&earlier, &heads], &mut value);
            value
        };
        self.handle().with_scan(show).await
    }

    async fn may_have_expired(&self, stored: &StoredDocument) -> Result<bool, Stopped> {
        let stored = stored.clone();
        self.handle().with_scan(move |scan: Scan<'_>| stored.may_have_expired::<AutomergeDocument>(scan)).await
    }

    /// The document's time to live, and whether the unsent edits have said nothing about it.
    async fn deadline_of(&self, stored: StoredDocument) -> Result<(Option<Duration>, bool), Stopped> {
        let node = self.handle().node_id().await?;
        let find = move |scan: Scan<'_>| (stored.ttl(), stored.unsent_keeps_deadline::<AutomergeDocument>(scan, node));
        self.handle().with_scan(find).await
    }

    async fn additions(&self, stored: StoredDocument) -> Result<Option<Additions>, Stopped> {
        let node = self.handle().node_id().await?;
        let find = move |scan: Scan<'_>| stored.unsent_additions::<AutomergeDocument>(scan, node);
        self.handle().with_scan(find).await
    }

    /// Lists the engine's unplaced edits as refused. Returns the documents of pending edits, for which `reason` has none.
    pub(super) async fn refuse_unplaced<'a>(
        &self,
        reason: impl Fn(&DocumentId) -> Option<&'a Reason>,
    ) -> Result<Vec<DocumentId>, AccountError> {
        self.withdraw_interrupted().await?;
        let (mut pending, mut after) = (Vec::new(), 0);
        while let Some(entry) = self.handle().next_unplaced(after).await? {
            after = entry.number;
            let why = match reason(&entry.document) {
                Some(reason) => reason,
                None if entry.awaits_author => &Reason::OfAnotherAuthor,
                None if entry.reason == UnplacedReason::Deleted => &Reason::Deleted,
                None if entry.reason == UnplacedReason::Conflict => &Reason::Conflict,
                None => {
                    pending.push(entry.document);
                    continue;
                }
            };
            let deadline = (entry.ttl, entry.keeps_deadline);
            self.refuse(&entry.document, Source::Unplaced(after), why, unplaced_fields(&entry), deadline).await?;
            self.handle().dismiss(after).await?;
        }
        Ok(pending)
    }

    async fn refuse(
        &self,
        id: &DocumentId,
        source: Source,
        reason: &Reason,
        edits: Option<Edits>,
        (ttl, keeps_deadline): (Option<Duration>, bool),
    ) -> Result<RefusedEdit, AccountError> {
        self.save(|saved| (saved.last_refused, saved.last_source) = (saved.last_refused + 1, Some(source))).await?;
        let (collection, key) = (id.collection().to_owned(), id.key().to_owned());
        let (value, nulls, additions) =
            edits.map_or((None, None, None), |edits| (Some(edits.patch), edits.nulls, edits.additions));
        let change = RefusedChange {
            number: self.saved().last_refused,
            collection,
            key,
            reason: reason.to_string(),
            at: self.clock.now(),
            value,
        };
        let certain_until = (*reason == Reason::ReceivedBefore).then_some(0);
        let awaits_author = *reason == Reason::OfAnotherAuthor;
        let stored = RefusedEdit { change, nulls, additions, certain_until, awaits_author, ttl, keeps_deadline };
        self.write(refused_key(stored.change.number), Some(json!(stored))).await?;
        tracing::warn!(document = id.to_string(), reason = stored.change.reason, "a change is listed as refused");
        self.update(|status| status.refused += 1);
        self.verdicts.send_replace(());
        Ok(stored)
    }

    pub(super) async fn refused(&self, after: u64, limit: usize) -> Result<Vec<RefusedEdit>, AccountError> {
        let mut entries: Vec<RefusedEdit> = Vec::new();
        while entries.len() < limit {
            let start = refused_key(entries.last().map_or(after, |last| last.change.number).saturating_add(1));
            let query = Query { table: Table::Meta, start, end: refused_key(u64::MAX), bytes_max: WINDOW_BYTES };
            let scan = self.handle().with_storage(move |storage| storage.scan(&query)).await?.map_err(failed)?;
            for (_, bytes) in scan.entries.iter().take(limit - entries.len()) {
                entries.push(serde_json::from_slice(bytes).map_err(|_| ReadError::Unreadable)?);
            }
            if scan.complete {
                break;
            }
        }
        Ok(entries)
    }

    pub(super) async fn dismiss(&self, number: u64) -> Result<bool, AccountError> {
        let _turn = self.dismissing.lock().await;
        let exists = self.is_listed(number).await?;
        if exists {
            resend::forget(self, number).await?;
            self.write(refused_key(number), None).await?;
            self.update(|status| status.refused = status.refused.saturating_sub(1));
        }
        Ok(exists)
    }

    /// Stops resending an entry, and replaces its reason.
    pub(super) async fn give_up(&self, number: u64, reason: &Reason) -> Result<(), AccountError> {
        self.amend(number, |entry| entry.change.reason = reason.to_string()).await?;
        resend::forget(self, number).await
    }

    /// Changes an entry, unless it was dismissed.
    pub(super) async fn amend(&self, number: u64, change: impl FnOnce(&mut RefusedEdit)) -> Result<(), AccountError> {
        let _turn = self.dismissing.lock().await;
        let entry = self.refused(number.saturating_sub(1), 1).await?.pop();
        let Some(mut entry) = entry.filter(|entry| entry.change.number == number) else { return Ok(()) };
        change(&mut entry);
        self.write(refused_key(number), Some(json!(entry))).await
    }

    pub(super) async fn is_listed(&self, number: u64) -> Result<bool, AccountError> {
        Ok(self.refused(number.saturating_sub(1), 1).await?.iter().any(|entry| entry.change.number == number))
    }

    async fn write(&self, key: Bytes, value: Option<Value>) -> Result<(), AccountError> {
        self.write_bytes(key, value.map(|value| value.to_string().into())).await
    }

    pub(super) async fn write_bytes(&self, key: Bytes, value: Option<Bytes>) -> Result<(), AccountError> {
        let write = Write { table: Table::Meta, key, value };
        self.handle().with_storage(|storage| storage.commit(&[&[write]])).await?.map_err(failed)
    }
}

/// The edited fields of a document that still exists.
struct Edits {
    patch: Value,
    nulls: Option<Value>,
    additions: Option<Additions>,
}

impl Edits {
    /// `edited` is the document after the edits.
    fn new(patch: Value, edited: &Value) -> Self {
        Self { nulls: shared_nulls(&patch, edited), patch, additions: None }
    }
}

/// The nulls that both values have at the same place, inside the objects that lead to them.
fn shared_nulls(patch: &Value, edited: &Value) -> Option<Value> {
    let Value::Object(fields) = patch else { return (patch.is_null() && edited.is_null()).then_some(Value::Null) };
    let shared = |(name, field): (&String, &Value)| Some((name.clone(), shared_nulls(field, edited.get(name)?)?));
    let nulls: Map<String, Value> = fields.iter().filter_map(shared).collect();
    (!nulls.is_empty()).then_some(Value::Object(nulls))
}

fn unplaced_fields(entry: &Unplaced) -> Option<Edits> {
    let value = entry.value.as_ref()?;
    let mut patch = if entry.fields.is_empty() { value.clone() } else { Value::Null };
    for pointer in &entry.fields {
        let path = pointer.split('/').skip(1).map(|name| name.replace("~1", "/").replace("~0", "~"));
        *path.fold(&mut patch, |patch, name| &mut patch[name]) = value.pointer(pointer).cloned().unwrap_or_default();
    }
    Some(Edits::new(patch, value))
}

fn refused_key(number: u64) -> Bytes {
    [REFUSED, &number.to_be_bytes()].concat().into()
}

pub(super) fn failed(error: StorageError) -> AccountError {
    if matches!(error, StorageError::Full) { EditError::DiskFull.into() } else { EditError::StorageFailed.into() }
}

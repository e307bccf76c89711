//! Syncs documents in batches: pull what the leaf lacks, then push what the server's heads do not cover.
//!
//! A document in the [`Backlog`] is *queued* for one of the next batches, or *deferred* until a retry. If the cluster
//! will not take the leaf's version, the leaf *discards* it: it lists its edits as refused, forgets the document, and
//! pulls the cluster's version. An *entry* is one numbered item in that list of refused changes.
//!
//! A server is *complete* if it has the data of all members. Only then does the cluster lack what that server lacks.
//!
//! When the cluster purges a document, it remembers the actors of its changes as *purged*, and so recognises an old
//! copy. A [`Holding`] describes what one side has of a document: its heads, and a few of its actors. A *window* is the
//! payload of one message. A change is *unsent* until a server has confirmed it.
//!
//! The leaf is *in doubt* after a sign that the cluster was restored from a backup. It may then hold the last copy of a
//! document, and so lists the whole value instead of only its unsent edits.
//!
//! [`Backlog::advance`] takes each document of a batch through these steps:
//!
//! | Step | The server answers | The leaf |
//! |---|---|---|
//! | pull | with all missing changes | stores them; the document is now *current*, and goes on to the push |
//! | pull | with a base snapshot first | stores it too, and replays its [late edits](crate::leaves#one-late-edit) before the push |
//! | pull | that it was purged | discards it, or creates it again if the purge was of an earlier document |
//! | push | that it has stored all | confirms the changes, which ends the document's sync |
//! | push | with a refusal | discards it, once the other documents have had their turn |
//! | both | for a part only | queues it again |
//! | both | with `Retry` | defers it |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Ttl};
use knot_engine::knob;
use knot_engine::transfer::{Export, Holding, Scan, StoredDocument, Transfer};
use knot_engine::{ChangeHash, EditOptions, EditRequest, EtagMatch, NodeId, Precondition};
use knot_node::handle::ServerEngine;
use serde_json::Value;
use tokio::time::Instant;

use super::connection::{Connection, Ended, unexpected};
use super::creations;
use super::reason::Reason;
use super::store::{Preserve, Store};
use crate::leaves::selection::Selection;
use crate::leaves::status::RefusedEdit;
use crate::leaves::wire::{BATCH_MAX, LastPush, Pull, Pulled, Pushed, Request, Response, WINDOW_BYTES, bytes_of};
use crate::marks::sometimes;

const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// If a server with the data of all members lacks changes for this long, the cluster has lost them.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// The longest that a stalled push of one document delays the refusal of another.
const UNFINISHED_WAIT_MAX: Duration = Duration::from_secs(20);

/// The documents that may differ. Each is queued at most once.
pub(super) struct Backlog<'a> {
    store: &'a Store,
    node: NodeId,
    selection: Selection,
    /// The documents that must still arrive before the first sync of their collections is complete.
    pub(super) awaited: BTreeSet<DocumentId>,
    queue: VecDeque<DocumentId>,
    /// The documents of `queue`, for lookups.
    queued: BTreeSet<DocumentId>,
    /// Where the next pull continues, for each document that has arrived in part.
    resume: BTreeMap<DocumentId, u32>,
    /// The last change that the server has stored, for each document that was pushed in part. The server does not know
    /// the leaf's heads then. Without this change in the next pull, it would send back what the leaf has just pushed.
    pushed_until: BTreeMap<DocumentId, ChangeHash>,
    /// Since when a complete server has lacked changes that the leaf cannot send.
    lacking_since: BTreeMap<DocumentId, Instant>,
    /// The entries of purged documents, until a pull shows whether the cluster has another document of that name.
    purged: BTreeMap<DocumentId, PurgedEntry>,
    deferred: BTreeSet<DocumentId>,
    /// The documents that were refused once and queued again, because those behind them may make room in a quota.
    refused_once: BTreeSet<DocumentId>,
    /// The documents whose push is partial or must be retried, with the time of their last progress or first attempt.
    unfinished: BTreeMap<DocumentId, Instant>,
    /// When the deferred documents are queued again.
    pub(super) retry_at: Option<Instant>,
    backoff: Duration,
    /// When a push last succeeded, or nothing was deferred.
    pub(super) progress_at: Instant,
}

/// The refused change of a document that the cluster has purged.
struct PurgedEntry {
    number: u64,
    /// If the entry is a delete, the authors of the version that it deleted.
    deleted_authors: Option<Vec<Actor>>,
}

/// Documents that the leaf has pulled completely, with the server's heads.
type PulledHeads = Vec<(DocumentId, Vec<ChangeHash>)>;

/// A document of which the leaf holds changes of a purged actor.
struct PurgedDocument {
    stored: StoredDocument,
    /// Whether the last actor of the leaf's [`Holding`] is purged too.
    with_latest_actor: bool,
}

/// One document's part of a push to the server.
struct PushedDocument {
    stored: StoredDocument,
    changes: Vec<Bytes>,
    /// The number of changes, if they are all that the server lacks.
    count_if_all: Option<usize>,
}

/// The server's refusal of one document in a push.
struct RefusedPush {
    id: DocumentId,
    reason: Reason,
    preserve: Preserve,
}

impl<'a> Backlog<'a> {
    pub(super) fn new(store: &'a Store, node: NodeId, selection: Selection) -> Self {
        Self {
            store,
            node,
            selection,
            awaited: BTreeSet::new(),
            queue: VecDeque::new(),
            queued: BTreeSet::new(),
            resume: BTreeMap::new(),
            pushed_until: BTreeMap::new(),
            lacking_since: BTreeMap::new(),
            purged: BTreeMap::new(),
            deferred: BTreeSet::new(),
            refused_once: BTreeSet::new(),
            unfinished: BTreeMap::new(),
            retry_at: None,
            backoff: RETRY_MIN,
            progress_at: Instant::now(),
        }
    }

    pub(super) fn add(&mut self, id: DocumentId) {
        if self.selection.contains(&id) && self.queued.insert(id.clone()) {
            self.queue.push_back(id);
        }
    }

    /// All documents, in the order in which they will be synced.
    pub(super) fn iter(&self) -> impl Iterator<Item = &DocumentId> {
        self.queue.iter().chain(&self.deferred)
    }

    pub(super) fn len(&self) -> usize {
        self.queued.len() + self.deferred.difference(&self.queued).count()
    }

    pub(super) fn contains(&self, id: &DocumentId) -> bool {
        self.queued.contains(id) || self.deferred.contains(id)
    }

    /// Queues a document that the cluster has purged, and whose edits are in the refused change `number`.
    pub(super) fn add_purged(&mut self, id: DocumentId, number: u64, deleted_authors: Option<Vec<Actor>>) {
        self.purged.insert(id.clone(), PurgedEntry { number, deleted_authors });
        self.add(id);
    }

    fn add_first(&mut self, id: DocumentId) {
        if self.queued.insert(id.clone()) {
            self.queue.push_front(id);
        }
    }

    /// Queues a document again after its batch hit the time or size limit, ahead of the refused ones in `refused_once`.
    fn requeue(&mut self, id: DocumentId) {
        if self.refused_once.is_empty() || self.refused_once.contains(&id) { self.add(id) } else { self.add_first(id) }
    }

    pub(super) fn defer(&mut self, id: DocumentId) {
        self.deferred.insert(id);
        self.retry_at.get_or_insert(Instant::now() + self.backoff);
    }

    /// Syncs one batch. Returns false if no document is due.
    pub(super) async fn advance(&mut self, connection: &mut Connection) -> Result<bool, Ended> {
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.backoff = RETRY_MAX.min(self.backoff * 2);
            for id in std::mem::take(&mut self.deferred) {
                self.add(id);
            }
        }

        if self.queue.is_empty() {
            self.refused_once.clear();
            if self.deferred.is_empty() {
                self.retry_at = None;
                self.backoff = RETRY_MIN;
                self.progress_at = Instant::now();
            }
            return Ok(false);
        }

        let batch: Vec<DocumentId> = self.queue.drain(..self.queue.len().min(knob!("leaf_batch", BATCH_MAX))).collect();
        for id in &batch {
            self.queued.remove(id);
            self.deferred.remove(id);
        }

        let (readable, forbidden): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|id| connection.readable.contains(id.collection(), id.key()));
        if !forbidden.is_empty() {
            let reason = if connection.grant.may_read { Reason::NotGranted } else { Reason::Unreadable };
            self.discard_forbidden(forbidden, &reason).await?;
        }
        if !readable.is_empty() {
            let (current, is_complete) = self.pull(connection, readable).await?;
            self.push(connection, current, is_complete).await?;
        }
        Ok(true)
    }

    /// Discards the documents with unsent changes among those that the user may not read. No server would take them.
    async fn discard_forbidden(&mut self, ids: Vec<DocumentId>, reason: &Reason) -> Result<(), Ended> {
        for stored in self.store.rows.stored(ids).await? {
            self.resume.remove(&stored.id);
            if stored.unsent.is_some() {
                self.store.removal.discard(&stored.id, reason, Preserve::UnsentEdits).await?;
            }
        }
        Ok(())
    }

    /// Fetches and stores the changes that the leaf lacks. Also returns whether the server is complete.
    async fn pull(
        &mut self,
        connection: &mut Connection,
        batch: Vec<DocumentId>,
    ) -> Result<(PulledHeads, bool), Ended> {
        let store = self.store;
        let (pulls, mut asked) = self.prepare_pulls(batch).await?;
        let Response::Pulled { documents, is_complete } = connection.ask(&Request::Pull(pulls)).await? else {
            return Err(unexpected());
        };
        for unanswered in asked.drain(documents.len().min(asked.len())..) {
            self.requeue(unanswered.id);
        }

        // Storing the answers can drop an unsent change in which the leaf created a document. The cluster must then
        // purge that change's actor, as `creations` explains, so record those actors first.
        let mut at_risk = Vec::new();
        for (stored, pulled) in asked.iter().zip(&documents) {
            if stored.unsent.is_some() && may_drop_changes(pulled) {
                at_risk.push(stored.clone());
            }
        }
        let mut creators = creations::note(store, self.node, at_risk).await?;
        let has_creations = !creators.is_empty();

        sometimes!("pull received");
        let (current, purged) = self.import(asked, documents, is_complete).await?;
        store.removal.end_replacement(|id| current.iter().any(|(pulled, _)| pulled == id)).await?;
        self.update_purged_entries(connection, &current).await?;

        for document in purged {
            match creators.remove(&document.stored.id) {
                Some(creator) => self.on_purged_creation(connection, document.stored.id, creator).await?,
                None => self.on_purged(connection, document).await?,
            }
        }
        if has_creations {
            creations::report_dropped(store, connection).await?;
        }
        Ok((current, is_complete))
    }

    /// Describes what the leaf holds of each document, and defers those that it cannot read. The two lists correspond.
    async fn prepare_pulls(&mut self, batch: Vec<DocumentId>) -> Result<(Vec<Pull>, Vec<StoredDocument>), Ended> {
        let store = self.store;
        let node = self.node;
        let stored = store.rows.stored(batch).await?;
        let describe = move |scan: Scan<'_>| -> Vec<_> {
            stored.into_iter().map(|stored| (stored.holding::<AutomergeDocument>(scan, node), stored)).collect()
        };

        let mut pulls = Vec::new();
        let mut asked = Vec::new();
        for (holding, stored) in store.handle().with_scan(describe).await? {
            let Some(mut holding) = holding else {
                // The read makes the engine salvage a damaged log.
                store.handle().read(stored.id.clone(), false).await?.ok();
                self.defer(stored.id);
                continue;
            };
            holding.earlier.extend(self.pushed_until.remove(&stored.id));
            pulls.push(Pull { id: stored.id.clone(), holding, resume: self.resume.get(&stored.id).copied() });
            asked.push(stored);
        }
        Ok((pulls, asked))
    }

    /// Stores the answers of a pull. Returns the documents that are now current, and the purged ones. All others return
    /// to the backlog.
    async fn import(
        &mut self,
        asked: Vec<StoredDocument>,
        answers: Vec<Pulled>,
        is_complete: bool,
    ) -> Result<(PulledHeads, Vec<PurgedDocument>), Ended> {
        let store = self.store;
        let mut imports = Vec::new();
        let mut imported = Vec::new();
        let mut purged = Vec::new();
        for (stored, pulled) in asked.into_iter().zip(answers) {
            self.resume.remove(&stored.id);
            match pulled {
                Pulled::Changes { heads, export } => {
                    imports.push(store.handle().transfer(stored.id.clone(), Transfer::FromCluster(export.changes)));
                    imported.push((stored.id, heads, export.next));
                }
                Pulled::Purged { with_latest_actor } => purged.push(PurgedDocument { stored, with_latest_actor }),
                Pulled::Retry => self.defer(stored.id),
            }
        }

        let mut current = Vec::new();
        for ((id, heads, next), is_stored) in imported.into_iter().zip(try_join_all(imports).await?) {
            if !is_stored {
                self.on_failed_import(id, is_complete).await?;
            } else if let Some(next) = next {
                sometimes!("pull resumed");
                // A base snapshot can span several pulls, and the engine reassembles few at once. So finish this first.
                self.resume.insert(id.clone(), next);
                self.add_first(id);
            } else {
                self.awaited.remove(&id);
                current.push((id, heads));
            }
        }
        Ok((current, purged))
    }

    /// Discards a document that has changes of a purged actor, and decides how much of it to list as refused.
    ///
    /// Usually the cluster has deleted this very document, and the unsent edits suffice. But a restore may have brought
    /// back the tombstone of an earlier document of that name. The leaf may then hold the last copy, and lists the
    /// whole value. It does the same if a server has confirmed its edits, and has lost them before the purge.
    async fn on_purged(
        &mut self,
        connection: &mut Connection,
        PurgedDocument { stored, with_latest_actor }: PurgedDocument,
    ) -> Result<(), Ended> {
        sometimes!("purge met");
        let is_in_doubt = self.store.state.inspect(|saved| saved.is_in_doubt);
        if stored.is_live() && is_in_doubt {
            return self.discard_and_defer(stored.id, &Reason::DeletedOrLost, Preserve::WholeValue).await;
        }

        // A restore from a copy of the data folder leaves no trace but a new run.
        let run = connection.runs.first().copied();
        let may_be_restored = self.store.state.inspect(|saved| run.is_none_or(|run| !saved.synced_runs.contains(&run)));
        if stored.is_live() && may_be_restored {
            let document = stored.clone();
            let is_recreated = move |scan: Scan<'_>| document.is_recreated::<AutomergeDocument>(scan);
            if self.store.handle().with_scan(is_recreated).await? != Some(false) {
                return self.discard_and_defer(stored.id, &Reason::EarlierDeleted, Preserve::WholeValue).await;
            }
        }

        let (node, document) = (self.node, stored.clone());
        let last_confirmed = move |scan: Scan<'_>| document.last_confirmed::<AutomergeDocument>(scan, node);
        let is_lost = match self.store.handle().with_scan(last_confirmed).await? {
            None => Some(!with_latest_actor && stored.unsent.is_none()),
            // A purge that names an actor has seen its first change.
            Some((_, 1)) if with_latest_actor => Some(false),
            Some((actor, seq)) => connection.has_purge_missed(&stored.id, actor, seq).await?,
        };
        let Some(is_lost) = is_lost else {
            self.defer(stored.id);
            return Ok(());
        };

        self.discard_and_defer(stored.id, &Reason::Deleted, Preserve::whole_if(is_lost)).await
    }

    /// Updates the refused changes of purged documents, now that a pull has shown what the cluster has under their
    /// names.
    ///
    /// A document under a purged name is usually a later one. It can also be a replay of the one that the user edited.
    ///
    /// A refused delete is dismissed if the cluster has purged every author of the version that it deleted. Otherwise
    /// a server may still replay their edits.
    async fn update_purged_entries(&mut self, connection: &mut Connection, current: &PulledHeads) -> Result<(), Ended> {
        for (id, _) in current {
            let Some(entry) = self.purged.remove(id) else { continue };
            let stored = self.store.rows.stored(vec![id.clone()]).await?;
            if stored.iter().any(StoredDocument::is_live) {
                self.store.refused.give_up(entry.number, &Reason::NameReused).await?;
            } else if let Some(authors) = &entry.deleted_authors {
                match connection.are_all_purged(id, authors).await? {
                    Some(true) => drop(self.store.refused.dismiss(entry.number).await?),
                    Some(false) => self.store.refused.give_up(entry.number, &Reason::PartlyDeleted).await?,
                    None => {
                        self.purged.insert(id.clone(), entry);
                        self.defer(id.clone());
                    }
                }
            }
        }
        Ok(())
    }

    /// Retries a pull that could not be stored. Unless the leaf's disk is full, the cause may last: a cluster that was
    /// restored from a backup may never accept the leaf's base snapshot.
    async fn on_failed_import(&mut self, id: DocumentId, is_complete: bool) -> Result<(), Ended> {
        sometimes!("pull not stored");
        let is_full = self.store.handle().query(|engine, _| engine.is_disk_full()).await?;
        self.on_server_lacks_changes(id, is_complete && !is_full).await
    }

    /// Handles a purged document that the leaf has created as the actor `creator`.
    ///
    /// If `creator` is purged too, the cluster has received and deleted this very document, so the leaf discards it.
    /// Otherwise the cluster has only purged an earlier document of that name, and the leaf creates its own again.
    async fn on_purged_creation(
        &mut self,
        connection: &mut Connection,
        id: DocumentId,
        creator: Actor,
    ) -> Result<(), Ended> {
        sometimes!("purged name created");
        match connection.is_purged(&id, [creator.clone()]).await?.is_purged {
            Some(true) => return self.discard_and_defer(id, &Reason::ReceivedBefore, Preserve::UnsentEdits).await,
            Some(false) if self.store.handle().transfer(id.clone(), Transfer::Recreate(creator)).await? => {
                self.add_first(id);
            }
            Some(false) | None => self.defer(id),
        }
        Ok(())
    }

    /// Discards a document, and defers the pull of the cluster's version.
    async fn discard_and_defer(&mut self, id: DocumentId, reason: &Reason, preserve: Preserve) -> Result<(), Ended> {
        // If the leaf has deleted the document, its authors tell later whether that delete is done.
        let handle = self.store.handle();
        let stored = self.store.rows.stored(vec![id.clone()]).await?.swap_remove(0);
        let authors = if stored.is_live() {
            None
        } else {
            handle.with_scan(move |scan| stored.authors_before_unsent::<AutomergeDocument>(scan)).await?
        };

        if let Some(RefusedEdit { change: entry, ttl, .. }) = self.store.removal.discard(&id, reason, preserve).await? {
            if *reason == Reason::BeforeLeaf {
                // The history predates this server becoming a leaf, so it cannot be sent. The value can: once it is in
                // a new document, the entry is redundant.
                let is_settled = match entry.value {
                    Some(value) => self.create(&id, value, ttl).await?,
                    None => true,
                };
                if is_settled {
                    self.store.refused.dismiss(entry.number).await?;
                }
            } else if entry.value.is_none() {
                self.add_purged(id.clone(), entry.number, authors);
            } else if *reason == Reason::Deleted {
                self.add_purged(id.clone(), entry.number, None);
            }
        }

        self.defer(id);
        Ok(())
    }

    /// Writes a new document, unless one of this name exists. Returns whether it was written.
    async fn create(&self, id: &DocumentId, value: Value, ttl: Option<Duration>) -> Result<bool, Ended> {
        let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
        let request = EditRequest { precondition, ..EditRequest::new(id.clone(), Edit::Put(value)) };
        let mut options = EditOptions::default();
        options.ttl = ttl.map_or(Ttl::Keep, Ttl::For);
        Ok(self.store.handle().edit_with(request, options).await?.is_ok())
    }

    /// Sends the changes that the server lacks, and confirms the documents of which it then has all changes.
    async fn push(
        &mut self,
        connection: &mut Connection,
        current: PulledHeads,
        is_complete: bool,
    ) -> Result<(), Ended> {
        let node = self.node;
        let mut confirmed = Vec::new();
        let mut pushes = Vec::new();
        let mut sent = Vec::new();
        for (stored, export) in self.export(current).await? {
            let Some(Export { changes, next, .. }) = export else {
                self.defer(stored.id);
                continue;
            };

            // A leaf may send only the changes that it has written as a leaf.
            let actors: Vec<_> = changes.iter().filter_map(actor_of).collect();
            if actors.iter().any(|actor| actor.node() == Some(node)) {
                self.discard_and_defer(stored.id, &Reason::BeforeLeaf, Preserve::WholeValue).await?;
                continue;
            }
            let own = actors.iter().filter(|actor| actor.is_of_leaf(node, &stored.id)).count();
            if own < changes.len() {
                self.on_server_lacks_changes(stored.id, is_complete).await?;
                continue;
            }
            self.lacking_since.remove(&stored.id);

            if changes.is_empty() {
                confirmed.push(stored);
            } else {
                let count_if_all = next.is_none().then_some(changes.len());
                pushes.push((stored.id.clone(), changes.clone()));
                sent.push(PushedDocument { stored, changes, count_if_all });
            }
        }

        if !pushes.is_empty() {
            sometimes!("push sent");
            let Response::Pushed(verdicts) = connection.ask(&Request::Push(pushes)).await? else {
                return Err(unexpected());
            };
            sometimes!("push answered");
            self.on_pushed(sent, verdicts, &mut confirmed).await?;
        }

        let confirm = move |engine: &mut ServerEngine, _| {
            for stored in &confirmed {
                engine.confirm(stored);
            }
        };
        self.store.handle().look(confirm).await?;
        self.store.monitor.note_verdict();
        Ok(())
    }

    /// Acts on the server's verdicts, which may cover only the first documents. Adds the stored ones to `confirmed`.
    async fn on_pushed(
        &mut self,
        sent: Vec<PushedDocument>,
        verdicts: Vec<Pushed>,
        confirmed: &mut Vec<StoredDocument>,
    ) -> Result<(), Ended> {
        let mut verdicts = verdicts.into_iter();
        let mut latest = None;
        let mut refused = Vec::new();
        for PushedDocument { stored, changes, count_if_all } in sent {
            match verdicts.next() {
                Some(Pushed::Stored(count)) if Some(count) == count_if_all => {
                    self.progress_at = Instant::now();
                    latest = last_of_first(&stored.id, &changes, count);
                    confirmed.push(stored);
                }
                Some(Pushed::Stored(count)) => {
                    self.progress_at = Instant::now();
                    sometimes!("push stored in part");
                    if let Some(last) = last_of_first(&stored.id, &changes, count) {
                        self.pushed_until.insert(stored.id.clone(), last.change);
                    }
                    self.unfinished.insert(stored.id.clone(), self.progress_at);
                    self.requeue(stored.id);
                }
                None => self.requeue(stored.id),
                Some(Pushed::Retry) => {
                    self.unfinished.entry(stored.id.clone()).or_insert_with(Instant::now);
                    self.defer(stored.id);
                }
                Some(Pushed::Refused(reason)) => {
                    // Changes that a server confirmed and then lost do not count as unsent. If the push had such
                    // changes, listing only the unsent edits would lose them.
                    let unsent = stored.unsent.map_or(0, |unsent| unsent.changes as usize);
                    let preserve = Preserve::whole_if(unsent < count_if_all.unwrap_or(1));
                    refused.push(RefusedPush { id: stored.id, reason: Reason::Rejected(reason), preserve });
                }
            }
        }

        self.on_refused(refused).await?;
        if latest.is_some() {
            // Later sessions name this change, to find out whether the cluster has lost it. A leaf with a full disk must
            // still send its changes.
            self.store.state.save(|saved| saved.last_push = latest).await.ok();
        }
        Ok(())
    }

    /// Discards refused documents, but only after the others were pushed: a delete among them may make room in a quota.
    async fn on_refused(&mut self, refused: Vec<RefusedPush>) -> Result<(), Ended> {
        self.unfinished.retain(|id, _| self.queued.contains(id) || self.deferred.contains(id));
        let must_wait = self.unfinished.values().any(|since| since.elapsed() < UNFINISHED_WAIT_MAX);
        let has_more = !self.queue.is_empty();

        for RefusedPush { id, reason, preserve } in refused {
            if must_wait {
                self.defer(id);
            } else if has_more && self.refused_once.insert(id.clone()) {
                self.add(id);
            } else {
                sometimes!("refused edits discarded");
                self.store.removal.discard_for_cluster(&id, &reason, preserve).await?;
                self.add_first(id);
            }
        }
        Ok(())
    }

    /// Reads the changes that the server lacks, or `None` for a document that cannot be read now. It requeues the
    /// documents that do not fit the window.
    async fn export(&mut self, current: PulledHeads) -> Result<Vec<(StoredDocument, Option<Export>)>, Ended> {
        let ids: Vec<DocumentId> = current.iter().map(|(id, _)| id.clone()).collect();
        let look = move |engine: &mut ServerEngine, now| -> Vec<_> {
            // The documents are current, so the engine can replay their late edits first.
            engine.place(&current.iter().map(|(id, _)| id.clone()).collect(), now);
            // Healing may yet restore unsent changes, which an empty export would confirm.
            let theirs = |id: &DocumentId, heads| (!engine.is_damaged(id)).then(|| Holding::at(heads));
            current.into_iter().map(|(id, heads)| (engine.stored(&id), theirs(&id, heads))).collect()
        };
        let current = self.store.handle().look(look).await?;

        let exports = self.store.handle().with_scan(move |scan| export_window(scan, current)).await?;
        for id in ids.into_iter().skip(exports.len()) {
            self.requeue(id);
        }
        Ok(exports)
    }

    /// The server lacks changes of other authors, which a leaf may not send. Usually its peers deliver them.
    /// Otherwise the leaf may hold the last copy, so it lists the whole value.
    async fn on_server_lacks_changes(&mut self, id: DocumentId, is_complete: bool) -> Result<(), Ended> {
        sometimes!("server lacks changes");
        let since = match self.lacking_since.remove(&id) {
            Some(since) if is_complete => since,
            // An incomplete server proves no loss, so the wait starts over.
            Some(_) | None => Instant::now(),
        };

        if since.elapsed() >= knob!("leaf_lost_after_ms", LOST_AFTER) {
            self.store.removal.discard_for_cluster(&id, &Reason::ChangesLost, Preserve::WholeValue).await?;
            self.add_first(id);
        } else {
            self.lacking_since.insert(id.clone(), since);
            self.defer(id);
        }
        Ok(())
    }
}

/// Whether storing this answer can drop changes that the leaf holds.
fn may_drop_changes(pulled: &Pulled) -> bool {
    match pulled {
        Pulled::Changes { export, .. } => !export.changes.is_empty(),
        Pulled::Purged { .. } => true,
        Pulled::Retry => false,
    }
}

/// Exports the first documents, until a window is full. Each comes with what the server holds of it.
fn export_window(
    scan: Scan<'_>,
    documents: Vec<(StoredDocument, Option<Holding>)>,
) -> Vec<(StoredDocument, Option<Export>)> {
    let mut exports = Vec::new();
    let mut bytes = 0;
    for (stored, theirs) in documents {
        if bytes >= knob!("leaf_window_bytes", WINDOW_BYTES) {
            break;
        }
        let export = theirs.and_then(|theirs| {
            stored.export::<AutomergeDocument>(scan, &theirs, knob!("leaf_window_bytes", WINDOW_BYTES) - bytes)
        });
        bytes += export.as_ref().map_or(0, |export| bytes_of(&export.changes));
        exports.push((stored, export));
    }
    exports
}

pub(super) fn actor_of(chunk: &Bytes) -> Option<Actor> {
    AutomergeDocument::reread(chunk).ok().map(|header| header.actor)
}

/// Describes the last of the first `count` changes.
fn last_of_first(id: &DocumentId, changes: &[Bytes], count: usize) -> Option<LastPush> {
    last_push(id, changes.get(..count)?.last()?)
}

pub(super) fn last_push(id: &DocumentId, chunk: &Bytes) -> Option<LastPush> {
    let header = AutomergeDocument::reread(chunk).ok()?;
    Some(LastPush { id: id.clone(), change: header.hash, actor: header.actor.0.to_vec(), wall_ms: header.wall.0 })
}

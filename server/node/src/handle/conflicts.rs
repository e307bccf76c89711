//! An in-memory index of documents with conflicts, rebuilt at startup.
//!
//! The engine detects conflicts only on reads, so a throttled task reads the changed documents. It skips those
//! with one change, those whose stored value says that they have no conflicts, and those that had none before their
//! latest changes, if no two of these were concurrent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::knob;
use knot_engine::{ReadOptions, Summary, ValueForm};
use tokio::time::Instant;

use super::{BusyWait, ChangeStream, Handle, ServerEngine, Stopped};

/// The most documents in the index. After an overflow, it rescans once half of these are resolved.
const CONFLICTS_MAX: usize = 10_000;
const PAGE: usize = 256;
/// The pause after an update, which coalesces frequent edits.
const PAUSE: Duration = Duration::from_millis(250);
/// Ratio of sleeping time to reading time.
const REST_FACTOR: u32 = 4;

/// A document that had conflicts when it was last read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflicted {
    /// Its scope, collection and key.
    pub id: DocumentId,
    /// Number of conflicting paths.
    pub places: usize,
    /// Unix milliseconds.
    pub modified: i64,
}

type Collection = (Scope, String);

fn collection_of(id: &DocumentId) -> Collection {
    (id.scope().clone(), id.collection().to_owned())
}

/// The index of documents with conflicts. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Conflicts(Arc<SharedIndex>);

#[derive(Debug, Default)]
struct SharedIndex {
    entries: Mutex<Entries>,
    /// The first scan has finished.
    is_complete: AtomicBool,
}

/// The indexed documents, by collection and key.
#[derive(Debug, Default)]
struct Entries {
    collections: BTreeMap<Collection, BTreeMap<String, Conflicted>>,
    count: usize,
    /// A document was left out because the index was full.
    has_overflowed: bool,
}

impl Entries {
    fn put(&mut self, found: Conflicted) {
        let collection = collection_of(&found.id);
        let key = found.id.key().to_owned();
        if self.count >= CONFLICTS_MAX && !self.contains(&collection, &key) {
            self.has_overflowed = true;
            return;
        }

        let is_new = self.collections.entry(collection).or_default().insert(key, found).is_none();
        self.count += usize::from(is_new);
    }

    fn contains(&self, collection: &Collection, key: &str) -> bool {
        self.collections.get(collection).is_some_and(|held| held.contains_key(key))
    }

    fn remove(&mut self, id: &DocumentId) {
        if self.count == 0 {
            return;
        }

        let collection = collection_of(id);
        let Some(held) = self.collections.get_mut(&collection) else { return };
        self.count -= usize::from(held.remove(id.key()).is_some());
        if held.is_empty() {
            self.collections.remove(&collection);
        }
    }
}

impl Conflicts {
    /// Indexes the collections selected by `is_wanted` until shutdown.
    pub async fn maintain(&self, handle: &Handle, is_wanted: fn(&str) -> bool) -> Result<(), Stopped> {
        let mut changes = handle.changes(0);
        loop {
            self.catch_up(handle, &mut changes, is_wanted).await?;
            self.0.is_complete.store(true, Ordering::Relaxed);

            if self.take_rescan() {
                changes.seek(0);
                continue;
            }
            changes.changed().await?;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Counts the documents with conflicts in the collections that `is_wanted` accepts.
    pub fn count(&self, is_wanted: impl Fn(&Scope, &str) -> bool) -> usize {
        let entries = self.entries();
        let wanted = entries.collections.iter().filter(|((scope, name), _)| is_wanted(scope, name));
        wanted.map(|(_, documents)| documents.len()).sum()
    }

    /// Lists the documents with conflicts in the collections that `is_wanted` accepts.
    pub fn list(&self, is_wanted: impl Fn(&Scope, &str) -> bool) -> Vec<Conflicted> {
        let entries = self.entries();
        let wanted = entries.collections.iter().filter(|((scope, name), _)| is_wanted(scope, name));
        wanted.flat_map(|(_, documents)| documents.values().cloned()).collect()
    }

    /// Whether the index lists the document. It can lag behind the latest write.
    pub fn has(&self, id: &DocumentId) -> bool {
        let entries = self.entries();
        entries.count > 0 && entries.contains(&collection_of(id), id.key())
    }

    /// Whether the first scan has finished and nothing overflowed.
    pub fn is_complete(&self) -> bool {
        self.0.is_complete.load(Ordering::Relaxed) && !self.entries().has_overflowed
    }

    /// Indexes the updates from the cursor of `changes` to the end of the feed.
    async fn catch_up(
        &self,
        handle: &Handle,
        changes: &mut ChangeStream,
        is_wanted: fn(&str) -> bool,
    ) -> Result<(), Stopped> {
        let indexed_until = changes.cursor();
        let mut has_missed_deletes = false;
        loop {
            // A creation or a delete can only take a document out of the index.
            let limit = knob!("conflicts_page", PAGE);
            let is_empty = self.entries().count == 0;
            let mut page = if is_empty { changes.next_edited(limit).await? } else { changes.next_page(limit).await? };
            has_missed_deletes |= page.may_miss_deletes;

            let begun = Instant::now();
            page.changes.retain(|summary| is_wanted(summary.id.collection()));
            index_documents(handle, self, page.changes, indexed_until).await?;
            if !page.has_more {
                break;
            }
            tokio::time::sleep(begun.elapsed() * REST_FACTOR).await;
        }

        // The feed no longer has the deletes whose tombstones were purged.
        if has_missed_deletes {
            let indexed: Vec<DocumentId> = self.list(|_, _| true).into_iter().map(|found| found.id).collect();
            for id in handle.purged_among(&indexed).await? {
                self.entries().remove(&id);
            }
        }
        Ok(())
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an overflowed index has enough room again for a rescan. If so, it forgets the overflow.
    fn take_rescan(&self) -> bool {
        let mut entries = self.entries();
        let is_due = entries.has_overflowed && entries.count < CONFLICTS_MAX / 2;
        if is_due {
            entries.has_overflowed = false;
        }
        is_due
    }
}

/// Updates the index for a page of the feed. The index is right for every document as it was at `indexed_until`.
async fn index_documents(
    handle: &Handle,
    conflicts: &Conflicts,
    page: Vec<Summary>,
    indexed_until: u64,
) -> Result<(), Stopped> {
    let (mut candidates, conflict_free): (Vec<Summary>, _) =
        page.into_iter().partition(|summary| !summary.deleted && summary.changes > 1);
    for summary in &conflict_free {
        conflicts.entries().remove(&summary.id);
    }

    // A document needs no read if it had no conflicts, and no later update can have caused one.
    if !candidates.is_empty() {
        let known = conflicts.clone();
        let sift = move |engine: &ServerEngine, _| {
            candidates.retain(|Summary { id, .. }| !engine.is_plain_after(id, indexed_until) || known.has(id));
            candidates
        };
        candidates = handle.query(sift).await?;
    }

    let hints = stored_hints(handle, &candidates).await?;
    for (Summary { id, modified, .. }, hint) in candidates.iter().zip(hints) {
        let places = if hint == StoredHint::ConflictFree { 0 } else { count_conflicts(handle, id).await? };
        if hint == StoredHint::NoValue {
            handle.record_miss(id.clone());
        }

        let mut entries = conflicts.entries();
        match places {
            0 => entries.remove(id),
            places => entries.put(Conflicted { id: id.clone(), places, modified: modified.0 }),
        }
    }
    Ok(())
}

/// What a document's stored value says about its conflicts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredHint {
    ConflictFree,
    MayConflict,
    NoValue,
}

/// Returns one hint for each document, in order.
async fn stored_hints(handle: &Handle, documents: &[Summary]) -> Result<Vec<StoredHint>, Stopped> {
    let ids: Vec<&DocumentId> = documents.iter().map(|summary| &summary.id).collect();
    let mut hints = Vec::with_capacity(ids.len());
    while hints.len() < ids.len() {
        let values = handle.look_up_values(ids[hints.len()..].iter().copied()).await?;
        for value in values {
            hints.push(match value {
                Some(value) if value.is_conflict_free => StoredHint::ConflictFree,
                Some(_) => StoredHint::MayConflict,
                None => StoredHint::NoValue,
            });
        }
    }
    Ok(hints)
}

/// Has the engine count a document's conflicting paths, and rests after a slow read. An unreadable document has none.
async fn count_conflicts(handle: &Handle, id: &DocumentId) -> Result<usize, Stopped> {
    // The pauses between attempts hold no permit, and do not count as reading time.
    let timed_read = move || async move {
        let _permit = handle.value_permit().await?;
        let begun = Instant::now();
        let options = ReadOptions { value: ValueForm::Omitted, conflicts: true };
        let read = handle.read_with(id.clone(), options).await?;
        Ok::<_, Stopped>(read.map(|view| (view.conflicts.len(), begun.elapsed())))
    };
    let Ok((places, took)) = Handle::read_waiting(BusyWait::Unbounded, timed_read).await? else { return Ok(0) };

    if took > Duration::from_millis(1) {
        tokio::time::sleep(took * REST_FACTOR).await;
    }
    Ok(places)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(collection: &str, key: usize) -> Conflicted {
        let id = DocumentId::new(Scope::Global, collection, &key.to_string()).unwrap();
        Conflicted { id, places: 1, modified: 0 }
    }

    #[test]
    fn overflow_triggers_a_rescan() {
        let conflicts = Conflicts::default();
        for key in 0..=CONFLICTS_MAX {
            conflicts.entries().put(found("plans", key));
        }
        conflicts.entries().put(found("plans", 1));
        assert_eq!(conflicts.count(|_, _| true), CONFLICTS_MAX);
        assert!(!conflicts.take_rescan() && !conflicts.is_complete());
        for key in 0..=CONFLICTS_MAX / 2 {
            conflicts.entries().remove(&found("plans", key).id);
            conflicts.entries().remove(&found("other", key).id);
        }
        assert!(conflicts.take_rescan() && !conflicts.take_rescan());
        assert!(!conflicts.has(&found("plans", 1).id) && conflicts.has(&found("plans", CONFLICTS_MAX - 1).id));
        assert_eq!(conflicts.count(|_, collection| collection != "plans"), 0);
    }
}

//! Counts the documents and bytes of the areas that are in use, in the global scope and in this server's zone.
//!
//! The first use of an area reads all its documents. From then on, the change stream names those that have changed, and
//! the next use reads only them. Nothing is stored, so no crash or restore can leave a wrong count.
//!
//! An *area* is the documents that one quota limits: a collection pattern and a key prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::ReadError;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::knob;
use knot_node::handle::{BusyWait, Handle, ServerEngine, Stopped};
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use super::histories::{Histories, HistorySize};
use crate::accounts::quota::matches_collection;
use crate::accounts::{AccountError, Area, OWN_COLLECTIONS};

/// Documents per call into the driver.
const PAGE: usize = 512;
/// How often the ledger catches up in the background, so that a write has few updates to catch up with.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);
/// An area is forgotten if nobody has used it between two sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3_600);
/// With more areas than this, a sweep comes at once.
const AREAS_MAX: usize = 100_000;
/// An area with more changed documents is counted again.
const CHANGED_MAX: usize = 100_000;

/// What an area holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Used {
    pub documents: u64,
    pub bytes: u64,
}

#[derive(Debug)]
pub(super) struct Ledger {
    handle: Handle,
    scopes: [Scope; 2],
    /// The areas know all updates up to this sequence number.
    cursor: AsyncMutex<Option<u64>>,
    areas: Mutex<Areas>,
    /// Starts the background task once the first area is used.
    has_areas: Notify,
}

/// The areas by collection pattern and length of the prefix, and then by prefix. A key needs one lookup for each
/// length.
type Areas = BTreeMap<(String, usize), BTreeMap<String, Watched>>;

/// An area whose changes the ledger follows.
#[derive(Debug, Default)]
struct Watched {
    tally: Arc<AsyncMutex<Tally>>,
    /// The documents that have changed since the last use. `None` if they are not known.
    changed: Option<BTreeSet<DocumentId>>,
    /// Whether the area was used since the last sweep.
    is_in_use: bool,
}

/// The count of one area. It also holds the work that is left, so that a cancelled request leaves it to the next one.
#[derive(Debug, Default)]
pub(super) struct Tally {
    sizes: BTreeMap<DocumentId, u64>,
    bytes: u64,
    /// Whether the area's documents have been listed into `unmeasured`.
    is_listed: bool,
    /// The documents whose sizes must be read before the count is current.
    unmeasured: BTreeSet<DocumentId>,
    /// `None` until the history is first measured.
    histories: Option<Histories>,
}

/// What a document counts, given the length of its compact JSON.
pub(super) fn document_bytes(id: &DocumentId, json_bytes: usize) -> u64 {
    (id.key().len() + json_bytes) as u64
}

impl Ledger {
    pub(super) fn new(handle: Handle, zone: &str) -> Self {
        let scopes = [Scope::Global, Scope::Zone(zone.into())];
        Self { handle, scopes, cursor: AsyncMutex::default(), areas: Mutex::default(), has_areas: Notify::new() }
    }

    /// Locks an area and updates its tally, which then includes every write that was durable when the lock was taken.
    pub(super) async fn lock(&self, area: &Area) -> Result<OwnedMutexGuard<Tally>, AccountError> {
        let mut tally = self.watch(area, |watched| watched.tally.clone()).lock_owned().await;

        self.catch_up().await?;
        match self.watch(area, |watched| watched.changed.replace(BTreeSet::new())) {
            Some(changed) => tally.on_changed(changed),
            None => *tally = Tally::default(),
        }
        if !tally.is_listed {
            tally.unmeasured = self.list(area).await?;
            tally.is_listed = true;
        }

        self.measure(&mut tally).await?;
        Ok(tally)
    }

    /// The size of a locked area's history; see [`Histories::size`].
    pub(super) async fn history_size(
        &self,
        area: &Area,
        tally: &mut Tally,
        is_too_large: impl Fn(HistorySize) -> bool,
    ) -> Result<HistorySize, Stopped> {
        if tally.histories.is_none() {
            let all = self.list_with_deleted(area).await?;
            tally.histories.insert(Histories::default()).on_changed(all);
        }
        let live_documents = tally.used().documents;
        tally.histories.get_or_insert_default().size(&self.handle, live_documents, is_too_large).await
    }

    /// Only the change stream names deleted documents.
    async fn list_with_deleted(&self, area: &Area) -> Result<Vec<DocumentId>, Stopped> {
        let mut changes = self.handle.changes(0);
        if !area.collection.ends_with('*') {
            changes.narrow(&area.collection, &area.prefix);
        }

        let mut ids = Vec::new();
        loop {
            let page = changes.next_page(knob!("page_documents", PAGE)).await?;
            let changed = page.changes.into_iter().map(|summary| summary.id);
            ids.extend(changed.filter(|id| area.contains(id) && is_counted(&area.collection, id.collection())));
            if !page.has_more {
                return Ok(ids);
            }
        }
    }

    /// Reads the size of each unmeasured document.
    async fn measure(&self, tally: &mut Tally) -> Result<(), AccountError> {
        while !tally.unmeasured.is_empty() {
            let values = self.handle.stored_json(tally.unmeasured.iter()).await?;
            for stored in values {
                let id = tally.unmeasured.first().expect("each value has a name").clone();
                let length = if let Some(stored) = stored { Some(stored.json.len()) } else { self.load(&id).await? };
                tally.set(id, length);
            }
        }
        Ok(())
    }

    /// Follows the change stream between writes, and forgets the areas that are no longer used.
    pub(super) async fn follow(&self) -> Result<(), Stopped> {
        self.has_areas.notified().await;
        let mut swept_at = Instant::now();
        loop {
            sleep(FOLLOW_INTERVAL).await;
            self.catch_up().await?;

            let mut areas = self.areas();
            if swept_at.elapsed() >= SWEEP_INTERVAL || areas.values().map(BTreeMap::len).sum::<usize>() > AREAS_MAX {
                swept_at = Instant::now();
                sweep(&mut areas);
            }
        }
    }

    /// Marks the area as used, begins to follow it if it is new, and calls `then` with it.
    fn watch<T>(&self, Area { collection, prefix }: &Area, then: impl FnOnce(&mut Watched) -> T) -> T {
        self.has_areas.notify_one();
        let mut areas = self.areas();
        let watched = areas.entry((collection.clone(), prefix.len())).or_default().entry(prefix.clone()).or_default();
        watched.is_in_use = true;
        then(watched)
    }

    /// Tells each area which of its documents have changed since the cursor.
    async fn catch_up(&self) -> Result<(), Stopped> {
        let latest = self.handle.sequence().await?;
        let mut cursor = self.cursor.lock().await;
        let cursor = cursor.get_or_insert(latest);

        // Only the last page proves that no update is left, so the cursor moves after it.
        let mut changes = self.handle.changes(*cursor);
        let mut has_more = *cursor < latest;
        while has_more {
            let page = changes.next_page(knob!("page_documents", PAGE)).await?;
            let mut areas = self.areas();
            if page.may_miss_deletes {
                for watched in areas.values_mut().flat_map(BTreeMap::values_mut) {
                    watched.changed = None;
                }
            }
            for summary in &page.changes {
                note_change(&mut areas, &summary.id);
            }
            has_more = page.has_more;
        }
        *cursor = changes.cursor();
        Ok(())
    }

    /// All live documents of the area.
    async fn list(&self, area: &Area) -> Result<BTreeSet<DocumentId>, Stopped> {
        let mut ids = BTreeSet::new();
        for scope in &self.scopes {
            for (name, _) in self.handle.collections(scope.clone()).await? {
                if !is_counted(&area.collection, &name) {
                    continue;
                }

                let mut after: Option<String> = None;
                loop {
                    let scope = scope.clone();
                    let name = name.clone();
                    let prefix = area.prefix.clone();
                    let list =
                        move |engine: &ServerEngine, _| engine.list(&scope, &name, &prefix, after.as_deref(), PAGE);
                    let page = self.handle.query(list).await?;

                    // Only a full page can have another behind it.
                    after = page.get(PAGE - 1).map(|last| last.id.key().to_owned());
                    ids.extend(page.into_iter().map(|summary| summary.id));
                    if after.is_none() {
                        break;
                    }
                }
            }
        }
        Ok(ids)
    }

    /// The length of a document's JSON, or `None` if it cannot be read. A damaged one counts again when it has healed.
    async fn load(&self, id: &DocumentId) -> Result<Option<usize>, AccountError> {
        match Handle::read_waiting(BusyWait::Bounded, || self.handle.read_json(id.clone())).await? {
            // The document stays unmeasured, so the next request reads it.
            Err(ReadError::Busy) => Err(ReadError::Busy.into()),
            read => Ok(read.ok().map(|document| document.json.len())),
        }
    }

    fn areas(&self) -> MutexGuard<'_, Areas> {
        self.areas.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tally {
    pub(super) fn used(&self) -> Used {
        Used { documents: self.sizes.len() as u64, bytes: self.bytes }
    }

    fn on_changed(&mut self, ids: BTreeSet<DocumentId>) {
        if let Some(histories) = &mut self.histories {
            histories.on_changed(ids.iter().cloned());
        }
        self.unmeasured.extend(ids);
    }

    fn set(&mut self, id: DocumentId, json_bytes: Option<usize>) {
        self.unmeasured.remove(&id);
        self.bytes -= self.sizes.remove(&id).unwrap_or(0);
        if let Some(bytes) = json_bytes.map(|length| document_bytes(&id, length)) {
            self.bytes += bytes;
            self.sizes.insert(id, bytes);
        }
    }
}

/// Forgets the areas that were not used since the last sweep. The next use of such an area counts it again.
fn sweep(areas: &mut Areas) {
    areas.retain(|_, prefixes| {
        prefixes.retain(|_, watched| {
            let was_used = std::mem::take(&mut watched.is_in_use);
            // While a writer holds or awaits the lock, all other writers must find the same lock.
            was_used || Arc::strong_count(&watched.tally) > 1
        });
        !prefixes.is_empty()
    });
}

/// Adds the document to the changed ones of each area that contains it.
fn note_change(areas: &mut Areas, id: &DocumentId) {
    for ((_, length), prefixes) in areas.iter_mut().filter(|((pattern, _), _)| is_counted(pattern, id.collection())) {
        let Some(prefix) = id.key().get(..*length) else { continue };
        let Some(watched) = prefixes.get_mut(prefix) else { continue };
        let Some(changed) = &mut watched.changed else { continue };

        changed.insert(id.clone());
        if changed.len() > CHANGED_MAX {
            watched.changed = None;
        }
    }
}

fn is_counted(pattern: &str, collection: &str) -> bool {
    matches_collection(pattern, collection) && !collection.starts_with(OWN_COLLECTIONS)
}

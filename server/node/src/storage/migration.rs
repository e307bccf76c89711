//! Converts formats 2 and 3 to segments while the server runs.
//!
//! The old store keeps taking all commits and reads. The migration copies it page by page into `segments.new`, and also
//! repeats there each commit that arrives meanwhile. Once it has caught up, it holds back commits for one last step, and
//! switches. Until then the old files are complete, so a kill or a full disk only means starting over.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Instant;

use bytes::Bytes;
use knot_engine::storage::{Query, Table, Write};

use super::error::StorageError;
use super::folder::Folder;
use super::layout::NewSegments;
use super::names::FORMAT_VERSION;
use super::store::{Place, Storage, after, salvaged_mark};
use super::tree::TreeStore;

const PAGE_BYTES: usize = 512 << 10;
/// If more commits than this wait to be repeated, the copy starts over.
const REPEATS_BYTES_MAX: usize = 256 << 20;

/// The store that is in use, and what the one that replaces it must not miss.
pub(super) struct Switch {
    current: RwLock<Arc<dyn Storage>>,
    /// Held during each commit. `None` unless a copy is under way.
    repeats: Mutex<Option<Repeats>>,
    damage: Mutex<SeenDamage>,
    /// Attempts of the migration that have failed.
    failures: AtomicU64,
}

#[derive(Default)]
struct Repeats {
    writes: Vec<Write>,
    bytes: usize,
}

#[derive(Default)]
struct SeenDamage {
    /// Found in the old store, and not passed on before the switch.
    rows: Vec<(Table, Bytes)>,
    /// The copy lacks the rows that were damaged.
    is_any: bool,
}

impl Switch {
    pub(super) fn new(store: Arc<dyn Storage>) -> Arc<Self> {
        let (current, failures) = (RwLock::new(store), AtomicU64::new(0));
        Arc::new(Self { current, repeats: Mutex::default(), damage: Mutex::default(), failures })
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(super) fn current(&self) -> Arc<dyn Storage> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut slot = lock(&self.repeats);
        self.current().commit(batches)?;
        if let Some(repeats) = &mut *slot {
            for write in batches.iter().copied().flatten() {
                repeats.bytes += write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
                repeats.writes.push(write.clone());
            }
        }
        slot.take_if(|repeats| repeats.bytes > REPEATS_BYTES_MAX);
        Ok(())
    }

    pub(super) fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        std::mem::take(&mut self.collect_damage().rows)
    }

    fn collect_damage(&self) -> MutexGuard<'_, SeenDamage> {
        let mut damage = lock(&self.damage);
        damage.rows.extend(self.current().take_damaged());
        damage.is_any |= !damage.rows.is_empty();
        damage
    }
}

pub(super) struct Migration {
    switch: Arc<Switch>,
    folder: Arc<Folder>,
    tree: Arc<TreeStore>,
    copy: Option<Copying>,
}

struct Copying {
    target: NewSegments,
    /// The next key of each of [`Table::ALL`], or `None` at its end.
    next: [Option<Bytes>; 3],
    begun: Instant,
}

impl Migration {
    pub(super) const fn new(switch: Arc<Switch>, folder: Arc<Folder>, tree: Arc<TreeStore>) -> Self {
        Self { switch, folder, tree, copy: None }
    }

    /// Returns false once it has switched. After an error, the next step starts over.
    pub(super) fn step(&mut self) -> Result<bool, StorageError> {
        let outcome = match self.copy.take() {
            None => self.begin().map(Some),
            Some(copy) if copy.next.iter().all(Option::is_none) => self.finish(copy).map(|()| None),
            Some(mut copy) => self.copy_page(&mut copy).map(|()| Some(copy)),
        };
        self.copy = outcome.inspect_err(|_| {
            *lock(&self.switch.repeats) = None;
            self.switch.failures.fetch_add(1, Ordering::Relaxed);
        })?;
        Ok(self.copy.is_some())
    }

    /// Stops the server.
    pub(super) fn fail(&self, error: io::Error) {
        self.tree.fail(error);
    }

    fn begin(&self) -> Result<Copying, StorageError> {
        // After a failed switch, the copy may be the only data.
        if self.tree.has_failed() {
            return Err(StorageError::Closed);
        }
        NewSegments::discard(&self.folder);
        // The copy is smaller than the original, and must not take the last space from commits.
        if !self.folder.has_free(self.tree.size_bytes()) {
            return Err(StorageError::Full);
        }
        let target = NewSegments::create(&self.folder)?;
        *lock(&self.switch.repeats) = Some(Repeats::default());
        Ok(Copying { target, next: Table::ALL.map(|_| Some(Bytes::new())), begun: Instant::now() })
    }

    /// The page is read after the repeats are taken, so it is at least as new as they are. A commit that it already
    /// shows is repeated with the next page, and so are all later ones.
    fn copy_page(&self, copy: &mut Copying) -> Result<(), StorageError> {
        let repeats = take_repeats(&mut lock(&self.switch.repeats))?;
        let ([meta, documents, changes], mut page) = (&mut copy.next, Vec::new());
        self.read(Table::Meta, meta, Bytes::new(), &mut page)?;
        self.read(Table::Changes, changes, Bytes::new(), &mut page)?;
        // Records keep pace with their changes, so that both share an entry.
        let end = changes.as_ref().map_or_else(Bytes::new, |next| after(&next[..next.len().min(size_of::<Place>())]));
        self.read(Table::Documents, documents, end, &mut page)?;
        copy.target.fill(&[&repeats, &page])
    }

    fn read(
        &self,
        table: Table,
        next: &mut Option<Bytes>,
        end: Bytes,
        page: &mut Vec<Write>,
    ) -> Result<(), StorageError> {
        let Some(start) = next.clone().filter(|start| end.is_empty() || *start < end) else { return Ok(()) };
        let scan = self.tree.scan(&Query { table, start, end: end.clone(), bytes_max: PAGE_BYTES })?;
        *next = match scan.entries.last().filter(|_| !scan.complete) {
            Some((last, _)) => Some(after(last)),
            None => Some(end).filter(|end| !end.is_empty()),
        };
        page.extend(scan.entries.into_iter().map(|(key, value)| Write { table, key, value: Some(value) }));
        Ok(())
    }

    fn finish(&self, Copying { target, begun, .. }: Copying) -> Result<(), StorageError> {
        // Most of what is left is written before commits have to wait.
        let repeats = take_repeats(&mut lock(&self.switch.repeats))?;
        target.fill(&[&repeats])?;
        let mut slot = lock(&self.switch.repeats);
        let mut repeats = take_repeats(&mut slot)?;
        repeats.extend(self.switch.collect_damage().is_any.then(|| salvaged_mark(true)));
        target.fill(&[&repeats])?;
        // A commit whose outcome is unknown was not repeated, and a closed store must stay as it is.
        self.tree.commit(&[])?;
        let installed = target.install().and_then(|store| store.start_maintenance().map(|()| store));
        let store = installed.inspect_err(|error| self.fail(io::Error::other(error.to_string())))?;
        *self.switch.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(store);
        *slot = None;
        tracing::info!(took = ?begun.elapsed(), "converted the data to format {FORMAT_VERSION}");
        Ok(())
    }
}

impl Drop for Migration {
    fn drop(&mut self) {
        *lock(&self.switch.repeats) = None;
    }
}

fn take_repeats(slot: &mut Option<Repeats>) -> Result<Vec<Write>, StorageError> {
    let overrun = || StorageError::Failed(io::Error::other("commits arrive faster than they can be copied"));
    slot.as_mut().map(|repeats| std::mem::take(repeats).writes).ok_or_else(overrun)
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

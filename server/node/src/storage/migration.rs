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
use super::lock;
use super::names::FORMAT_VERSION;
use super::store::{Place, Storage, after, salvage_flag, size_of_write};
use super::tree::TreeStore;

const PAGE_BYTES: usize = 512 << 10;
/// If more commits than this wait to be repeated, the copy starts over.
const BACKLOG_BYTES_MAX: usize = 256 << 20;

/// The store that is in use, and what the one that replaces it must not miss.
pub(super) struct Switch {
    current: RwLock<Arc<dyn Storage>>,
    /// Held during each commit. `None` unless a copy is under way.
    backlog: Mutex<Option<Backlog>>,
    damage: Mutex<SeenDamage>,
    /// Attempts of the migration that have failed.
    failures: AtomicU64,
}

/// The writes that the old store has committed, and that the copy has yet to repeat.
#[derive(Default)]
struct Backlog {
    writes: Vec<Write>,
    bytes: usize,
}

/// The damage that the store in use has reported.
#[derive(Default)]
struct SeenDamage {
    /// Damaged rows that the engine has not heard of yet. They must survive the switch.
    rows: Vec<(Table, Bytes)>,
    /// Whether any row was ever reported. The copy then lacks rows.
    has_lost_rows: bool,
}

impl Switch {
    pub(super) fn new(store: Arc<dyn Storage>) -> Arc<Self> {
        Arc::new(Self {
            current: RwLock::new(store),
            backlog: Mutex::default(),
            damage: Mutex::default(),
            failures: AtomicU64::new(0),
        })
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(super) fn current(&self) -> Arc<dyn Storage> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Commits to the store in use, and keeps the writes for a running copy.
    pub(super) fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut slot = lock(&self.backlog);
        self.current().commit(batches)?;

        let Some(backlog) = &mut *slot else { return Ok(()) };
        for write in batches.iter().copied().flatten() {
            backlog.bytes += size_of_write(write);
            backlog.writes.push(write.clone());
        }

        // The old store has these writes. Without them, the copy's next step fails and the copy starts over.
        if backlog.bytes > BACKLOG_BYTES_MAX {
            *slot = None;
        }
        Ok(())
    }

    pub(super) fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        std::mem::take(&mut self.collect_damage().rows)
    }

    fn collect_damage(&self) -> MutexGuard<'_, SeenDamage> {
        let mut damage = lock(&self.damage);
        damage.rows.extend(self.current().take_damaged());
        damage.has_lost_rows |= !damage.rows.is_empty();
        damage
    }
}

/// The conversion of one store, which runs in steps.
pub(super) struct Migration {
    switch: Arc<Switch>,
    folder: Arc<Folder>,
    tree: Arc<TreeStore>,
    copy: Option<Copying>,
}

/// One attempt to copy the old store.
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

    /// Does a small part of the work. Returns false once it has switched. After an error, the next step starts over.
    pub(super) fn step(&mut self) -> Result<bool, StorageError> {
        let outcome = match self.copy.take() {
            None => self.begin().map(Some),
            Some(copy) if copy.next.iter().all(Option::is_none) => self.finish(copy).map(|()| None),
            Some(mut copy) => self.copy_page(&mut copy).map(|()| Some(copy)),
        };
        if outcome.is_err() {
            *lock(&self.switch.backlog) = None;
            self.switch.failures.fetch_add(1, Ordering::Relaxed);
        }

        self.copy = outcome?;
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
        *lock(&self.switch.backlog) = Some(Backlog::default());
        Ok(Copying { target, next: Table::ALL.map(|_| Some(Bytes::new())), begun: Instant::now() })
    }

    /// Copies the next rows of each table, and the backlog.
    ///
    /// The page is read after the backlog is taken, so it is at least as new as that. A commit that it already
    /// shows is repeated with the next page, and so are all later ones.
    fn copy_page(&self, copy: &mut Copying) -> Result<(), StorageError> {
        let backlog = take_backlog(&mut lock(&self.switch.backlog))?;

        let [meta, documents, changes] = &mut copy.next;
        let mut page = Vec::new();
        self.read(Table::Meta, meta, Bytes::new(), &mut page)?;
        self.read(Table::Changes, changes, Bytes::new(), &mut page)?;

        // A change's key begins with the key of its document. The documents are copied only as far as their changes, so
        // that the new store writes both next to each other.
        let end = changes.as_ref().map_or_else(Bytes::new, |next| after(&next[..next.len().min(size_of::<Place>())]));
        self.read(Table::Documents, documents, end, &mut page)?;

        copy.target.fill(&[&backlog, &page])
    }

    /// Appends the rows of `table` from `next` on to `page`, and advances `next`. An empty `end` is unbounded.
    fn read(
        &self,
        table: Table,
        next: &mut Option<Bytes>,
        end: Bytes,
        page: &mut Vec<Write>,
    ) -> Result<(), StorageError> {
        let Some(start) = next.clone() else { return Ok(()) };
        if !end.is_empty() && start >= end {
            return Ok(());
        }

        let scan = self.tree.scan(&Query { table, start, end: end.clone(), bytes_max: PAGE_BYTES })?;
        *next = match scan.resume_key() {
            Some(key) => Some(key),
            None if end.is_empty() => None,
            None => Some(end),
        };
        page.extend(scan.entries.into_iter().map(|(key, value)| Write { table, key, value: Some(value) }));
        Ok(())
    }

    /// Repeats the last commits, and switches to the copy.
    fn finish(&self, Copying { target, begun, .. }: Copying) -> Result<(), StorageError> {
        // Most of what is left is written before commits have to wait.
        let backlog = take_backlog(&mut lock(&self.switch.backlog))?;
        target.fill(&[&backlog])?;

        // Commits wait from here until the switch.
        let mut slot = lock(&self.switch.backlog);
        let mut backlog = take_backlog(&mut slot)?;
        if self.switch.collect_damage().has_lost_rows {
            // The next start must search for incomplete documents.
            backlog.push(salvage_flag(true));
        }
        target.fill(&[&backlog])?;

        // This fails if the old store has failed or closed. A commit whose outcome is unknown was not repeated, and a
        // closed store must stay as it is.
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
        *lock(&self.switch.backlog) = None;
    }
}

/// Empties the backlog. Fails if it has exceeded [`BACKLOG_BYTES_MAX`] and was dropped.
fn take_backlog(slot: &mut Option<Backlog>) -> Result<Vec<Write>, StorageError> {
    match slot {
        Some(backlog) => Ok(std::mem::take(backlog).writes),
        None => Err(StorageError::Failed(io::Error::other("commits arrive faster than they can be copied"))),
    }
}

//! A server's files, with crash semantics.
//!
//! Unsynced writes survive a process crash. A power cut may lose, reorder or tear them, and may undo any creation
//! or removal since the folder was last synced.
//!
//! A *fuse* crashes the process in the middle of its storage work. It counts the writes and syncs down, and is *blown*
//! at zero. From then on they fail, and the simulation kills the process before its next tick.
//!
//! | Module | Job |
//! |---|---|
//! | `image` | one file: its durable bytes, its page cache and the operations between them |
//! | `mount` | the calls of a process, and the errors that faults give them |
//! | `damage` | changes files behind the store's back, and tells which writes that has hit |

mod damage;
mod image;
mod mount;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(crate) use self::damage::DamagedWrite;
use self::image::Image;
pub(crate) use self::mount::Mount;
use crate::draw::Draw;

/// The usual unit of torn and misdirected writes.
pub(crate) const BLOCK_BYTES: usize = 4 << 10;

/// One folder. As in a file system, names refer to files by number.
#[derive(Clone, Debug, Default)]
struct Files {
    /// The contents of the files, by number. A removed file stays until its process ends.
    images: BTreeMap<u64, Image>,
    names: BTreeMap<String, u64>,
    /// The names as of the folder's last sync.
    durable_names: BTreeMap<String, u64>,
    /// The store is created, and holds the backup if there is one.
    is_installed: bool,
    /// All that damage has hit, in order.
    damaged: Vec<DamagedWrite>,
}

/// The files of a disk, and its current faults.
#[derive(Debug)]
struct DiskState {
    files: Files,
    backup: Option<Files>,
    /// The original files, while a copy is mounted.
    own: Option<Files>,
    /// How many files were created.
    created: u64,
    /// The current process. Writes from earlier ones fail.
    owner: u64,
    /// How many handles the current process has of each file.
    handles: BTreeMap<u64, usize>,
    block_bytes: usize,
    /// Refuses all writes, although the file system reports no lack of space.
    full: bool,
    /// The size of the disk, if that limits the files.
    capacity_bytes: Option<usize>,
    lacks_descriptors: bool,
    reads_fail: bool,
    sync_fails: bool,
    /// The next write stops halfway, and fails.
    write_fails: bool,
    /// The next read returns bytes from somewhere else.
    misreads: bool,
    errors: Errors,
    /// Misdirects the next write of at least one block.
    misdirects: bool,
    /// The number of writes and syncs that remain until the process dies.
    fuse: Option<u64>,
    draw: Draw,
}

/// How many calls have failed on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Errors {
    /// For lack of space or descriptors.
    pub(crate) refusals: u64,
    /// With an I/O error.
    pub(crate) failures: u64,
}

/// One machine's disk, as the simulation controls it. A process reaches it through a [`Mount`].
#[derive(Clone, Debug)]
pub(crate) struct CrashDisk(Arc<Mutex<DiskState>>);

impl Files {
    fn get(&mut self, number: u64) -> &mut Image {
        self.images.entry(number).or_default()
    }

    /// Keeps a random part of what was not synced: first of the creations and removals, then of each file's writes.
    fn cut_power(&mut self, block_bytes: usize, draw: &mut Draw) {
        let mut persisted = Vec::new();
        for name in self.names.keys().chain(self.durable_names.keys()) {
            if self.names.get(name) != self.durable_names.get(name) && draw.chance(500) {
                persisted.push(name.clone());
            }
        }

        for name in persisted {
            match self.names.get(&name) {
                Some(number) => self.durable_names.insert(name, *number),
                None => self.durable_names.remove(&name),
            };
        }
        self.names.clone_from(&self.durable_names);

        for file in self.images.values_mut() {
            file.cut_power(block_bytes, draw);
        }
    }

    /// Frees the files without a name. A file with a durable name stays, because a power cut can bring it back.
    fn drop_removed(&mut self) {
        let named = || self.names.values().chain(self.durable_names.values());
        self.images.retain(|number, _| named().any(|named| named == number));
    }

    /// A copy of only what was synced.
    fn durable_copy(&self) -> Self {
        let mut copy = Self { names: self.durable_names.clone(), ..self.clone() };
        copy.drop_removed();
        for file in copy.images.values_mut() {
            file.drop_cache();
        }
        copy
    }
}

impl DiskState {
    /// The size of all files. A removed file counts for as long as it is open.
    fn used_bytes(&self) -> usize {
        let is_named = |number: &u64| self.files.names.values().any(|named| named == number);
        let used = self.files.images.iter().filter(|(number, _)| is_named(number) || self.handles.contains_key(number));
        used.map(|(_, file)| file.len()).sum()
    }

    fn free_bytes(&self) -> Option<usize> {
        Some(self.capacity_bytes?.saturating_sub(self.used_bytes()))
    }

    /// A disk that has reported its free space goes on doing so, because a store waits for that to rise.
    fn enlarge(&mut self) {
        if let Some(capacity_bytes) = &mut self.capacity_bytes {
            *capacity_bytes = usize::MAX / 2;
        }
    }

    fn end_process(&mut self) {
        self.owner += 1;
        self.handles.clear();
    }
}

impl CrashDisk {
    pub(crate) fn new(draw: Draw) -> Self {
        Self::with_block_bytes(BLOCK_BYTES, draw)
    }

    /// A disk that tears and misdirects writes in units of this size.
    pub(crate) fn with_block_bytes(block_bytes: usize, draw: Draw) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            files: Files::default(),
            created: 0,
            backup: None,
            own: None,
            owner: 0,
            handles: BTreeMap::new(),
            block_bytes,
            full: false,
            capacity_bytes: None,
            lacks_descriptors: false,
            reads_fail: false,
            sync_fails: false,
            write_fails: false,
            misreads: false,
            errors: Errors::default(),
            misdirects: false,
            fuse: None,
            draw,
        })))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a process, which alone can write from now on.
    pub(crate) fn take_over(&self) -> Mount {
        let mut state = self.state();
        state.end_process();
        Mount::new(self.clone(), state.owner)
    }

    pub(crate) fn is_installed(&self) -> bool {
        self.state().files.is_installed
    }

    pub(crate) fn mark_installed(&self) {
        self.state().files.is_installed = true;
    }

    /// Ends the current process, so that its destructors cannot write. With `power`, the machine also loses power.
    pub(crate) fn end(&self, power: bool) {
        let mut state = self.state();
        state.end_process();
        state.fuse = None;

        let DiskState { files, draw, block_bytes, .. } = &mut *state;
        if power {
            files.cut_power(*block_bytes, draw);
        }
        files.drop_removed();
    }

    pub(crate) fn back_up(&self) {
        let mut state = self.state();
        state.backup = Some(state.files.durable_copy());
    }

    pub(crate) fn restore(&self) {
        let mut state = self.state();
        if let Some(backup) = state.backup.clone() {
            state.files = backup;
        }
    }

    /// Mounts a copy of another disk's durable state.
    pub(crate) fn mount_copy(&self, other: &Self) {
        let (copy, created) = {
            let other = other.state();
            (other.files.durable_copy(), other.created)
        };
        let mut state = self.state();
        state.created = state.created.max(created);
        state.own = Some(std::mem::replace(&mut state.files, copy));
    }

    pub(crate) fn unmount_copy(&self) {
        let mut state = self.state();
        if let Some(own) = state.own.take() {
            state.files = own;
        }
    }

    /// Removes all files.
    pub(crate) fn lose(&self) {
        self.state().files = Files::default();
    }

    /// The names of the files, and their sizes.
    pub(crate) fn sizes(&self) -> BTreeMap<String, usize> {
        let Files { names, images, .. } = &self.state().files;
        names.iter().map(|(name, number)| (name.clone(), images[number].len())).collect()
    }

    /// All that can be read now or after a power cut, each with the name of its file.
    pub(crate) fn contents(&self) -> Vec<(String, Vec<u8>)> {
        let Files { names, durable_names, images, .. } = &self.state().files;
        let cached = names.iter().map(|(name, number)| (name.clone(), images[number].cached().to_vec()));
        let durable = durable_names.iter().map(|(name, number)| (name.clone(), images[number].durable().to_vec()));
        cached.chain(durable).collect()
    }

    pub(crate) fn errors(&self) -> Errors {
        self.state().errors
    }

    pub(crate) fn free_bytes(&self) -> Option<usize> {
        self.state().free_bytes()
    }

    /// Gives the disk the capacity at which its files can grow by this much. `None` ends that limit.
    pub(crate) fn set_room(&self, room_bytes: Option<u64>) {
        let mut state = self.state();
        match room_bytes {
            Some(room_bytes) => {
                let room_bytes = usize::try_from(room_bytes).unwrap_or(usize::MAX).min(usize::MAX / 4);
                state.capacity_bytes = Some(state.used_bytes() + room_bytes);
            }
            None => state.enlarge(),
        }
    }

    pub(crate) fn set_lacks_descriptors(&self, lacks: bool) {
        self.state().lacks_descriptors = lacks;
    }

    pub(crate) fn set_write_fails(&self, fails: bool) {
        self.state().write_fails = fails;
    }

    pub(crate) fn set_misreads(&self, misreads: bool) {
        self.state().misreads = misreads;
    }

    pub(crate) fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    pub(crate) fn set_reads_fail(&self, fail: bool) {
        self.state().reads_fail = fail;
    }

    pub(crate) fn set_sync_fails(&self, fails: bool) {
        self.state().sync_fails = fails;
    }

    pub(crate) fn set_misdirects(&self, misdirects: bool) {
        self.state().misdirects = misdirects;
    }

    pub(crate) fn set_fuse(&self, operations: Option<u64>) {
        self.state().fuse = operations;
    }

    pub(crate) fn is_fuse_blown(&self) -> bool {
        self.state().fuse == Some(0)
    }

    /// Ends all faults of the disk. Damage that they have done remains.
    pub(crate) fn clear_faults(&self) {
        let mut state = self.state();
        state.full = false;
        state.enlarge();
        state.lacks_descriptors = false;
        state.write_fails = false;
        state.misreads = false;
        state.reads_fail = false;
        state.sync_fails = false;
        state.misdirects = false;
        state.fuse = None;
    }
}

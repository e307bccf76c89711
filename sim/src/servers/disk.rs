//! A server's files, with crash semantics.
//!
//! Unsynced writes survive a process crash. A power cut may lose, reorder or tear them, and may undo any creation
//! or removal since the folder was last synced.
//!
//! A *fuse* crashes the process in the middle of its storage work. It counts the writes and syncs down, and is *blown*
//! at zero. From then on they fail, and the simulation kills the process before its next tick.

mod image;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use knot_server::storage::{SegmentFile, SegmentFolder};

use self::image::{BLOCK_BYTES, Image};
use crate::draw::Draw;

/// Linux error numbers, which the server inspects.
const ENOSPC: i32 = 28;
const EIO: i32 = 5;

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
    full: bool,
    reads_fail: bool,
    sync_fails: bool,
    /// Misdirects the next write of at least one block.
    misdirects: bool,
    /// The number of writes and syncs that remain until the process dies.
    fuse: Option<u64>,
    draw: Draw,
}

/// One machine's disk, as the simulation controls it. A process reaches it through a [`Mount`].
#[derive(Clone, Debug)]
pub(super) struct CrashDisk(Arc<Mutex<DiskState>>);

impl Files {
    fn get(&mut self, number: u64) -> &mut Image {
        self.images.entry(number).or_default()
    }

    /// Keeps a random part of what was not synced: first of the creations and removals, then of each file's writes.
    fn cut_power(&mut self, draw: &mut Draw) {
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
            file.cut_power(draw);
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

impl CrashDisk {
    pub(super) fn new(draw: Draw) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            files: Files::default(),
            created: 0,
            backup: None,
            own: None,
            owner: 0,
            full: false,
            reads_fail: false,
            sync_fails: false,
            misdirects: false,
            fuse: None,
            draw,
        })))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a process, which alone can write from now on.
    pub(super) fn take_over(&self) -> Mount {
        let mut state = self.state();
        state.owner += 1;
        Mount { disk: self.clone(), owner: state.owner }
    }

    pub(super) fn is_installed(&self) -> bool {
        self.state().files.is_installed
    }

    pub(super) fn mark_installed(&self) {
        self.state().files.is_installed = true;
    }

    /// Ends the current process, so that its destructors cannot write. With `power`, the machine also loses power.
    pub(super) fn end(&self, power: bool) {
        let mut state = self.state();
        state.owner += 1;
        state.fuse = None;

        let DiskState { files, draw, .. } = &mut *state;
        if power {
            files.cut_power(draw);
        }
        files.drop_removed();
    }

    pub(super) fn back_up(&self) {
        let mut state = self.state();
        state.backup = Some(state.files.durable_copy());
    }

    pub(super) fn restore(&self) {
        let mut state = self.state();
        if let Some(backup) = state.backup.clone() {
            state.files = backup;
        }
    }

    /// Mounts a copy of another disk's durable state.
    pub(super) fn mount_copy(&self, other: &Self) {
        let (copy, created) = {
            let other = other.state();
            (other.files.durable_copy(), other.created)
        };
        let mut state = self.state();
        state.created = state.created.max(created);
        state.own = Some(std::mem::replace(&mut state.files, copy));
    }

    pub(super) fn unmount_copy(&self) {
        let mut state = self.state();
        if let Some(own) = state.own.take() {
            state.files = own;
        }
    }

    /// Removes all files.
    pub(super) fn lose(&self) {
        self.state().files = Files::default();
    }

    /// Flips this many bits, each in a random file that has a name and durable content.
    pub(super) fn rot(&self, bits: u64) {
        let mut state = self.state();
        let DiskState { files: Files { images, names, .. }, draw, .. } = &mut *state;
        for _ in 0..bits {
            let named = images.iter_mut().filter(|(number, _)| names.values().any(|named| named == *number));
            let mut used: Vec<&mut Image> = named.map(|(_, file)| file).filter(|file| file.has_content()).collect();
            if used.is_empty() {
                return;
            }
            let file = draw.index(used.len());
            used[file].rot(draw);
        }
    }

    pub(super) fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    pub(super) fn set_reads_fail(&self, fail: bool) {
        self.state().reads_fail = fail;
    }

    pub(super) fn set_sync_fails(&self, fails: bool) {
        self.state().sync_fails = fails;
    }

    pub(super) fn set_misdirects(&self, misdirects: bool) {
        self.state().misdirects = misdirects;
    }

    pub(super) fn set_fuse(&self, operations: Option<u64>) {
        self.state().fuse = operations;
    }

    pub(super) fn is_fuse_blown(&self) -> bool {
        self.state().fuse == Some(0)
    }

    /// Ends all faults of the disk. Damage that they have done remains.
    pub(super) fn clear_faults(&self) {
        let mut state = self.state();
        state.full = false;
        state.reads_fail = false;
        state.sync_fails = false;
        state.misdirects = false;
        state.fuse = None;
    }
}

/// The disk as one process sees it.
#[derive(Clone, Debug)]
pub(super) struct Mount {
    disk: CrashDisk,
    owner: u64,
}

#[derive(Debug)]
struct OpenFile {
    mount: Mount,
    number: u64,
}

impl Mount {
    /// Counts a mutation against the fuse. Fails if the process is dead.
    fn change(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.disk.state();
        if state.owner != self.owner || state.fuse == Some(0) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        state.fuse = state.fuse.map(|left| left - 1);
        Ok(state)
    }
}

fn to_index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

fn no_space() -> io::Error {
    io::Error::from_raw_os_error(ENOSPC)
}

impl SegmentFolder for Mount {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.state().files.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn SegmentFile>>> {
        let number = self.disk.state().files.names.get(name).copied();
        Ok(number.map(|number| Arc::new(OpenFile { mount: self.clone(), number }) as _))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let mut state = self.change()?;
        if state.full {
            return Err(no_space());
        }

        state.created += 1;
        let DiskState { files, created, .. } = &mut *state;
        let number = *files.names.entry(name.to_owned()).or_insert(*created);
        files.get(number).set_len(0);
        Ok(Arc::new(OpenFile { mount: self.clone(), number }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change()?.files.names.remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        let files = &mut self.change()?.files;
        files.durable_names.clone_from(&files.names);
        Ok(())
    }
}

impl SegmentFile for OpenFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.mount.disk.state().files.get(self.number).len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut state = self.mount.disk.state();
        if state.reads_fail {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        let stored = state.files.get(self.number).read(to_index(offset)?, out.len());
        out.copy_from_slice(stored.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.mount.change()?.files.get(self.number).set_len(to_index(size_bytes)?);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.mount.change()?;
        if std::mem::take(&mut state.sync_fails) {
            // As on Linux, the pages are marked clean and never retried.
            state.files.get(self.number).fail_sync();
            return Err(io::Error::from_raw_os_error(EIO));
        }
        state.files.get(self.number).sync();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.mount.change()?;
        let offset = to_index(offset)?;
        let DiskState { files, draw, misdirects, full, .. } = &mut *state;
        let file = files.get(self.number);

        if *full {
            // Space can run out mid-write, even for an overwrite on a copy-on-write file system.
            if data.len() > BLOCK_BYTES {
                file.write(offset, &data[..BLOCK_BYTES]);
            }
            return Err(no_space());
        }

        if data.len() >= BLOCK_BYTES && std::mem::take(misdirects) {
            file.write_elsewhere(offset, data, draw);
        } else {
            file.write(offset, data);
        }
        Ok(())
    }
}

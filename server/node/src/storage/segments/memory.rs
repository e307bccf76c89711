//! A folder in memory, for tests. It can lose power, fill up, fail a sync and lack descriptors.
//!
//! A test arms a fault with a countdown in the [`Volume`]. `Some(n)` lets `n` calls succeed and fails all later ones.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use knot_engine::Random;
use rustix::io::Errno;

use super::{SegmentFile, SegmentFolder, lock};

/// The unit of torn writes.
const SECTOR_BYTES: usize = 512;

#[derive(Clone, Debug, Default)]
pub(super) struct MemoryFolder(Arc<Mutex<Volume>>);

/// The files of a [`MemoryFolder`], the faults that a test has armed, and counters of its I/O.
#[derive(Clone, Debug, Default)]
pub(super) struct Volume {
    /// All files that were ever created. A removed one stays, because its open handles can still read it.
    files: Vec<Content>,
    /// The index in `files` of each name.
    names: BTreeMap<String, usize>,
    /// `names` as of the last sync of the folder.
    durable_names: BTreeMap<String, usize>,
    /// Calls that modify or sync the volume before the process dies.
    pub(super) fuse: Option<usize>,
    /// Writes and creations that succeed before the disk is full.
    pub(super) room: Option<usize>,
    /// The size of the disk. Files without a name take no space.
    pub(super) capacity_bytes: Option<usize>,
    /// If set, the folder reports this free space until it is asked for the exact one.
    pub(super) stale_free_bytes: Option<usize>,
    pub(super) exact_measurements: usize,
    /// Syncs that succeed before one fails and leaves its data only cached.
    pub(super) sync_fuse: Option<usize>,
    /// Calls that get a descriptor before there are none.
    pub(super) descriptors: Option<usize>,
    pub(super) syncs: usize,
    pub(super) reads: usize,
    pub(super) written_bytes: usize,
}

/// One file, as the page cache and the disk hold it.
#[derive(Clone, Debug, Default)]
struct Content {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// The writes since the last sync, each with its offset.
    dirty: Vec<(usize, Vec<u8>)>,
}

fn put(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    bytes.resize(bytes.len().max(offset + data.len()), 0);
    bytes[offset..offset + data.len()].copy_from_slice(data);
}

/// Counts down, and returns whether nothing was left.
fn is_used_up(left: &mut Option<usize>) -> bool {
    let is_used_up = *left == Some(0);
    *left = left.map(|left| left.saturating_sub(1));
    is_used_up
}

impl Volume {
    fn free_bytes(&self) -> Option<usize> {
        let used_bytes = || self.names.values().map(|file| self.files[*file].cached.len()).sum();
        self.capacity_bytes.map(|capacity| capacity.saturating_sub(used_bytes()))
    }
}

impl MemoryFolder {
    pub(super) fn volume(&self) -> MutexGuard<'_, Volume> {
        lock(&self.0)
    }

    /// A copy of the folder after the process has died. The page cache survives.
    pub(super) fn after_kill(&self) -> Self {
        let Volume { files, names, durable_names, .. } = self.volume().clone();
        Self(Arc::new(Mutex::new(Volume { files, names, durable_names, ..Volume::default() })))
    }

    /// A copy of the folder after a power cut. Each unsynced sector, length and name survives at random.
    pub(super) fn after_power_cut(&self, random: &mut Random) -> Self {
        let mut survives = || random.below(2) == 0;
        let folder = self.after_kill();
        let mut volume = folder.volume();

        let names: Vec<String> = volume.names.keys().chain(volume.durable_names.keys()).cloned().collect();
        for name in names {
            if !survives() {
                continue;
            }
            match volume.names.get(&name).copied() {
                Some(file) => volume.durable_names.insert(name, file),
                None => volume.durable_names.remove(&name),
            };
        }
        volume.names = volume.durable_names.clone();

        for Content { cached, durable, dirty } in &mut volume.files {
            let length = if survives() { cached.len() } else { durable.len() };
            for (offset, data) in std::mem::take(dirty) {
                for (number, sector) in data.chunks(SECTOR_BYTES).enumerate() {
                    if !survives() {
                        continue;
                    }
                    put(durable, offset + number * SECTOR_BYTES, sector);
                }
            }
            durable.resize(length, 0);
            cached.clone_from(durable);
        }

        drop(volume);
        folder
    }

    /// Every file's name and content.
    pub(super) fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        let volume = self.volume();
        volume.names.iter().map(|(name, file)| (name.clone(), volume.files[*file].cached.clone())).collect()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.contents().values().map(Vec::len).sum()
    }

    pub(super) fn damage(&self, name: &str, damage: impl FnOnce(&mut Vec<u8>)) {
        let mut volume = self.volume();
        let file = volume.names[name];
        let Content { cached, durable, .. } = &mut volume.files[file];
        damage(cached);
        durable.clone_from(cached);
    }

    /// Locks the volume for a change, or fails if the process has died.
    fn lock_if_alive(&self) -> io::Result<MutexGuard<'_, Volume>> {
        let mut volume = self.volume();
        if is_used_up(&mut volume.fuse) { Err(Errno::IO.into()) } else { Ok(volume) }
    }

    fn take_descriptor(&self) -> io::Result<()> {
        if is_used_up(&mut self.volume().descriptors) { Err(Errno::MFILE.into()) } else { Ok(()) }
    }

    fn file(&self, number: usize) -> Arc<dyn SegmentFile> {
        Arc::new(MemoryFile { folder: self.clone(), number })
    }
}

impl SegmentFolder for MemoryFolder {
    fn list(&self) -> io::Result<Vec<String>> {
        self.take_descriptor()?;
        Ok(self.volume().names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn SegmentFile>>> {
        self.take_descriptor()?;
        Ok(self.volume().names.get(name).map(|number| self.file(*number)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        self.take_descriptor()?;
        let mut volume = self.lock_if_alive()?;
        if is_used_up(&mut volume.room) {
            return Err(Errno::NOSPC.into());
        }
        let number = volume.files.len();
        volume.files.push(Content::default());
        volume.names.insert(name.to_owned(), number);
        Ok(self.file(number))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.lock_if_alive()?.names.remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        let mut volume = self.lock_if_alive()?;
        volume.syncs += 1;
        volume.durable_names = volume.names.clone();
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        let volume = self.volume();
        volume.stale_free_bytes.or_else(|| volume.free_bytes()).map(|bytes| bytes as u64)
    }

    fn exact_free_bytes(&self) -> Option<u64> {
        let mut volume = self.volume();
        volume.exact_measurements += 1;
        if volume.stale_free_bytes.is_some() {
            volume.stale_free_bytes = volume.free_bytes();
        }
        volume.free_bytes().map(|bytes| bytes as u64)
    }
}

#[derive(Debug)]
struct MemoryFile {
    folder: MemoryFolder,
    number: usize,
}

impl SegmentFile for MemoryFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.folder.volume().files[self.number].cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut volume = self.folder.volume();
        let offset = usize::try_from(offset).unwrap();
        volume.reads += 1;
        let found = volume.files[self.number].cached.get(offset..offset + out.len());
        out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut volume = self.folder.lock_if_alive()?;
        let offset = usize::try_from(offset).unwrap();
        let growth = (offset + data.len()).saturating_sub(volume.files[self.number].cached.len());
        if volume.free_bytes().is_some_and(|free_bytes| free_bytes < growth) {
            return Err(Errno::NOSPC.into());
        }

        let is_full = is_used_up(&mut volume.room);
        // Space can end anywhere, even within an overwrite. The offset serves to vary how much is cut off.
        let data = if is_full { &data[..data.len() - 1 - offset % data.len()] } else { data };

        volume.written_bytes += data.len();
        let file = &mut volume.files[self.number];
        put(&mut file.cached, offset, data);
        file.dirty.push((offset, data.to_vec()));
        if is_full { Err(Errno::NOSPC.into()) } else { Ok(()) }
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.folder.lock_if_alive()?.files[self.number].cached.truncate(usize::try_from(size_bytes).unwrap());
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut volume = self.folder.lock_if_alive()?;
        volume.syncs += 1;
        let has_failed = is_used_up(&mut volume.sync_fuse);

        let Content { cached, durable, dirty } = &mut volume.files[self.number];
        // As on Linux, a failed sync forgets the dirty pages, so no later sync writes them.
        let unsynced = std::mem::take(dirty);
        if !has_failed {
            for (offset, data) in unsynced {
                put(durable, offset, &data);
            }
        }
        durable.resize(cached.len(), 0);
        if has_failed { Err(Errno::IO.into()) } else { Ok(()) }
    }
}

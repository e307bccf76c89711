//! Test helpers and a fault-injecting disk.
//!
//! The disk is one file. Reads see its page cache, and a write becomes durable with the next successful sync. A test
//! injects faults with `Disk::set`, and restarts on the copy that `Disk::after_power_cut` returns. A *fuse* counts
//! operations down, and its fault occurs at zero.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use redb::StorageBackend;
use redb::backends::InMemoryBackend;
use rustix::io::Errno;

use super::{Query, Storage, StorageError, Table, Write, for_each_row};

/// Unit of torn writes.
const BLOCK_BYTES: usize = 4 << 10;

/// What a store should hold.
pub(super) type Model = BTreeMap<(Table, Bytes), Bytes>;

pub(super) fn apply(model: &mut Model, writes: &[Write]) {
    for Write { table, key, value } in writes.iter().cloned() {
        match value {
            Some(value) => model.insert((table, key), value),
            None => model.remove(&(table, key)),
        };
    }
}

pub(super) fn commit(store: &dyn Storage, model: &mut Model, writes: impl IntoIterator<Item = Write>) {
    let writes = Vec::from_iter(writes);
    store.commit(&[&writes]).expect("committed");
    apply(model, &writes);
}

pub(super) fn contents(store: &dyn Storage) -> Model {
    let mut found = Model::new();
    for table in Table::ALL {
        let visit = |key, value| {
            assert!(found.insert((table, key), value).is_none());
            Ok::<_, StorageError>(())
        };
        for_each_row(store, (table, Bytes::new(), Bytes::new()), visit).expect("readable");
    }
    found
}

pub(super) fn put(table: Table, key: &str, value: &str) -> Write {
    Write { table, key: Bytes::copy_from_slice(key.as_bytes()), value: Some(Bytes::copy_from_slice(value.as_bytes())) }
}

pub(super) fn remove(table: Table, key: &str) -> Write {
    Write { table, key: Bytes::copy_from_slice(key.as_bytes()), value: None }
}

/// Scans a range. Returns its rows as `key=value key=value`, and whether the scan is complete.
pub(super) fn read(store: &impl Storage, table: Table, start: &str, end: &str, bytes_max: usize) -> (String, bool) {
    let scan = store
        .scan(&Query {
            table,
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: Bytes::copy_from_slice(end.as_bytes()),
            bytes_max,
        })
        .expect("readable");
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let entries: Vec<_> = scan.entries.iter().map(|(k, v)| format!("{}={}", text(k), text(v))).collect();
    (entries.join(" "), scan.complete)
}

pub(super) fn all(store: &impl Storage, table: Table) -> String {
    read(store, table, "", "", usize::MAX).0
}

#[derive(Debug, Default)]
pub(super) struct Disk {
    cache: InMemoryBackend,
    state: Mutex<DiskState>,
}

#[derive(Debug, Default)]
pub(super) struct DiskState {
    durable: Vec<u8>,
    /// The offset and the bytes of each write since the last sync.
    unsynced: Vec<(u64, Vec<u8>)>,
    pub(super) full: bool,
    /// Number of upcoming writes that find the disk full.
    pub(super) full_for: usize,
    pub(super) syncs_fail: bool,
    /// Successful syncs before one fails and leaves its data only cached.
    pub(super) sync_fuse: Option<usize>,
    /// Imitates a redb panic.
    pub(super) syncs_panic: bool,
    syncs: usize,
    /// Writes and syncs that succeed before the power is cut.
    pub(super) fuse: Option<usize>,
    pub(super) sync_takes: Duration,
}

impl Disk {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().expect("unpoisoned")
    }

    pub(super) fn set(&self, change: impl FnOnce(&mut DiskState)) {
        change(&mut self.state());
    }

    pub(super) fn is_full(&self) -> bool {
        self.state().full
    }

    pub(super) fn syncs(&self) -> usize {
        self.state().syncs
    }

    /// A new disk with only the durable bytes.
    pub(super) fn after_power_cut(&self) -> Arc<Self> {
        self.after_torn_power_cut(|| false)
    }

    /// A new disk that also keeps some unsynced data. `survives` is asked first for the file's new length, and then
    /// for each unsynced block.
    pub(super) fn after_torn_power_cut(&self, mut survives: impl FnMut() -> bool) -> Arc<Self> {
        let state = self.state();
        let mut durable = state.durable.clone();
        if survives() {
            durable.resize(usize::try_from(self.cache.len().expect("memory")).expect("it fits"), 0);
        }

        for (offset, data) in &state.unsynced {
            let offset = usize::try_from(*offset).expect("it fits");
            for (at, block) in data.chunks(BLOCK_BYTES).enumerate() {
                let start = offset + at * BLOCK_BYTES;
                if survives()
                    && let Some(stored) = durable.get_mut(start..start + block.len())
                {
                    stored.copy_from_slice(block);
                }
            }
        }
        drop(state);

        let disk = Self::default();
        disk.cache.set_len(durable.len() as u64).expect("memory");
        disk.cache.write(0, &durable).expect("memory");
        disk.set(|state| state.durable = durable);
        Arc::new(disk)
    }

    /// Flips one bit, both in the cache and in the durable bytes.
    pub(super) fn rot(&self, offset: usize) {
        let mut byte = [0];
        self.cache.read(offset as u64, &mut byte).expect("memory");
        self.cache.write(offset as u64, &[byte[0] ^ 1]).expect("memory");
        self.set(|state| state.durable[offset] ^= 1);
    }

    /// Counts one operation against the fuse, and fails once the power is cut.
    fn check_power(&self) -> io::Result<()> {
        match &mut self.state().fuse {
            Some(0) => Err(Errno::IO.into()),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn check_space(&self) -> io::Result<()> {
        let mut state = self.state();
        let full = state.full || state.full_for > 0;
        state.full_for = state.full_for.saturating_sub(1);
        if full { Err(Errno::NOSPC.into()) } else { Ok(()) }
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        self.cache.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.cache.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_power()?;
        self.check_space()?;
        self.cache.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check_power()?;
        let takes = self.state().sync_takes;
        let panics = self.state().syncs_panic;
        assert!(!panics, "as the test wants it");
        std::thread::sleep(takes);

        // Even a failed sync persists the length. It forgets the writes, so no later sync persists them.
        let mut state = self.state();
        state.syncs += 1;
        let unsynced = std::mem::take(&mut state.unsynced);
        state.durable.resize(usize::try_from(self.cache.len()?).expect("it fits"), 0);
        let is_fuse_blown = state.sync_fuse == Some(0);
        state.sync_fuse = state.sync_fuse.and_then(|left| left.checked_sub(1));
        if state.syncs_fail || is_fuse_blown {
            return Err(Errno::IO.into());
        }

        for (offset, data) in unsynced {
            let start = usize::try_from(offset).expect("it fits");
            if let Some(stored) = state.durable.get_mut(start..start + data.len()) {
                stored.copy_from_slice(&data);
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if let Err(full) = self.check_space() {
            // Space may end in the middle of a write, so a write of several blocks leaves its first one.
            if let Some((first, [_, ..])) = data.split_at_checked(BLOCK_BYTES) {
                self.cache.write(offset, first)?;
                self.set(|state| state.unsynced.push((offset, first.to_vec())));
            }
            return Err(full);
        }

        // An interrupted write may partly persist.
        let powered = self.check_power();
        self.cache.write(offset, data)?;
        self.set(|state| state.unsynced.push((offset, data.to_vec())));
        powered
    }
}

//! The disk as one process sees it.

use std::sync::{Arc, MutexGuard};
use std::{fmt, io};

use knot_server::storage::{SegmentFile, SegmentFolder};

use super::{CrashDisk, DiskState};

/// Linux error numbers, which the server inspects.
const ENOSPC: i32 = 28;
const EMFILE: i32 = 24;
const EIO: i32 = 5;

/// The folder of one process.
#[derive(Clone)]
pub(crate) struct Mount {
    disk: CrashDisk,
    owner: u64,
    before_call: Option<Arc<dyn Fn() + Send + Sync>>,
}

#[derive(Debug)]
struct OpenFile {
    mount: Mount,
    name: String,
    number: u64,
}

impl Mount {
    pub(super) fn new(disk: CrashDisk, owner: u64) -> Self {
        Self { disk, owner, before_call: None }
    }

    /// Runs `before_call` ahead of each call that can fail. It may begin a fault, which then strikes that call.
    pub(crate) fn watched(self, before_call: impl Fn() + Send + Sync + 'static) -> Self {
        Self { before_call: Some(Arc::new(before_call)), ..self }
    }

    fn begin_call(&self) -> MutexGuard<'_, DiskState> {
        if let Some(before_call) = &self.before_call {
            before_call();
        }
        self.disk.state()
    }

    /// Counts a mutation against the fuse. Fails if the process is dead.
    fn begin_change(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.begin_call();
        if state.owner != self.owner || state.fuse == Some(0) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        state.fuse = state.fuse.map(|left| left - 1);
        Ok(state)
    }

    fn handle(&self, state: &mut DiskState, name: &str, number: u64) -> Arc<dyn SegmentFile> {
        if state.owner == self.owner {
            *state.handles.entry(number).or_default() += 1;
        }
        Arc::new(OpenFile { mount: self.clone(), name: name.to_owned(), number })
    }
}

impl fmt::Debug for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mount").field("owner", &self.owner).finish_non_exhaustive()
    }
}

impl SegmentFolder for Mount {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut state = self.begin_call();
        take_descriptor(&mut state)?;
        Ok(state.files.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn SegmentFile>>> {
        let mut state = self.begin_call();
        take_descriptor(&mut state)?;
        let number = state.files.names.get(name).copied();
        Ok(number.map(|number| self.handle(&mut state, name, number)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let mut state = self.begin_change()?;
        take_descriptor(&mut state)?;
        if state.full {
            return Err(refuse(&mut state, ENOSPC));
        }

        state.created += 1;
        let DiskState { files, created, .. } = &mut *state;
        let number = *files.names.entry(name.to_owned()).or_insert(*created);
        files.get(number).set_len(0);
        Ok(self.handle(&mut state, name, number))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.begin_change()?.files.names.remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.begin_change()?;
        if std::mem::take(&mut state.sync_fails) {
            return Err(fail(&mut state));
        }

        let files = &mut state.files;
        files.durable_names.clone_from(&files.names);
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes().map(|bytes| bytes as u64)
    }
}

impl SegmentFile for OpenFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.mount.disk.state().files.get(self.number).len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut state = self.mount.begin_call();
        if state.reads_fail {
            return Err(fail(&mut state));
        }

        let offset = to_index(offset)?;
        let stored = state.files.get(self.number).read(offset, out.len());
        out.copy_from_slice(stored.ok_or(io::ErrorKind::UnexpectedEof)?);

        if !out.is_empty() && std::mem::take(&mut state.misreads) {
            let wrong = state.misread(self.number, offset, out);
            state.files.record_damage(&self.name, self.number, wrong);
        }
        Ok(())
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.mount.begin_change()?.files.get(self.number).set_len(to_index(size_bytes)?);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.mount.begin_change()?;
        if std::mem::take(&mut state.sync_fails) {
            // As on Linux, the pages are marked clean and never retried.
            state.files.get(self.number).fail_sync();
            return Err(fail(&mut state));
        }
        state.files.get(self.number).sync();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.mount.begin_change()?;
        let offset = to_index(offset)?;

        if let Some(taken_bytes) = self.short_write_bytes(&mut state, offset, data.len()) {
            self.write_part(&mut state, offset, &data[..taken_bytes]);
            return Err(refuse(&mut state, ENOSPC));
        }
        if std::mem::take(&mut state.write_fails) {
            self.write_part(&mut state, offset, &data[..data.len() / 2]);
            return Err(fail(&mut state));
        }

        let DiskState { files, draw, misdirects, block_bytes, .. } = &mut *state;
        let file = files.get(self.number);
        if data.len() >= *block_bytes && std::mem::take(misdirects) {
            let elsewhere = file.write_elsewhere(offset, data, *block_bytes, draw);
            files.record_damage(&self.name, self.number, offset..offset + data.len());
            files.record_damage(&self.name, self.number, elsewhere..elsewhere + data.len());
            return Ok(());
        }

        file.write(offset, data);
        if file.is_lost {
            files.record_damage(&self.name, self.number, offset..offset + data.len());
        }
        Ok(())
    }
}

impl OpenFile {
    /// How much of a write the disk takes, if it lacks the space for all of it.
    fn short_write_bytes(&self, state: &mut DiskState, offset: usize, len: usize) -> Option<usize> {
        // Space can run out mid-write, even for an overwrite on a copy-on-write file system.
        if state.full {
            return Some(if len > state.block_bytes { state.block_bytes } else { 0 });
        }

        let end_max = state.free_bytes()? + state.files.get(self.number).len();
        (offset + len > end_max).then(|| end_max.saturating_sub(offset))
    }

    fn write_part(&self, state: &mut DiskState, offset: usize, part: &[u8]) {
        if !part.is_empty() {
            state.files.get(self.number).write(offset, part);
        }
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let mut state = self.mount.disk.state();
        if state.owner == self.mount.owner
            && let Some(handles) = state.handles.remove(&self.number)
            && handles > 1
        {
            state.handles.insert(self.number, handles - 1);
        }
    }
}

fn to_index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

fn take_descriptor(state: &mut DiskState) -> io::Result<()> {
    if state.lacks_descriptors { Err(refuse(state, EMFILE)) } else { Ok(()) }
}

fn refuse(state: &mut DiskState, code: i32) -> io::Error {
    state.errors.refusals += 1;
    io::Error::from_raw_os_error(code)
}

fn fail(state: &mut DiskState) -> io::Error {
    state.errors.failures += 1;
    io::Error::from_raw_os_error(EIO)
}

//! The files under a store: what it needs from a file system, and the real one.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::space::BLOCK_BYTES;
use crate::os;
use crate::storage::folder::free_bytes_on;

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// The folder that holds a store's segments. A simulator implements it to cut the power or to fill the disk.
///
/// The store treats `ENOSPC` and `EDQUOT` as a full disk, unless a sync reports them. It tries `list`, `open` and
/// `create` again later after `EMFILE`, `ENFILE` and `ENOMEM`. Every other error is fatal.
pub trait SegmentFolder: Debug + Send + Sync {
    /// The names of all files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens a file. Returns `None` if it does not exist.
    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn SegmentFile>>>;

    /// Creates a file, or empties it if it exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>>;

    /// Unlinks the file. Open handles stay readable.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations and removals durable.
    fn sync(&self) -> io::Result<()>;

    /// How much more the files can grow. Without an answer, the store keeps no reserve for compaction and deletes.
    ///
    /// The store asks before each commit, so the answer must be quick. It need not reflect the latest writes.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Like [`SegmentFolder::free_bytes`], but reflects all writes and removals so far, and may be slow.
    fn exact_free_bytes(&self) -> Option<u64> {
        self.free_bytes()
    }
}

/// A file of a [`SegmentFolder`].
pub trait SegmentFile: Debug + Send + Sync {
    /// The file's length.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Fills `out`, or fails with [`io::ErrorKind::UnexpectedEof`].
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Like [`SegmentFile::read`], but returns false instead of waiting for the disk or failing.
    fn read_cached(&self, offset: u64, out: &mut [u8]) -> bool {
        self.read(offset, out).is_ok()
    }

    /// Extends the file if necessary. A power cut may keep any part of `data`, but must not change the bytes around it.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Shortens the file.
    fn truncate(&self, size_bytes: u64) -> io::Result<()>;

    /// Makes the file's content and length durable.
    fn sync(&self) -> io::Result<()>;
}

/// A real folder. It is held by descriptor, so it can be renamed while a store uses it.
#[derive(Debug)]
pub(in crate::storage) struct Directory {
    descriptor: File,
    access: OFlags,
}

impl Directory {
    pub(in crate::storage) fn open(path: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self { descriptor: File::open(path)?, access: OFlags::RDWR }))
    }

    /// Opens the folder so that its files refuse writes.
    pub(in crate::storage) fn open_to_read(path: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self { descriptor: File::open(path)?, access: OFlags::RDONLY }))
    }

    fn open_at(&self, name: &str, flags: OFlags) -> Result<File, Errno> {
        let flags = flags | self.access | OFlags::CLOEXEC;
        rustix::fs::openat(&self.descriptor, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
    }

    /// What the file system has allocated behind the ends of the files. Files that cannot be examined count as none.
    fn preallocated_bytes(&self) -> u64 {
        let mut bytes = 0;
        for name in self.list().unwrap_or_default() {
            let Ok(file) = rustix::fs::statat(&self.descriptor, name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
            let allocated_bytes = u64::try_from(file.st_blocks).unwrap_or(0) * STAT_BLOCK_BYTES;
            let used_bytes = u64::try_from(file.st_size).unwrap_or(0).next_multiple_of(BLOCK_BYTES);
            bytes += allocated_bytes.saturating_sub(used_bytes);
        }
        bytes
    }
}

impl SegmentFolder for Directory {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = Dir::read_from(&self.descriptor)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into()));
        names.collect()
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn SegmentFile>>> {
        match self.open_at(name, OFlags::empty()) {
            Ok(file) => Ok(Some(Arc::new(RealFile(file)))),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let file = self.open_at(name, OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW)?;
        // If root restores or downgrades, the server's user must still own the data.
        if rustix::process::geteuid().is_root() {
            let folder = self.descriptor.metadata()?;
            if folder.uid() != 0 {
                fchown(&file, Some(folder.uid()), Some(folder.gid()))?;
            }
        }
        Ok(Arc::new(RealFile(file)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.descriptor, name, AtFlags::empty())?)
    }

    fn sync(&self) -> io::Result<()> {
        self.descriptor.sync_all()
    }

    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::fstatvfs(&self.descriptor).ok()?;
        free_bytes_on(&disk)
    }

    fn exact_free_bytes(&self) -> Option<u64> {
        os::update_free_space(&self.descriptor);
        let preallocated_bytes = if os::preallocates(&self.descriptor) { self.preallocated_bytes() } else { 0 };
        Some(self.free_bytes()?.saturating_add(preallocated_bytes))
    }
}

/// A file of a [`Directory`].
#[derive(Debug)]
struct RealFile(File);

impl SegmentFile for RealFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn read_cached(&self, offset: u64, out: &mut [u8]) -> bool {
        os::read_cached(&self.0, offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.0.set_len(size_bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

/// Stands for a file that is lost, so that the rows in it read as damaged.
#[derive(Debug)]
pub(super) struct AbsentFile;

impl SegmentFile for AbsentFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn read(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

//! The latency of an fsync, and the space that a folder takes.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use knot_measure::percentile;

const APPEND_BYTES: usize = 4 << 10;
const APPENDS: usize = 100;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The median time of one append and its `fdatasync`.
pub(crate) fn fsync_time(folder: &Path) -> io::Result<Duration> {
    let mut file = tempfile::tempfile_in(folder)
        .map_err(|error| io::Error::other(format!("cannot write in {}: {error}; choose a --dir", folder.display())))?;

    let mut samples = Vec::new();
    for _ in 0..APPENDS {
        let start = Instant::now();
        file.write_all(&[0x5a; APPEND_BYTES])?;
        file.sync_data()?;
        samples.push(start.elapsed());
    }
    Ok(percentile(&mut samples, 50).unwrap_or_default())
}

/// The space allocated to all files below `folder`. What its server deletes meanwhile counts as empty.
pub fn allocated_bytes(folder: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let bytes = entry.metadata().and_then(|metadata| {
            if metadata.is_dir() { allocated_bytes(&entry.path()) } else { Ok(metadata.blocks() * BLOCK_BYTES) }
        });
        match bytes {
            Ok(bytes) => sum += bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_count_at_every_depth() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("a/b")).unwrap();
        let files = ["one", "a/two", "a/b/three"].map(|name| {
            let mut file = fs::File::create(folder.path().join(name)).unwrap();
            file.write_all(&[1; 10_000]).and_then(|()| file.sync_all()).unwrap();
            file.metadata().unwrap().blocks() * BLOCK_BYTES
        });
        assert_eq!(allocated_bytes(folder.path()).unwrap(), files.iter().sum::<u64>());
    }
}

//! Holds a download aside until it is complete, so that a failed one replaces nothing.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::archive::{error_at, existing, is_real_folder};

/// The temporary name of a download. Dropping it removes what is left under that name.
pub(super) struct Staging {
    path: PathBuf,
    target: PathBuf,
}

impl Staging {
    /// Chooses a name inside `target` if that is a folder, and else beside it, so that a rename stays on one file
    /// system.
    pub(super) fn new(target: &Path) -> io::Result<Self> {
        let name = format!(".knot-cp-{}", std::process::id());
        let path = if is_real_folder(target)? { target.join(name) } else { target.with_file_name(name) };
        remove(&path)?;
        Ok(Self { path, target: target.to_owned() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the download into place. An existing folder keeps its other files.
    pub(super) fn commit(self) -> io::Result<()> {
        let mut waiting = vec![(self.path.clone(), self.target.clone())];
        while let Some((from, to)) = waiting.pop() {
            merge(&from, &to, &mut waiting).map_err(|error| error_at(&to, &error))?;
        }
        Ok(())
    }

    /// After a failure, keeps the part of a folder that has arrived, unless it would replace anything.
    pub(super) fn salvage(self) -> io::Result<()> {
        if is_real_folder(&self.path)? && existing(&self.target)?.is_none() { self.commit() } else { Ok(()) }
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let _ = remove(&self.path);
    }
}

/// Moves `from` to `to`. If both are folders, it adds the children to `waiting` instead. It follows no link, and does
/// not replace a device such as `/dev/null`.
fn merge(from: &Path, to: &Path, waiting: &mut Vec<(PathBuf, PathBuf)>) -> io::Result<()> {
    // A special file has been skipped.
    let Some(new) = existing(from)? else { return Ok(()) };
    match existing(to)? {
        None => fs::rename(from, to),
        Some(old) if old.is_dir() && new.is_dir() => {
            for child in fs::read_dir(from)? {
                let name = child?.file_name();
                waiting.push((from.join(&name), to.join(name)));
            }
            Ok(())
        }
        Some(_) if new.is_dir() => Err(io::Error::other("it exists, and is not a folder")),
        Some(old) if old.is_file() || old.is_symlink() => fs::rename(from, to),
        Some(_) => Err(io::Error::other("it exists, and is not a file")),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match existing(path)? {
        Some(found) if found.is_dir() => fs::remove_dir_all(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn staged(target: &Path) -> Staging {
        let staging = Staging::new(target).unwrap();
        fs::create_dir_all(staging.path().join("deep")).unwrap();
        fs::write(staging.path().join("deep/file"), "new").unwrap();
        staging
    }

    #[test]
    fn only_a_complete_download_replaces_files() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("target");
        let read = |name: &str| fs::read_to_string(target.join(name)).unwrap();
        staged(&target).salvage().unwrap();
        assert_eq!(read("deep/file"), "new");
        fs::write(target.join("deep/file"), "old").unwrap();
        fs::write(target.join("deep/other"), "other").unwrap();
        staged(&target).salvage().unwrap();
        assert_eq!(read("deep/file"), "old");
        staged(&target).commit().unwrap();
        assert_eq!([read("deep/file"), read("deep/other")], ["new", "other"]);
        assert_eq!([folder.path(), &target].map(|path| fs::read_dir(path).unwrap().count()), [1, 1]);
    }

    #[test]
    fn a_download_is_not_moved_through_a_link() {
        let (target, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(outside.path(), target.path().join("deep")).unwrap();
        assert!(staged(target.path()).commit().unwrap_err().to_string().ends_with("is not a folder"));
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}

//! The tar archives of `knot space cp`.
//!
//! An archive from a space is untrusted. It is unpacked by these rules, so it cannot write outside its target:
//!
//! - The target replaces the first part of each name, and the other parts must be plain names.
//! - No path leads through a symbolic link, whether the archive has created it or it was there before.
//! - A file or link replaces an existing one, and is never written through it.
//! - Devices, pipes, owners and the setuid, setgid and sticky bits are left out.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tar::{Archive, Builder, Entry, EntryType, Header};

use super::stream::CHUNK_BYTES;
use crate::cli::output::printable;

const PERMISSIONS: u32 = 0o777;
/// The owner must be able to fill a folder.
const FOLDER_PERMISSIONS_MIN: u32 = 0o700;

/// Writes `source` and everything below it as `name`, or only its contents if that is empty. Symbolic links stay links.
pub(super) fn pack(source: &Path, name: &Path, to: impl Write) -> io::Result<()> {
    let mut builder = Builder::new(to);
    let mut waiting = vec![(source.to_owned(), name.to_owned())];
    while let Some((path, name)) = waiting.pop() {
        pack_one(&mut builder, &path, &name, &mut waiting).map_err(|error| error_at(&path, &error))?;
    }
    builder.finish()
}

/// Writes one entry. For a folder, it adds the path and the name of each child to `waiting`.
fn pack_one(
    builder: &mut Builder<impl Write>,
    path: &Path,
    name: &Path,
    waiting: &mut Vec<(PathBuf, PathBuf)>,
) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let mut header = portable_header(&metadata);

    if metadata.is_dir() {
        for child in fs::read_dir(path)? {
            let child = child?;
            waiting.push((child.path(), name.join(child.file_name())));
        }
        if name.as_os_str().is_empty() { Ok(()) } else { builder.append_data(&mut header, name, io::empty()) }
    } else if metadata.is_symlink() {
        // The builder would normalize a target that fits into the header.
        let target = fs::read_link(path)?;
        match header.set_link_name_literal(target.as_os_str().as_encoded_bytes()) {
            Ok(()) => builder.append_data(&mut header, name, io::empty()),
            Err(_) => builder.append_link(&mut header, name, target),
        }
    } else if metadata.is_file() {
        // The header has promised this length, even if the file changes.
        let mut data = File::open(path)?.take(metadata.len());
        builder.append_data(&mut header, name, &mut data)?;
        if data.limit() == 0 { Ok(()) } else { Err(io::Error::other("the file shrank during the copy")) }
    } else {
        warn_of_special(path);
        Ok(())
    }
}

/// A header without the local owner, and without the setuid, setgid and sticky bits.
fn portable_header(metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(metadata);
    // A header cannot hold a time before 1970.
    header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
    header.set_uid(0);
    header.set_gid(0);
    header.set_mode(metadata.permissions().mode() & PERMISSIONS);
    header
}

/// Creates `target` from the archive's one top-level entry. An existing folder keeps its other files.
pub(super) fn unpack(archive: impl Read, target: &Path) -> io::Result<()> {
    let mut is_empty = true;
    for entry in Archive::new(archive).entries()? {
        let mut entry = entry?;
        let path = resolve(target, &entry.path()?)?;
        unpack_one(&mut entry, target, &path).map_err(|error| error_at(&path, &error))?;
        is_empty = false;
    }
    if is_empty { Err(io::Error::other("the space sent an empty archive")) } else { Ok(()) }
}

fn unpack_one(entry: &mut Entry<'_, impl Read>, target: &Path, path: &Path) -> io::Result<()> {
    let kind = entry.header().entry_type();
    let mode = entry.header().mode()? & PERMISSIONS;

    if kind.is_dir() {
        if is_real_folder(path)? {
            return Ok(());
        }
        fs::create_dir(path)?;
        fs::set_permissions(path, Permissions::from_mode(mode | FOLDER_PERMISSIONS_MIN))
    } else if kind.is_symlink() {
        remove_file(path)?;
        symlink(link_target(entry)?, path)
    } else if kind.is_hard_link() {
        let original = resolve(target, &link_target(entry)?)?;
        remove_file(path)?;
        // This links a symbolic link itself, not what it points to.
        fs::hard_link(original, path)
    } else if kind.is_file() || kind == EntryType::Continuous || kind.is_gnu_sparse() {
        unpack_file(entry, path, mode)
    } else {
        warn_of_special(path);
        Ok(())
    }
}

fn link_target(entry: &Entry<'_, impl Read>) -> io::Result<PathBuf> {
    Ok(entry.link_name()?.ok_or(io::ErrorKind::InvalidData)?.into_owned())
}

fn unpack_file(entry: &mut Entry<'_, impl Read>, path: &Path, mode: u32) -> io::Result<()> {
    // Opening an existing path could write through a link, so the file is always a new one.
    remove_file(path)?;
    let file = File::options().write(true).create_new(true).mode(mode).open(path)?;

    let mut writer = BufWriter::with_capacity(CHUNK_BYTES, &file);
    if io::copy(entry, &mut writer)? != entry.size() {
        drop(writer);
        fs::remove_file(path)?;
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends inside this file"));
    }
    writer.flush()?;

    let modified = entry.header().mtime().ok().and_then(|time| UNIX_EPOCH.checked_add(Duration::from_secs(time)));
    // Not every file system can store every time and mode.
    let _ = file.set_permissions(Permissions::from_mode(mode));
    if let Some(time) = modified {
        let _ = file.set_modified(time);
    }
    Ok(())
}

/// The local path of a name in the archive. All folders from `target` down to it are real ones.
fn resolve(target: &Path, name: &Path) -> io::Result<PathBuf> {
    let refused = || io::Error::other(format!("the archive has the unsafe path {}", name.display()));
    // Podman names the mount point of a stopped container's volume `/`. That can only be the first part.
    if !name.components().all(|part| matches!(part, Component::Normal(_) | Component::RootDir)) {
        return Err(refused());
    }

    let mut path = target.to_owned();
    for part in name.components().skip(1) {
        if !is_real_folder(&path)? {
            return Err(refused());
        }
        path.push(part);
    }
    Ok(path)
}

/// Returns the metadata of what is at `path`, if anything. It does not follow a link.
pub(super) fn existing(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Whether `path` is a folder, and not just a link to one.
pub(super) fn is_real_folder(path: &Path) -> io::Result<bool> {
    Ok(existing(path)?.is_some_and(|found| found.is_dir()))
}

/// Makes room for a file or link. A device such as `/dev/null` must not be replaced.
fn remove_file(path: &Path) -> io::Result<()> {
    match existing(path)? {
        Some(found) if found.is_file() || found.is_symlink() => fs::remove_file(path),
        Some(_) => Err(io::Error::other("it exists, and is not a file")),
        None => Ok(()),
    }
}

fn warn_of_special(path: &Path) {
    eprintln!("warning: skipping {}, which is no file, folder or link", printable(&path.to_string_lossy()));
}

pub(super) fn error_at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes kinds, names and link targets. Writes them unchecked.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for (kind, name, link) in entries {
            let data = if kind.is_file() { &b"new"[..] } else { b"" };
            let mut header = Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_size(data.len() as u64);
            header.set_cksum();
            builder.append(&header, data).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn an_archive_cannot_write_outside_its_target() {
        use EntryType::{Directory, Link, Regular, Symlink};
        let top = (Directory, "top", "");
        for (entries, is_accepted) in [
            (&[top, (Regular, "top/../secret", "")][..], false),
            (&[top, (Regular, "../secret", "")], false),
            (&[top, (Symlink, "top/up", ".."), (Regular, "top/up/secret", "")], false),
            (&[(Symlink, "top", "."), (Regular, "top/secret", "")], false),
            (&[top, (Symlink, "top/up", ".."), (Directory, "top/up", ""), (Regular, "top/up/secret", "")], false),
            (&[top, (Link, "top/hard", "../secret")], false),
            (&[top, (Symlink, "top/up", ".."), (Link, "top/hard", "top/up/secret")], false),
            (&[top, (Symlink, "top/file", "../secret"), (Regular, "top/file", "")], true),
            (&[(Regular, "secret", "")], true),
            (&[(Directory, "/", ""), (Regular, "/secret", "")], true),
            (&[(Directory, "/", ""), (Regular, "/../secret", "")], false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let (secret, target) = (folder.path().join("secret"), folder.path().join("target"));
            fs::write(&secret, "old").unwrap();
            assert_eq!(unpack(&archive(entries)[..], &target).is_ok(), is_accepted, "{entries:?}");
            assert_eq!(fs::read_to_string(&secret).unwrap(), "old", "{entries:?}");
            assert!(fs::read_dir(folder.path()).unwrap().count() <= 2 && !target.join("hard").exists());
        }
    }

    #[test]
    fn a_file_loses_its_setuid_bit_and_must_be_complete() {
        let (folder, bytes) = (tempfile::tempdir().unwrap(), archive(&[(EntryType::Regular, "file", "")]));
        let target = folder.path().join("target");
        unpack(&bytes[..], &target).unwrap();
        assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o7700, 0o700);
        assert!(unpack(&bytes[..513], &target).unwrap_err().to_string().contains("ends inside this file"));
    }
}

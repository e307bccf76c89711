//! The output file of `knot render`, which is replaced atomically. From each change of the file, the command of
//! `--exec` is *pending* until it has succeeded.
//!
//! Two hidden files can appear beside it. Their names begin with a dot, so that `include conf.d/*` does not read them.
//!
//! | File | Exists |
//! |---|---|
//! | `.NAME.PID.knot-new` | while the new content is written and checked |
//! | `.NAME.knot-pending` | from before the content changes until the command has succeeded |
//!
//! Without the second, a process that starts after a failed command would find the file current, and never run it.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::{fmt, process};

use knot_node::os::sync_anywhere;

use crate::cli::error::CliError;

/// Linux follows this many symbolic links in one path.
const LINKS_MAX: usize = 40;

pub(super) struct TargetFile {
    path: PathBuf,
    /// The marker file, while the command is pending.
    pending: Option<PathBuf>,
}

/// The new content, in a file beside the output. Dropping it removes that file.
pub(super) struct Candidate {
    pub(super) path: PathBuf,
    /// The file to replace: the output, with symbolic links resolved.
    real: PathBuf,
}

impl TargetFile {
    pub(super) fn new(path: &Path, template: &Path) -> Result<Self, CliError> {
        let unusable = |why: &dyn fmt::Display| CliError::Usage(format!("cannot write {}: {why}", path.display()));
        let (real, existing) = resolve(path).map_err(|error| unusable(&error))?;
        if !folder_of(&real).is_dir() {
            return Err(unusable(&"its folder does not exist"));
        }

        let identity = |file: Metadata| (file.dev(), file.ino());
        let is_template = existing.is_some() && existing.map(identity) == fs::metadata(template).ok().map(identity);
        if is_template {
            return Err(unusable(&"it is the template"));
        }

        let marker = marker_of(&real);
        Ok(Self { path: path.to_owned(), pending: marker.exists().then_some(marker) })
    }

    /// Writes `text` beside the output. Returns `None` if the output has this content already.
    pub(super) fn prepare(&self, text: &str) -> Result<Option<Candidate>, CliError> {
        Candidate::write(&self.path, text.as_bytes()).map_err(|source| self.failed(source))
    }

    /// Renames the candidate onto the output. If `has_command`, the command is pending afterwards.
    pub(super) fn replace(&mut self, new: &Candidate, has_command: bool) -> Result<(), CliError> {
        let was_pending = self.is_command_pending();
        let marked = if has_command && !was_pending { self.set_pending(&new.real) } else { Ok(()) };
        if let Err(source) = marked.and_then(|()| fs::rename(&new.path, &new.real)) {
            // The file has not changed, so this attempt must not leave the command pending.
            if !was_pending {
                self.clear_pending();
            }
            return Err(self.failed(source));
        }

        // The file has changed by now, and some file systems cannot sync a folder.
        let _ = File::open(folder_of(&new.real)).and_then(|folder| sync_anywhere(&folder));
        Ok(())
    }

    pub(super) fn is_command_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Records that no command is pending. If the marker cannot be removed, the next process only runs the command once
    /// more.
    pub(super) fn clear_pending(&mut self) {
        if let Some(marker) = self.pending.take() {
            let _ = fs::remove_file(marker);
        }
    }

    fn failed(&self, source: io::Error) -> CliError {
        let is_mounted = source.kind() == io::ErrorKind::ResourceBusy;
        let advice = if is_mounted { " (mount its folder instead of the file)" } else { "" };
        CliError::Io { what: format!("cannot replace {self}{advice}"), source }
    }

    fn set_pending(&mut self, real: &Path) -> io::Result<()> {
        let marker = marker_of(real);
        match File::create_new(&marker) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(_) | Err(_) => self.pending = Some(marker),
        }
        Ok(())
    }
}

impl Candidate {
    fn write(output: &Path, content: &[u8]) -> io::Result<Option<Self>> {
        let (real, existing) = resolve(output)?;
        if existing.as_ref().is_some_and(|old| old.len() == content.len() as u64) && fs::read(&real)? == content {
            return Ok(None);
        }

        let new = Self { path: std::path::absolute(beside(&real, &format!("{}.knot-new", process::id())))?, real };
        write_new(&new.path, content, existing.as_ref())?;
        Ok(Some(new))
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl fmt::Display for TargetFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

/// Follows symbolic links, also to a file that does not exist yet. Renaming onto a link would replace the link.
fn resolve(path: &Path) -> io::Result<(PathBuf, Option<Metadata>)> {
    // The kernel applies its rules for links in shared folders only when it follows them itself.
    let existing = match fs::metadata(path) {
        Ok(found) if found.is_file() => Some(found),
        Ok(_) => return Err(io::Error::other("it is not a regular file")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };

    let mut real = path.to_owned();
    for _ in 0..=LINKS_MAX {
        match fs::read_link(&real) {
            Ok(next) => real = folder_of(&real).join(next),
            Err(_) => return Ok((real, existing)),
        }
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// The file has its final owner and mode before it has content.
fn write_new(path: &Path, content: &[u8], like: Option<&Metadata>) -> io::Result<()> {
    // An earlier process with this id may have left one.
    let _ = fs::remove_file(path);
    let mode = if like.is_some() { 0o600 } else { 0o666 };
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;

    if let Some(old) = like {
        let new = file.metadata()?;
        if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
            fchown(&file, Some(old.uid()), Some(old.gid()))
                .map_err(|error| io::Error::other(format!("cannot keep its owner and group: {error}")))?;
        }
        file.set_permissions(old.permissions())?;
    }

    file.write_all(content)?;
    sync_anywhere(&file)
}

fn marker_of(real: &Path) -> PathBuf {
    beside(real, "knot-pending")
}

fn beside(real: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.extend([real.file_name().unwrap_or_default(), ".".as_ref(), suffix.as_ref()]);
    folder_of(real).join(name)
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

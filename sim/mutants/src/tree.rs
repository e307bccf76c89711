//! A scratch copy of the workspace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Failed;

/// A snapshot of the workspace's files, and the folder in which mutated versions of them are built.
#[derive(Debug)]
pub(crate) struct Tree {
    workspace: PathBuf,
    copy: PathBuf,
    /// The content of each file. It is read once at startup, so that the user can keep editing.
    files: BTreeMap<String, Vec<u8>>,
}

impl Tree {
    pub(crate) fn new(workspace: &Path) -> Result<Self, Failed> {
        let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let output = Command::new("git").args(arguments).current_dir(workspace).output()?;
        if !output.status.success() {
            return Err(format!("git ls-files: {}", String::from_utf8_lossy(&output.stderr)).into());
        }

        let names = String::from_utf8(output.stdout)?;
        let mut files = BTreeMap::new();
        for name in names.split_terminator('\0') {
            // git also lists tracked files that have been deleted.
            let path = workspace.join(name);
            if path.is_file() {
                files.insert(name.to_owned(), std::fs::read(path)?);
            }
        }
        Ok(Self { workspace: workspace.to_owned(), copy: workspace.join("target/mutants-tree"), files })
    }

    /// Writes the copy. The files in `changed` get that text, and all others their original content.
    pub(crate) fn write(&self, changed: &BTreeMap<String, String>) -> Result<(), Failed> {
        for (name, content) in &self.files {
            if !changed.contains_key(name) {
                self.write_file(name, content)?;
            }
        }
        for (name, text) in changed {
            self.write_file(name, text.as_bytes())?;
        }
        Ok(())
    }

    /// Writes one file of the copy. It leaves an identical file untouched, so that cargo does not rebuild it.
    fn write_file(&self, name: &str, content: &[u8]) -> Result<(), Failed> {
        let path = self.copy.join(name);
        if std::fs::read(&path).is_ok_and(|existing| existing == content) {
            return Ok(());
        }
        std::fs::create_dir_all(path.parent().unwrap_or(&self.copy))?;
        std::fs::write(path, content)?;
        Ok(())
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.copy
    }

    /// The folder for logs and earlier results.
    pub(crate) fn notes(&self) -> Result<PathBuf, Failed> {
        let notes = self.workspace.join("target/mutants-notes");
        std::fs::create_dir_all(&notes)?;
        Ok(notes)
    }

    /// A short hash of the file's original text.
    pub(crate) fn digest(&self, file: &str) -> Result<String, Failed> {
        Ok(blake3::hash(self.original(file)?.as_bytes()).to_hex()[..16].to_owned())
    }

    /// The text of a file without mutants.
    pub(crate) fn original(&self, file: &str) -> Result<&str, Failed> {
        let text = self.files.get(file).ok_or_else(|| format!("git does not know of {file}"))?;
        Ok(std::str::from_utf8(text)?)
    }
}

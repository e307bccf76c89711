//! The folder in which a campaign leaves its kept runs for the next one.
//!
//! Each source has a subfolder of ordinary scenario files, which are named by their content.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::source::Source;
use crate::search::input::Input;

/// The hexadecimal digits in the name of a file.
const NAME_DIGITS: usize = 16;

/// The kept runs of one source.
#[derive(Debug)]
pub(crate) struct KeptRuns {
    folder: PathBuf,
    source: Source,
}

impl KeptRuns {
    pub(crate) fn open(parent: &Path, source: Source) -> io::Result<Self> {
        let folder = parent.join(source.name());
        std::fs::create_dir_all(&folder)?;
        Ok(Self { folder, source })
    }

    /// Reads the scenarios. Also returns why it has skipped a file, as it must if the format has changed since.
    pub(crate) fn read(&self) -> io::Result<(Vec<Input>, Vec<String>)> {
        let mut inputs = Vec::new();
        let mut skipped = Vec::new();
        for path in self.files()? {
            match self.load(&path) {
                Ok(input) => inputs.push(input),
                Err(why) => skipped.push(format!("{}: {why}", path.display())),
            }
        }
        Ok((inputs, skipped))
    }

    /// Writes these scenarios, and then removes those of earlier campaigns. Files that a user has named stay, and
    /// so do those that it cannot read.
    pub(crate) fn replace(&self, inputs: &[Input]) -> io::Result<()> {
        let mut written = BTreeSet::new();
        for input in inputs {
            let text = input.to_toml().map_err(io::Error::other)?;
            let path = self.folder.join(format!("{}.toml", &blake3::hash(text.as_bytes()).to_hex()[..NAME_DIGITS]));
            // An interrupted campaign must not leave half a file under this name.
            let unfinished = self.folder.join("unfinished.tmp");
            std::fs::write(&unfinished, text)?;
            std::fs::rename(unfinished, &path)?;
            written.insert(path);
        }

        for path in self.files()?.difference(&written).filter(|path| has_generated_name(path)) {
            if self.load(path).is_ok() {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn load(&self, path: &Path) -> Result<Input, String> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
        let input = Input::from_toml(&text, self.source.level()).map_err(|error| error.to_string())?;
        input.check()?;
        Ok(input)
    }

    fn files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::new();
        for entry in std::fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "toml") {
                paths.insert(path);
            }
        }
        Ok(paths)
    }
}

fn has_generated_name(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().as_encoded_bytes();
    stem.len() == NAME_DIGITS && stem.iter().all(u8::is_ascii_hexdigit)
}

//! Results of earlier runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::Failed;

/// The latest result of each mutant. The file has a line `noticed NAME` or `missed NAME` for each.
#[derive(Debug)]
pub(crate) struct PastResults {
    file: PathBuf,
    caught: BTreeMap<String, bool>,
}

impl PastResults {
    pub(crate) fn read(notes: &Path) -> Result<Self, Failed> {
        let file = notes.join("tried.txt");
        let text = if file.exists() { std::fs::read_to_string(&file)? } else { String::new() };

        let mut caught = BTreeMap::new();
        for (verdict, name) in text.lines().filter_map(|line| line.split_once(' ')) {
            caught.insert(name.to_owned(), verdict == "noticed");
        }
        Ok(Self { file, caught })
    }

    /// Whether the campaign caught the mutant, or `None` if it was never tested.
    pub(crate) fn caught(&self, name: &str) -> Option<bool> {
        self.caught.get(name).copied()
    }

    /// Records a result and saves the file at once, because the run may be interrupted.
    pub(crate) fn record(&mut self, name: String, is_caught: bool) -> Result<(), Failed> {
        self.caught.insert(name, is_caught);

        let mut text = String::new();
        for (name, is_caught) in &self.caught {
            let verdict = if *is_caught { "noticed" } else { "missed" };
            text.push_str(&format!("{verdict} {name}\n"));
        }
        std::fs::write(&self.file, text)?;
        Ok(())
    }
}

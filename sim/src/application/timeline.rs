//! Tells the author of a failed test how to look into it.

use std::fs;

use super::SEED_VARIABLE;
use crate::analysis::page::{Page, default_folder, file_name};

pub(super) fn replay_command(seed: u64) -> String {
    format!("{SEED_VARIABLE}={seed} cargo test <this test> -- --nocapture")
}

/// Writes the page to the temporary folder. Returns the lines that name it, and the command that repeats the run.
pub(super) fn write(page: &Page<'_>) -> String {
    let folder = default_folder();
    let path = folder.join(file_name(page.name));
    let written = match fs::create_dir_all(&folder).and_then(|()| fs::write(&path, page.html())) {
        Ok(()) => format!("See it in a browser:\n    {}", path.display()),
        Err(error) => format!("Cannot write the page: {error}"),
    };
    format!("{written}\nReplay it with a log:\n    {}", page.replay)
}

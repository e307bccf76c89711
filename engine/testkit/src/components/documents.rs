//! Change decoding, edits and validation, without an engine.

mod changes;
mod logs;
mod merging;
mod patches;

use super::Checked;
use crate::draw::Draw;

/// Runs each check of this group once.
pub fn run(seed: u64) -> Checked {
    changes::run(&mut Draw::new(seed, "changes"))?;
    patches::run(&mut Draw::new(seed, "patches"))?;
    merging::run(&mut Draw::new(seed, "merging"))?;
    logs::run(&mut Draw::new(seed, "logs"))
}

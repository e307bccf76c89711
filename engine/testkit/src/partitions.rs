//! Short random histories of a partitioned cluster, each against what the manual says about one feature.
//!
//! Two or three real engines run without any other fault, and time costs almost nothing. So a check can wait for a
//! deadline of minutes, and tries far more orders of a few events than a simulation of servers.

mod deadlines;
mod purges;
mod tokens;

use crate::components::Checked;
use crate::draw::Draw;

/// Runs each check once.
pub fn run(seed: u64) -> Checked {
    deadlines::run(&mut Draw::new(seed, "deadlines"))?;
    purges::run(&mut Draw::new(seed, "purges"))?;
    tokens::run(&mut Draw::new(seed, "tokens"))
}

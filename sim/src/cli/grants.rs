//! `knot-sim grants`.

use serde_json::json;

use super::seeds::{self, SeedsArgs};
use super::{CliError, Exit};
use crate::l2::grants::{Sabotage, run, scenario};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim grants --seeds 0..100
  knot-sim grants --seeds 0..5 --plant all_announced";

pub(super) type GrantsArgs = SeedsArgs<Sabotage>;

pub(super) fn perform(args: &GrantsArgs) -> Result<Exit, CliError> {
    seeds::perform("grants", args, run, |seed| json!(scenario(seed).faults))
}

//! `knot-sim leaves`.

use serde_json::json;

use super::seeds::{self, SeedsArgs};
use super::{CliError, Exit};
use crate::l2::leaves::{Sabotage, run, scenario};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim leaves --seeds 0..100
  knot-sim leaves --seeds 0..5 --plant rights_kept";

pub(super) type LeavesArgs = SeedsArgs<Sabotage>;

pub(super) fn perform(args: &LeavesArgs) -> Result<Exit, CliError> {
    seeds::perform("leaves", args, run, |seed| json!(scenario(seed).faults))
}

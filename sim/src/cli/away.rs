//! `knot-sim away`.

use serde_json::json;

use super::seeds::{self, SeedsArgs};
use super::{CliError, Exit};
use crate::l2::away::{Sabotage, absences, run};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim away --seeds 0..100
  knot-sim away --seeds 0..5 --plant joiner_trims";

pub(super) type AwayArgs = SeedsArgs<Sabotage>;

pub(super) fn perform(args: &AwayArgs) -> Result<Exit, CliError> {
    seeds::perform("away", args, run, |seed| json!(absences(seed)))
}

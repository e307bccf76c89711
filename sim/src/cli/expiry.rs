//! `knot-sim expiry`.

use serde_json::json;

use super::seeds::{self, SeedsArgs};
use super::{CliError, Exit};
use crate::l2::expiry::{Sabotage, run, scenario};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim expiry --seeds 0..100
  knot-sim expiry --seeds 0..5 --plant minority_expires";

pub(super) type ExpiryArgs = SeedsArgs<Sabotage>;

pub(super) fn perform(args: &ExpiryArgs) -> Result<Exit, CliError> {
    seeds::perform("expiry", args, run, |seed| json!(scenario(seed).faults))
}

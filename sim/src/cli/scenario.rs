//! `knot-sim scenario`.

use clap::Args;

use super::arguments::RunOf;
use super::output::{print_json, print_scenario};
use super::{CliError, Exit};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim scenario 17 > a.toml        export a generated scenario for editing
  knot-sim scenario region-lost        print a built-in scenario with its defaults";

#[derive(Debug, Args)]
pub(super) struct ScenarioArgs {
    #[command(flatten)]
    run: RunOf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &ScenarioArgs) -> Result<Exit, CliError> {
    let picked = args.run.pick()?;
    if args.json && picked.is_swarm() {
        print_json(&picked.to_toml(&picked.scenario)?.parse::<toml::Table>().unwrap_or_default())?;
    } else if args.json {
        print_json(&picked.scenario)?;
    } else {
        print_scenario(&picked, &picked.scenario)?;
    }
    Ok(Exit::Held)
}

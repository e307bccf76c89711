//! `knot-sim scenario` prints the scenario of a run.

use clap::Args;

use super::output::{print_json, print_scenario};
use super::selection::SelectionArgs;
use super::{CliError, Exit};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim scenario 17 > a.toml        export a generated scenario for editing
  knot-sim scenario region-lost        print a built-in scenario with its defaults";

#[derive(Debug, Args)]
pub(super) struct ScenarioArgs {
    #[command(flatten)]
    run: SelectionArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &ScenarioArgs) -> Result<Exit, CliError> {
    let selection = args.run.pick()?;
    if args.json && selection.is_swarm() {
        // A run of `knot-sim swarm` has settings and requests that `selection.scenario` cannot hold. Its TOML file has
        // them all, so convert that.
        let file: toml::Table = selection.to_toml(&selection.scenario)?.parse().unwrap_or_default();
        print_json(&file)?;
    } else if args.json {
        print_json(&selection.scenario)?;
    } else {
        print_scenario(&selection, &selection.scenario)?;
    }
    Ok(Exit::Passed)
}

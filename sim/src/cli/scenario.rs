//! `knot-sim scenario` prints the scenario of a run.

use clap::Args;

use super::output::{print, print_json};
use super::selection::SelectionArgs;
use super::{CliError, Exit};
use crate::scenario::Defaults;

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
    let input = args.run.pick()?.input;
    if args.json && input.is_swarm() {
        // A swarm has settings and requests that a `Scenario` cannot hold. Its TOML file has them all, so convert that.
        let file: toml::Table = input.to_toml_with(Defaults::Written)?.parse().unwrap_or_default();
        print_json(&file)?;
    } else if args.json {
        print_json(input.scenario())?;
    } else {
        print(input.to_toml_with(Defaults::Written)?.trim_end())?;
    }
    Ok(Exit::Passed)
}

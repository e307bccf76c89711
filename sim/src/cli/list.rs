//! `knot-sim list` lists the built-in scenarios, or the marks or knobs that a scenario can name.

use clap::Args;
use serde_json::json;

use super::output::{print, print_json, render_table, table};
use super::{CliError, Exit};
use crate::library::LIBRARY;
use crate::scenario::{knobs, marks};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim list
  knot-sim list --marks
  knot-sim list --json | jq -r '.[].name' | xargs -n 1 knot-sim replay";

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// List the coverage marks, at which a fault can begin
    #[arg(long, conflicts_with = "knobs")]
    marks: bool,
    /// List the knobs, with the values that seeds draw
    #[arg(long)]
    knobs: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &ListArgs) -> Result<Exit, CliError> {
    let rows: Vec<(&str, String)> = if args.marks {
        marks::all().map(|mark| (mark.name, mark.why.to_owned())).collect()
    } else if args.knobs {
        knobs::all().map(|knob| (knob.name, format!("{} {:?}", knob.about, knob.values))).collect()
    } else {
        LIBRARY.iter().map(|known| (known.name, known.about())).collect()
    };

    if args.json {
        let all: Vec<_> = rows.iter().map(|(name, about)| json!({ "name": name, "about": about })).collect();
        print_json(&all)?;
    } else {
        let mut table = table(&[]);
        for (name, about) in &rows {
            table.add_row([name, about.as_str()]);
        }
        print(render_table(table))?;
    }
    Ok(Exit::Passed)
}

//! `knot-sim explain` describes a scenario without running it.

use clap::Args;
use comfy_table::Cell;
use serde_json::json;

use super::output::{number, print, print_json, render_table, table};
use super::selection::{Selection, SelectionArgs};
use super::{CliError, Exit};
use crate::analysis::explanation::{Event, Explanation};
use crate::scenario::words::millis;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim explain region-lost
  knot-sim explain 17                 describe a generated scenario
  knot-sim explain mine.toml --json";

#[derive(Debug, Args)]
pub(super) struct ExplainArgs {
    #[command(flatten)]
    run: SelectionArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &ExplainArgs) -> Result<Exit, CliError> {
    let selection = args.run.pick()?;
    let explanation = Explanation::with_tuning(&selection.input.flattened(), selection.input.tuning());
    if args.json {
        let Selection { name, about, .. } = &selection;
        print_json(&json!({ "name": name, "about": about, "explanation": explanation }))?;
    } else {
        print(text(&selection, &explanation))?;
    }
    Ok(Exit::Passed)
}

fn text(selection: &Selection, explanation: &Explanation) -> String {
    let title = match &selection.about {
        Some(about) => format!("{}: {about}", selection.name),
        None => selection.name.clone(),
    };
    let events: Vec<String> = explanation.events.iter().map(sentence).collect();
    let events = if events.is_empty() { "  None.".to_owned() } else { events.join("\n") };

    let mut parts = vec![title, servers(explanation)];
    if explanation.zones.len() > 1 {
        parts.push(latencies(explanation));
    }
    parts.push(paragraph("CONDITIONS", &explanation.conditions));
    parts.push(paragraph("CLIENTS", &explanation.clients));
    parts.push(format!("FAULTS\n{events}"));
    parts.push(paragraph("INVARIANTS", &explanation.promises));
    parts.join("\n\n")
}

fn paragraph(title: &str, sentences: &[String]) -> String {
    let lines: Vec<String> = sentences.iter().map(|sentence| format!("  {sentence}")).collect();
    format!("{title}\n{}", lines.join("\n"))
}

fn servers(explanation: &Explanation) -> String {
    let mut table = table(&["ZONE", "SERVERS"]);
    for zone in &explanation.zones {
        table.add_row([zone.zone.as_str(), &zone.servers.join(" ")]);
    }
    render_table(table)
}

fn latencies(explanation: &Explanation) -> String {
    let names: Vec<&str> = explanation.zones.iter().map(|zone| zone.zone.as_str()).collect();
    let header: Vec<&str> = std::iter::once("ONE WAY, MS").chain(names.iter().copied()).collect();
    let mut table = table(&header);
    for (zone, row) in names.iter().zip(&explanation.latencies_ms) {
        table.add_row(std::iter::once(Cell::new(zone)).chain(row.iter().map(|time| number(format!("{time:.1}")))));
    }
    render_table(table)
}

fn sentence(event: &Event) -> String {
    let lasting = match event.for_ms {
        Some(lasting) => format!(" for {}", millis(lasting)),
        None => String::new(),
    };
    format!("  {:>9}{lasting}: {}", format!("At {}", millis(event.at_ms)), event.text)
}

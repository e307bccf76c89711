//! `knot-sim diff` finds the first difference between two runs.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use clap::Args;
use knot_engine::Faults;
use serde::Serialize;

use super::arguments::{ShapeArgs, planted_by_name};
use super::output::{print, print_json};
use super::selection::{RunOptions, Selection, pick};
use super::{CliError, Exit};
use crate::observation::watch::Sink;
use crate::observation::watch::Watch;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim diff 17 17                                 check determinism
  knot-sim diff 3 --plant window_truncated            where a bug first shows
  knot-sim diff before.toml after.toml --context 20

Lines that begin with a bar are events that only the trace's hash covers. The exit code is 1 if the runs differ.";

/// How far one run may get ahead of the other.
const LINES_AHEAD: usize = 4_096;

#[derive(Debug, Args)]
pub(super) struct DiffArgs {
    /// First run: a seed, a built-in scenario or a scenario file
    #[arg(value_name = "A")]
    one: String,
    /// Second run (default: the same as A)
    #[arg(value_name = "B", required_unless_present_any = ["plant_a", "plant_b"])]
    other: Option<String>,
    /// Plant the named bug in the first run
    #[arg(long, value_name = "BUG", value_parser = planted_by_name)]
    plant_a: Option<Faults>,
    /// Plant the named bug in the second run
    #[arg(long = "plant", value_name = "BUG", value_parser = planted_by_name, visible_alias = "plant-b")]
    plant_b: Option<Faults>,
    /// Lines of context around the first difference
    #[arg(long, value_name = "LINES", default_value_t = 6)]
    context: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    shape: ShapeArgs,
}

/// Where the logs of two runs first differ.
#[derive(Debug, Serialize)]
struct Divergence {
    /// The first differing event, counted from 1. `None` if the runs are identical.
    event: Option<u64>,
    /// The number of equal lines before the difference.
    alike: u64,
    /// The last of those lines, as context.
    before: VecDeque<String>,
    /// The first run's lines from the difference on; empty if that run has ended.
    one: Vec<String>,
    /// The second run's lines from the difference on.
    other: Vec<String>,
}

pub(super) fn perform(args: &DiffArgs) -> Result<Exit, CliError> {
    let shape = args.shape.shape();
    let at_level_1 =
        |planted: Option<Faults>| RunOptions { planted: planted.unwrap_or_default(), ..RunOptions::default() };
    let one = pick(Some(&args.one), None, &shape, at_level_1(args.plant_a))?;
    let other = pick(Some(args.other.as_deref().unwrap_or(&args.one)), None, &shape, at_level_1(args.plant_b))?;
    let names = [one.command_line("replay"), other.command_line("replay")];

    let divergence = first_difference(one, other, args.context);
    if args.json {
        print_json(&divergence)?;
    } else {
        print(text(&divergence, &names))?;
    }
    Ok(Exit::passed_if(divergence.event.is_none()))
}

/// Runs both scenarios side by side, and compares their logs line by line.
fn first_difference(one: Selection, other: Selection, context: usize) -> Divergence {
    let lines_one = stream_log(one);
    let lines_other = stream_log(other);
    let mut divergence =
        Divergence { event: None, alike: 0, before: VecDeque::new(), one: Vec::new(), other: Vec::new() };

    loop {
        let first = lines_one.recv().ok();
        let second = lines_other.recv().ok();
        if first != second {
            divergence.event = Some(divergence.alike + 1);
            divergence.one = first.into_iter().chain(lines_one.iter().take(context)).collect();
            divergence.other = second.into_iter().chain(lines_other.iter().take(context)).collect();
            return divergence;
        }

        let Some(line) = first else {
            // Both runs have ended.
            return divergence;
        };
        divergence.alike += 1;
        divergence.before.push_back(line);
        if divergence.before.len() > context {
            divergence.before.pop_front();
        }
    }
}

/// Streams a run's log from a new thread.
fn stream_log(selection: Selection) -> Receiver<String> {
    let (sender, receiver) = sync_channel(LINES_AHEAD);
    std::thread::spawn(move || {
        let report = selection.run_watched(watch(sender.clone()));
        for violation in report.violations {
            // The receiver is gone if the runs have already diverged.
            let _ = sender.send(format!("BROKEN {violation}"));
        }
    });
    receiver
}

fn watch(sender: SyncSender<String>) -> Watch {
    let log: Sink = Box::new(move |line| {
        let _ = sender.send(line.to_owned());
    });
    Watch { log: Some(log), every_event: true, ..Watch::default() }
}

fn text(divergence: &Divergence, names: &[String; 2]) -> String {
    let Some(event) = divergence.event else {
        return format!("identical in all {} lines", divergence.alike);
    };

    let mut lines = vec![format!("identical for {} lines; line {event} differs", divergence.alike), String::new()];
    lines.extend(divergence.before.iter().map(|line| format!("  {line}")));
    for (mark, name, after) in [('-', &names[0], &divergence.one), ('+', &names[1], &divergence.other)] {
        lines.push(format!("{mark}{mark}{mark} {name}"));
        lines.extend(after.iter().map(|line| format!("{mark} {line}")));
        if after.is_empty() {
            lines.push(format!("{mark} (end of run)"));
        }
    }
    lines.join("\n")
}

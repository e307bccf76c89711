//! Mutation testing of the engine against the simulator.
//!
//! A *mutant* is the engine with one small change, and the *campaign* is the test `sim/tests/mutation.rs`. A mutant is
//! *caught* if the campaign fails with it, and otherwise *survives*.
//!
//! cargo-mutants lists the mutants but rebuilds for each, which takes far longer than the campaign. This tool compiles
//! the whole sample into one binary, where `KNOT_MUTANT=7` selects the seventh. Mutants that cannot be switched at run
//! time are built separately.

mod build;
mod mutant;
mod past;
mod switch;
mod switched_build;
mod tree;
mod trial;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::build::Build;
use crate::mutant::{Mutant, sample_mutants};
use crate::past::PastResults;
use crate::switched_build::build_switched;
use crate::tree::Tree;
use crate::trial::Trial;

type Failed = Box<dyn Error + Send + Sync>;

/// Measure how many engine mutants the simulator catches
///
/// Runs sim/tests/mutation.rs against a sample of mutants and lists the survivors.
///
///     just mutants                         # 200 mutants
///     just mutants --sample 50 --seed 7    # another sample
///     just mutants --of membership/probe   # one file
///     just mutants --again                 # previous survivors
///     just mutants --rest                  # resume an interrupted sample
#[derive(Debug, Parser)]
#[command(verbatim_doc_comment)]
struct Options {
    /// Number of mutants to test
    #[arg(long, default_value_t = 200)]
    sample: usize,
    /// Seed of the sample
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Only mutants with this text in their location or name
    #[arg(long, value_name = "TEXT")]
    of: Option<String>,
    /// Only previous survivors
    #[arg(long)]
    again: bool,
    /// Skip mutants that were already caught, and count them as caught
    #[arg(long, conflicts_with = "again")]
    rest: bool,
    /// Number of parallel campaigns
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Timeout, as a multiple of the unmutated campaign's time
    #[arg(long, default_value_t = 6)]
    patience: u32,
    /// List the mutants without testing them
    #[arg(long)]
    list: bool,
}

impl Options {
    /// Draws the sample from the mutants that pass `--of` and `--again`.
    fn draw_sample<'a>(&self, known: &'a [Mutant], past: &PastResults) -> Vec<&'a Mutant> {
        let is_selected = |name: &str| {
            let has_text = self.of.as_deref().is_none_or(|text| name.contains(text));
            let has_survived = past.caught(name) == Some(false);
            has_text && (has_survived || !self.again)
        };
        let count = if self.again { usize::MAX } else { self.sample };
        sample_mutants(known, self.seed, is_selected, count)
    }
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(options: &Options) -> Result<(), Failed> {
    let workspace = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
    let known = mutant::list(&workspace)?;
    let tree = Tree::new(&workspace)?;
    let past = PastResults::read(&tree.notes()?)?;

    let mut sample = options.draw_sample(&known, &past);
    let full_size = sample.len();
    if options.rest {
        sample.retain(|mutant| past.caught(&mutant.to_string()) != Some(true));
    }
    let caught_before = full_size - sample.len();
    if options.list {
        for mutant in &sample {
            println!("{mutant}");
        }
        return Ok(());
    }

    let (switched, alone): (Vec<&Mutant>, Vec<&Mutant>) = sample.iter().partition(|mutant| mutant.is_switchable());
    println!("{} of {} mutants: {} behind switches, {} alone", sample.len(), known.len(), switched.len(), alone.len());
    let mut trial = Trial::new(options.jobs, options.patience, tree.notes()?, past, caught_before);

    let build = build_switched(&tree, switched)?;
    println!("{} do not compile; the others are built", build.invalid.len());
    let took = trial.run_baseline(&build.binary)?;
    println!("the campaign takes {took:.1?} without mutants");
    trial.test_switched(&build.binary, &build.switched)?;
    // Repeat the baseline: a machine problem, such as a full disk, would look like caught mutants.
    trial.run_baseline(&build.binary)?;

    // Each of the remaining mutants needs a build of its own.
    let mut invalid = build.invalid;
    for mutant in alone.into_iter().chain(build.unswitchable) {
        let text = tree.original(&mutant.file)?;
        let changed = mutant.apply(text, 0..text.len());
        tree.write(&BTreeMap::from([(mutant.file.clone(), changed)]))?;
        match build::campaign(&tree)? {
            Build::Done(binary) => trial.test_alone(&binary, mutant)?,
            Build::Failed(_) => invalid.push(mutant),
        }
    }

    trial.report(&invalid);
    Ok(())
}

//! Compares the engine with the reference model of merging; `just laws` runs it.
//!
//!     laws                     every history of up to five edits, in all alphabets
//!     laws moves 4             one alphabet or `all`, and the number of edits
//!     laws random 30 0 1000    random histories of 30 edits, for seeds 0..1000

use std::process::ExitCode;

use knot_testkit::laws::{Rejection, exhaustive, random};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let name = arguments.first().map_or("all", String::as_str);
    let numbers: Result<Vec<u32>, _> = arguments.iter().skip(1).map(|number| number.parse()).collect();
    let mut alphabets = exhaustive::alphabets();
    alphabets.retain(|alphabet| name == "all" || name == alphabet.name);
    let failed = match numbers.as_deref() {
        Ok([edits, first, end]) if name == "random" => run_random(*edits as usize, (*first).into()..(*end).into()),
        Ok([]) if !alphabets.is_empty() => run_all(&alphabets, exhaustive::EDITS_MAX),
        Ok([edits]) if !alphabets.is_empty() => run_all(&alphabets, *edits as usize),
        _ => {
            eprintln!("usage: laws [all|ALPHABET [EDITS]], or laws random EDITS FIRST_SEED END_SEED");
            return ExitCode::from(2);
        }
    };
    ExitCode::from(u8::from(failed > 0))
}

fn run_all(alphabets: &[exhaustive::Alphabet], edits: usize) -> u64 {
    let run = |alphabet: &exhaustive::Alphabet| {
        let exhaustive::Tally { histories, snapshots, failed, failures, .. } = exhaustive::run(alphabet, edits, None);
        failures.iter().for_each(|(_, failure)| println!("{}: {failure}", alphabet.name));
        println!("{:<12} {histories:>7} histories {snapshots:>8} snapshots {failed:>6} failed", alphabet.name);
        failed
    };
    alphabets.iter().map(run).sum()
}

fn run_random(edits: usize, seeds: std::ops::Range<u64>) -> u64 {
    let (mut passed, mut large, mut undecided, mut failed) = (0, 0, Vec::new(), 0);
    for seed in seeds {
        match random::run(seed, edits) {
            Ok(()) => passed += 1,
            Err(Rejection::Wrong(why)) => {
                println!("seed {seed}: {why}");
                failed += 1;
            }
            Err(Rejection::TooLarge) => large += 1,
            Err(_) => undecided.push(seed),
        }
    }
    println!("random       {passed} passed, {large} too large, {failed} failed, undecided: {undecided:?}");
    failed
}

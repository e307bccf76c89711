//! Replays `planted.toml`, which holds a seed that finds each planted bug.
//!
//! A seed *finds* a bug if its run fails with the bug and passes without it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use knot_engine::{Fault, ValueFault};
use serde::Deserialize;

const RESEED: &str = "KNOT_RESEED=1 cargo test --workspace --test sim planted::";
/// The search for one bug gives up after this time.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(180);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    seeds: BTreeMap<String, Row>,
    /// The test that finds the bug, as `file::function` from the root of the repository.
    #[serde(default)]
    tests: BTreeMap<String, String>,
    /// Planted bugs without a seed, each with the searches that failed and the suspected reason.
    #[serde(default)]
    unfound: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    seed: u64,
    /// Arguments of `knot-sim replay`: a scenario, or the options of a generated one.
    options: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn table_path() -> PathBuf {
    root().join("sim/tests/planted.toml")
}

fn table_text() -> String {
    std::fs::read_to_string(table_path()).expect("the table is readable")
}

fn table() -> Table {
    toml::from_str(&table_text()).unwrap_or_else(|error| panic!("planted.toml: {error}"))
}

fn fails(arguments: &str) -> bool {
    let mut command = Command::new(env!("CARGO_BIN_EXE_knot-sim"));
    command.current_dir(root()).arg("replay").args(arguments.split_whitespace());
    let output = command.output().expect("knot-sim starts");
    assert!(matches!(output.status.code(), Some(0 | 1)), "knot-sim replay {arguments}: {output:?}");
    !output.status.success()
}

/// The error says why the seed does not find the bug.
fn check(bug: &str, seed: u64, options: &str) -> Result<(), String> {
    let run = format!("{options} --seed {seed}");
    if !fails(&format!("{run} --plant {bug}")) {
        return Err(format!("{bug}: `knot-sim replay {run} --plant {bug}` passes"));
    }
    if fails(&run) {
        return Err(format!(
            "{bug}: `knot-sim replay {run}` fails without the bug; investigate that before you reseed"
        ));
    }
    Ok(())
}

/// Records the lowest seed that finds the bug with these options.
fn reseed(bug: &str, options: &str) -> Result<(), String> {
    let begun = Instant::now();
    let mut seed = 0;
    while check(bug, seed, options).is_err() {
        seed += 1;
        if begun.elapsed() >= SEARCH_TIME_MAX {
            return Err(format!("{bug}: seeds 0..{seed} of `{options}` do not find it; give its row other options"));
        }
    }
    let mut table: toml_edit::DocumentMut = table_text().parse().expect("the table is TOML");
    table["seeds"][bug]["seed"] = toml_edit::value(i64::try_from(seed).expect("a search tries few seeds"));
    // The other test may be reading the table, so replace it in one step.
    let draft = table_path().with_extension("new");
    std::fs::write(&draft, table.to_string()).expect("the folder is writable");
    std::fs::rename(draft, table_path()).expect("the table is replaced");
    Ok(())
}

#[test]
fn each_recorded_seed_finds_its_bug() {
    let may_reseed = std::env::var("KNOT_RESEED").is_ok_and(|value| value == "1");
    let mut stale = Vec::new();
    for (bug, Row { seed, options }) in &table().seeds {
        let found = check(bug, *seed, options).or_else(|why| if may_reseed { reseed(bug, options) } else { Err(why) });
        stale.extend(found.err());
    }
    assert!(
        stale.is_empty(),
        "\n{}\n\nChanges to the engine shift seeds. This command records new ones in sim/tests/planted.toml:\n\n    \
         {RESEED}\n\nIf it finds none, a checker may have stopped working.\n",
        stale.join("\n")
    );
}

#[test]
fn each_bug_has_a_seed_a_test_or_an_explanation() {
    let Table { seeds, tests, unfound } = table();
    let listed: Vec<&String> = seeds.keys().chain(tests.keys()).chain(unfound.keys()).collect();
    let bugs = Fault::ALL.iter().map(|bug| bug.name()).chain(ValueFault::ALL.iter().map(|bug| bug.name()));
    let bugs: Vec<&str> = bugs.collect();
    for name in &listed {
        assert!(bugs.contains(&name.as_str()), "planted.toml lists {name}, which is not a planted bug");
    }
    for bug in bugs {
        assert_eq!(
            listed.iter().filter(|name| **name == bug).count(),
            1,
            "sim/tests/planted.toml must list {bug} once. Add `{bug} = {{ seed = 0, options = \"--length tiny\" }}` \
             to [seeds], and run `{RESEED}`"
        );
    }
    for (bug, why) in &unfound {
        assert!(!why.trim().is_empty(), "{bug} needs an explanation");
    }
    for (bug, test) in &tests {
        let (file, function) = test.split_once("::").expect("a test is named as file::function");
        let source = std::fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
        let body = source.split_once(&format!("#[test]\nfn {function}(")).and_then(|(_, rest)| rest.split_once("\n}"));
        let variant = format!("Fault::{:?}", Fault::named(bug).expect("checked above"));
        assert!(body.is_some_and(|(body, _)| body.contains(&variant)), "{test} is not a test that plants {variant}");
    }
}

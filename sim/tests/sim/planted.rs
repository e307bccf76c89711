//! `planted.toml` lists every planted bug. The target `replays` runs its rows.

use std::collections::BTreeMap;
use std::path::Path;

use knot_engine::{Fault, ValueFault};
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    seeds: toml::Table,
    /// The test that finds the bug, as `file::function` from the root of the repository.
    #[serde(default)]
    tests: BTreeMap<String, String>,
    /// Planted bugs without a seed, each with the searches that failed and the suspected reason.
    #[serde(default)]
    unfound: BTreeMap<String, String>,
}

#[test]
fn each_bug_has_a_seed_a_test_or_an_explanation() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = std::fs::read_to_string(root.join("sim/tests/planted.toml")).expect("the table is readable");
    let Table { seeds, tests, unfound } = toml::from_str(&text).unwrap_or_else(|error| panic!("planted.toml: {error}"));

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
             to [seeds], and run the command at the top of that file"
        );
    }

    for (bug, why) in &unfound {
        assert!(!why.trim().is_empty(), "{bug} needs an explanation");
    }
    for (bug, test) in &tests {
        let (file, function) = test.split_once("::").expect("a test is named as file::function");
        let source = std::fs::read_to_string(root.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
        let body = source.split_once(&format!("#[test]\nfn {function}(")).and_then(|(_, rest)| rest.split_once("\n}"));
        let variant = format!("Fault::{:?}", Fault::named(bug).expect("checked above"));
        assert!(body.is_some_and(|(body, _)| body.contains(&variant)), "{test} is not a test that plants {variant}");
    }
}

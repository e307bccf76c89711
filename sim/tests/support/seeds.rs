//! The rows of `planted.toml`, which holds a seed that finds each planted bug.
//!
//! A seed *finds* a bug if its run fails with the bug and passes without it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde::Deserialize;

pub(crate) const TABLE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/planted.toml");
const RESEED: &str = "KNOT_RESEED=1 cargo test --workspace --test full planted::";

#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(deny_unknown_fields)]
pub(crate) struct Row {
    pub(crate) seed: u64,
    /// Arguments of `knot-sim replay`: a scenario, or the options of a generated one.
    pub(crate) options: String,
}

impl Row {
    pub(crate) fn check_fails_with(&self, bug: &str) -> Result<(), String> {
        let run = format!("{} --seed {} --plant {bug}", self.options, self.seed);
        if !fails(&run) {
            return Err(format!("{bug}: `knot-sim replay {run}` passes"));
        }
        Ok(())
    }

    pub(crate) fn check_passes(&self) -> Result<(), String> {
        let run = format!("{} --seed {}", self.options, self.seed);
        if fails(&run) {
            return Err(format!("`knot-sim replay {run}` fails without a bug; investigate that before you reseed"));
        }
        Ok(())
    }
}

/// Returns the rows by the name of their bug.
pub(crate) fn rows() -> BTreeMap<String, Row> {
    let text = std::fs::read_to_string(TABLE_PATH).expect("the table is readable");
    let table: toml::Table = toml::from_str(&text).expect("the table is TOML");
    table["seeds"].clone().try_into().unwrap_or_else(|error| panic!("planted.toml: {error}"))
}

/// Reports all failed checks at once.
pub(crate) fn assert_none_stale(checks: impl Iterator<Item = Result<(), String>>) {
    let stale: Vec<String> = checks.filter_map(Result::err).collect();
    assert!(
        stale.is_empty(),
        "\n{}\n\nChanges to the engine shift seeds. This command records new ones in sim/tests/planted.toml:\n\n    \
         {RESEED}\n\nIf it finds none, a checker may have stopped working.\n",
        stale.join("\n")
    );
}

fn fails(arguments: &str) -> bool {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut command = Command::new(env!("CARGO_BIN_EXE_knot-sim"));
    command.current_dir(root).arg("replay").args(arguments.split_whitespace());
    let output = command.output().expect("knot-sim starts");
    assert!(matches!(output.status.code(), Some(0 | 1)), "knot-sim replay {arguments}: {output:?}");
    !output.status.success()
}

//! `knot.toml` and `KNOT_*` variables parse or fail cleanly, and never leak the key.

use std::collections::BTreeMap;
use std::path::Path;

use knot_server::config::{SETTINGS, Settings};

use crate::{Script, Target};

/// Input: `has HOME | count | (setting, value)... | file`.
pub const TARGET: Target = Target { name: "config", run, memory_bytes_max: 1 << 20, memory_bytes_per_byte: 256 };

const VARIABLES_MAX: u8 = 8;

fn run(input: &[u8]) -> usize {
    let mut script = Script::new(input);
    let mut variables = BTreeMap::new();
    if script.byte() & 1 == 1 {
        variables.insert("HOME".to_owned(), "/home/ann".to_owned());
    }
    for _ in 0..script.byte().min(VARIABLES_MAX) {
        let name = SETTINGS[script.index(SETTINGS.len())].variable;
        variables.insert(name.to_owned(), String::from_utf8_lossy(script.bytes()).into_owned());
    }
    let text = String::from_utf8_lossy(script.rest());

    match Settings::parse(Some((Path::new("knot.toml"), &text)), &variables, "localhost") {
        Ok(loaded) => {
            let shown = format!("{:?}", loaded.config.cluster.as_ref().map(|cluster| &cluster.keys));
            assert!(!shown.contains(KEY), "a key is shown: {shown}");
            assert!(!loaded.config.url_at("localhost").is_empty());
            let again = Settings::parse(Some((Path::new("knot.toml"), &text)), &variables, "localhost");
            assert_eq!(again.ok().as_ref(), Some(&loaded), "parsing is deterministic");
            1 + loaded.warnings.len()
        }
        Err(error) => {
            let message = format!("{error} {error:?}");
            let is_secret = is_key_only_in_key_settings(&text, &variables);
            assert!(!is_secret || !message.contains(KEY), "an error leaks the key: {message}");
            0
        }
    }
}

/// Whether the key appears only in key settings. Errors may quote other settings.
fn is_key_only_in_key_settings(text: &str, variables: &BTreeMap<String, String>) -> bool {
    let is_in_other_variable =
        |(name, value): (&String, &String)| !name.starts_with("KNOT_CLUSTER_KEY") && value.contains(KEY);
    let spans_lines = text.contains("\"\"\"") || text.contains("'''");
    !spans_lines
        && !variables.iter().any(is_in_other_variable)
        && text.lines().filter(|line| line.contains(KEY)).all(is_key_setting)
}

/// Whether `line` assigns to `key` or `keys`.
fn is_key_setting(line: &str) -> bool {
    let Some(rest) = line.trim_start().strip_prefix("key") else { return false };
    let rest = rest.strip_prefix('s').unwrap_or(rest);
    rest.trim_start().starts_with('=')
}

/// The key used in the seeds.
pub const KEY: &str = "NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl";

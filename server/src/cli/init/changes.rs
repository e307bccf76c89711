//! `knot init --force` starts from the defaults, so it lists the settings that the operator would otherwise lose
//! unseen.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

/// The output of `init` can end up in CI logs, so a change of these settings is reported without its values.
const SECRETS: [&str; 4] = ["key", "keys", "token", "client_secret"];

/// One sentence for each setting that differs.
pub(super) fn describe(old: &[u8], new: &str) -> Vec<String> {
    let old = knot_node::text::decode(old).ok().and_then(|text| settings(&text));
    let Some((old, new)) = old.zip(settings(new)) else {
        return vec!["the old file is not valid TOML, and none of its settings are kept".to_owned()];
    };

    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    paths.into_iter().filter_map(|path| describe_setting(path, old.get(path), new.get(path))).collect()
}

/// Says how one setting has changed, if it has.
fn describe_setting(path: &str, before: Option<&Value>, now: Option<&Value>) -> Option<String> {
    let is_secret = path.rsplit('.').next().is_some_and(|name| SECRETS.contains(&name));
    let show = |value: &Value| if is_secret { "a secret".to_owned() } else { value.to_string() };
    match (before, now) {
        (None, None) => None,
        (Some(before), Some(now)) if before == now => None,
        (Some(_), Some(_)) if is_secret => Some(format!("{path} is replaced")),
        (Some(before), Some(now)) => Some(format!("{path} is now {now}; it was {before}")),
        (Some(before), None) => Some(format!("{path} is no longer set; it was {}", show(before))),
        (None, Some(now)) => Some(format!("{path} is now {}; it was not set", show(now))),
    }
}

/// Returns the settings by their dotted paths, or `None` if the text is not TOML.
fn settings(text: &str) -> Option<BTreeMap<String, Value>> {
    let mut found = BTreeMap::new();
    let mut tables = vec![(String::new(), text.parse::<Table>().ok()?)];
    while let Some((prefix, table)) = tables.pop() {
        for (name, value) in table {
            if let Value::Table(inner) = value {
                tables.push((format!("{prefix}{name}."), inner));
            } else {
                found.insert(format!("{prefix}{name}"), value);
            }
        }
    }
    Some(found)
}

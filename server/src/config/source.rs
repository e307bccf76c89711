//! Reads the configuration file and environment.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use knot_node::{sandbox, text};

use super::settings::SETTINGS;
use knot_domain::nearest::nearest;

use super::ConfigError;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The variables that are not settings. The CLI and the containers of spaces use them.
const OTHER_VARIABLES: &[&str] =
    &["KNOT_CONFIG", "KNOT_SERVER", "KNOT_TOKEN", "KNOT_CACERT", "KNOT_HTTP_PORT", "KNOT_HTTPS_PORT", "KNOT_TCP_PORT"];

/// The environment variables of all settings, and those that the CLI and space containers use.
pub fn known_variables() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.variable).chain(OTHER_VARIABLES.iter().copied())
}

/// A warning for each unknown `KNOT_*` variable.
#[must_use]
pub fn unknown_variables() -> Vec<String> {
    let names = std::env::vars_os().filter_map(|(name, value)| {
        let value = value.to_string_lossy().into_owned();
        Some((name.into_string().ok()?, value))
    });
    names.filter_map(|(name, value)| unknown_variable(&name, &value)).collect()
}

/// A warning, if this is a `KNOT_*` variable that nothing uses.
pub(super) fn unknown_variable(name: &str, value: &str) -> Option<String> {
    // `knot-sim exec` sets some of these for the programs that it runs.
    let is_for_simulator = name.starts_with("KNOT_SIM_");
    if !name.starts_with("KNOT_")
        || is_for_simulator
        || known_variables().any(|known| known == name)
        || is_service_link(name, value)
    {
        return None;
    }
    Some(match nearest(name, known_variables()) {
        Some(near) => format!("unknown variable {name}: did you mean {near}?"),
        None => format!("unknown variable {name}: see `knot server --help`"),
    })
}

/// Whether this is one of the variables that Kubernetes and Docker set for a service named `knot`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_address = value.starts_with("tcp://") || value.starts_with("udp://");
    let of_port = ["_TCP", "_UDP"].iter().any(|protocol| name.contains(protocol)) && name.contains("_PORT_");
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && is_address)
        || of_port
}

/// Collects `HOME` and the `KNOT_*` variables. A value that is not UTF-8 is an error only for a setting.
pub(super) fn variables() -> Result<BTreeMap<String, String>, ConfigError> {
    let mut variables = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        let Ok(name) = name.into_string() else { continue };
        if !name.starts_with("KNOT_") && name != "HOME" {
            continue;
        }

        if let Ok(value) = value.into_string() {
            variables.insert(name, value);
        } else if let Some(setting) = SETTINGS.iter().find(|setting| setting.variable == name) {
            return Err(ConfigError::Variable { name: setting.variable, message: "is not UTF-8".to_owned() });
        }
    }
    Ok(variables)
}

/// Strips whitespace and quotes, which Docker and systemd env files may keep.
pub(super) fn plain(value: &str) -> &str {
    let value = value.trim();
    let unquoted = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    unquoted('"').or_else(|| unquoted('\'')).map_or(value, str::trim)
}

/// Accepts comma-separated values or a TOML array.
pub(super) fn list(value: &str) -> impl Iterator<Item = &str> {
    let value = plain(value);
    let inside = value.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    // An IPv6 address has brackets too, and no quotes.
    let value = inside.filter(|inside| inside.is_empty() || inside.contains(['"', '\''])).unwrap_or(value);
    value.split(',').map(plain).filter(|item| !item.is_empty())
}

/// Reads a text file in UTF-8 or UTF-16.
pub(crate) fn read(path: &Path) -> Result<String, ConfigError> {
    let unreadable = |source| ConfigError::Unreadable { path: path.to_owned(), source: sandbox::explain(path, source) };
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(ConfigError::TooLarge { path: path.to_owned(), bytes_max: FILE_BYTES_MAX });
    }

    let text = text::decode(&bytes)
        .map_err(|error| ConfigError::Encoding { path: path.to_owned(), message: error.to_string() })?;
    // TOML rejects bare carriage returns.
    if text.contains('\n') { Ok(text.into_owned()) } else { Ok(text.replace('\r', "\n")) }
}

/// Explains smart quotes and similar pasted characters.
pub(super) fn typographic_hint(line: &str) -> Option<String> {
    if line.trim_start().starts_with("```") {
        return Some("``` marks code in Markdown: remove the line".to_owned());
    }

    for character in line.chars() {
        let code = u32::from(character);
        if let Some(plain) = ascii_equivalent(character) {
            return Some(format!(
                "`{character}` (U+{code:04X}) is a typographic character, as word processors and web pages insert: type {plain}"
            ));
        }
        if is_invisible(character) {
            return Some(format!("the line has an invisible character, U+{code:04X}: type a space in its place"));
        }
    }
    None
}

/// The ASCII character that a typographic quote, dash or equals sign stands for.
fn ascii_equivalent(character: char) -> Option<&'static str> {
    match character {
        '\u{201C}' | '\u{201D}' | '\u{201E}' | '\u{201F}' | '\u{AB}' | '\u{BB}' | '\u{FF02}' => Some("\""),
        '\u{2018}' | '\u{2019}' | '\u{201A}' | '\u{201B}' | '\u{B4}' | '\u{FF07}' => Some("'"),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => Some("-"),
        '\u{FF1D}' => Some("="),
        _ => None,
    }
}

fn is_invisible(character: char) -> bool {
    matches!(character, '\u{A0}' | '\u{2000}'..='\u{200F}' | '\u{202F}' | '\u{2060}' | '\u{3000}' | '\u{FEFF}')
}

//! Finds all keys of a `knot.toml` that are no setting, so that an operator can correct them in one go.

use std::ops::Range;
use std::path::Path;

use knot_domain::excerpt::Excerpt;
use knot_domain::nearest::nearest;
use toml::de::DeTable;

use super::error::ConfigError;
use super::settings::SETTINGS;

/// An error names no more keys.
const LISTED_MAX: usize = 200;

struct UnknownKey {
    span: Range<usize>,
    /// The dotted path of its section.
    prefix: String,
    name: String,
}

pub(super) fn refuse_unknown_keys(file: &DeTable<'_>, path: &Path, text: &str) -> Result<(), ConfigError> {
    let mut unknown = Vec::new();
    collect("", file, &mut unknown);
    unknown.sort_by_key(|key| key.span.start);

    match &unknown[..] {
        [] => Ok(()),
        [key] => {
            let excerpt = Excerpt::new(path, text, key.span.clone(), key.message(), Some(key.hint()));
            Err(ConfigError::File { excerpt: Box::new(excerpt) })
        }
        // The list quotes no line, because the file of another program may have passwords under any key.
        keys => {
            let describe = |key: &UnknownKey| {
                let line = text[..key.span.start].matches('\n').count() + 1;
                format!("line {line}: {}; {}", key.message(), key.hint())
            };
            let listed = keys.iter().take(LISTED_MAX).map(describe).collect();
            Err(ConfigError::UnknownKeys { path: path.to_owned(), count: keys.len(), listed })
        }
    }
}

pub(super) fn dotted(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

/// An unknown section counts as one key.
fn collect(prefix: &str, table: &DeTable<'_>, unknown: &mut Vec<UnknownKey>) {
    for (key, value) in table {
        let name = key.get_ref().as_ref();
        let path = dotted(prefix, name);
        if is_section(&path) {
            if let Some(section) = value.get_ref().as_table() {
                collect(&path, section, unknown);
            }
        } else if SETTINGS.iter().all(|setting| setting.path != path) {
            unknown.push(UnknownKey { span: key.span(), prefix: prefix.to_owned(), name: name.to_owned() });
        }
    }
}

fn is_section(path: &str) -> bool {
    SETTINGS.iter().any(|setting| setting.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

impl UnknownKey {
    fn message(&self) -> String {
        format!("`{}`: unknown key {}", self.name, self.section())
    }

    /// Suggests a similar key of this section, or else the same key in another section.
    fn hint(&self) -> String {
        let inside = dotted(&self.prefix, "");
        let in_section = SETTINGS.iter().filter_map(|setting| setting.path.strip_prefix(inside.as_str()));
        if let Some(near) = nearest(&self.name, in_section.filter_map(|rest| rest.split('.').next())) {
            return format!("did you mean `{near}`?");
        }

        match SETTINGS.iter().find(|setting| setting.name() == self.name) {
            Some(elsewhere) => format!("did you mean `{}`?", elsewhere.path),
            None => format!("see `knot server --help` for the valid keys {}", self.section()),
        }
    }

    fn section(&self) -> String {
        if self.prefix.is_empty() { "at the top".to_owned() } else { format!("in [{}]", self.prefix) }
    }
}

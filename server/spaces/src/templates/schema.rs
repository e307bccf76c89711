//! Validates a tree against a declarative schema and converts it to JSON.
//!
//! A schema is a list of [`Key`]s. The [`Reader`] goes on after an invalid value, so that a user sees all diagnostics
//! at once. A *path* such as `ports[2].name` tells where a diagnostic is.

use std::ops::Range;

use knot_records::nearest::nearest;
use serde_json::Map;

use super::tree::{Diagnostic, Name, Node, Value};
use super::{lookalike, variables};

/// Checks a text. Errors have the form `message: hint`.
pub(crate) type Rule = fn(&str) -> Result<(), String>;

/// Writes a table as the text that means the same.
type ShortForm = fn(&Map<String, serde_json::Value>) -> String;

/// A key that a table may have.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
}

/// The values that a key accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// A text of at most this many bytes.
    Text(usize, Rule),
    Flag,
    /// A whole number up to this value.
    Count(u32),
    /// A list of texts, with the most entries and the most bytes of each.
    Texts(usize, usize, Rule),
    /// As `Texts`, but an entry may also be a table with these keys, which the function writes as a text.
    TextsOrTables(usize, usize, Rule, &'static [Key], ShortForm),
    Table(&'static [Key]),
    /// A bounded list of tables.
    Tables(usize, &'static [Key]),
    /// A bounded map of tables.
    Named(usize, &'static [Key]),
    /// A map of texts, with the most entries and the most bytes of each.
    Pairs(usize, usize),
    /// Any value, which the reader ignores.
    Any,
}

/// The rule that accepts every text.
pub(crate) fn any(_: &str) -> Result<(), String> {
    Ok(())
}

/// Converts nodes to JSON, and collects a diagnostic for each invalid one.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    pub(crate) diagnostics: Vec<Diagnostic>,
    /// Whether `${{` starts an unresolved reference.
    pub(crate) has_variables: bool,
    /// Whether values were typed by a user rather than interpolated.
    pub(crate) is_handwritten: bool,
}

impl Reader {
    /// Reads a table with these `keys`, and omits its invalid values. Unresolved references are assumed valid.
    pub(crate) fn table(&mut self, node: &Node, keys: &'static [Key], path: &str) -> Map<String, serde_json::Value> {
        let mut read = Map::new();
        let Value::Map(entries) = &node.value else {
            let message = "must be a table of names and values".to_owned();
            self.diagnostic(node.span.clone(), path, message, Some("write `name: value`".to_owned()));
            return read;
        };

        for (name, value) in entries {
            let inside = if path.is_empty() { name.text.clone() } else { format!("{path}.{}", name.text) };
            let Some(key) = keys.iter().find(|key| key.name == name.text) else {
                let hint = unknown_key_hint(&name.text, keys);
                self.diagnostic(name.span.clone(), &inside, "unknown key".to_owned(), Some(hint));
                continue;
            };
            if !value.is_nothing()
                && let Some(value) = self.value(value, key.kind, &inside)
            {
                read.insert(key.name.to_owned(), value);
            }
        }
        read
    }

    /// Reads the value of a key. `None` if it is invalid or ignored, or a flag or number that is not resolved yet.
    fn value(&mut self, node: &Node, kind: Kind, path: &str) -> Option<serde_json::Value> {
        match (kind, &node.value) {
            (Kind::Any, _) => None,
            (Kind::Text(bytes_max, rule), Value::Scalar { text, .. }) => {
                self.check_text(node, text, bytes_max, rule, path).then(|| text.as_str().into())
            }
            (Kind::Flag, Value::Scalar { text, .. }) => self.flag(node, text, path),
            (Kind::Count(max), Value::Scalar { text, .. }) => self.count(node, text, max, path),

            (Kind::Texts(count_max, bytes_max, rule), Value::List(items)) => {
                self.check_length(node, items.len(), count_max, path)?;
                let mut texts: Vec<String> = Vec::new();
                for (at, item) in items.iter().enumerate() {
                    texts.extend(self.entry(item, bytes_max, rule, &format!("{path}[{at}]")));
                }
                Some(texts.into())
            }
            (Kind::TextsOrTables(count_max, bytes_max, rule, keys, shorten), Value::List(items)) => {
                self.check_length(node, items.len(), count_max, path)?;
                let mut texts: Vec<String> = Vec::new();
                for (at, item) in items.iter().enumerate() {
                    texts.extend(self.entry_or_table(item, bytes_max, rule, keys, shorten, &format!("{path}[{at}]")));
                }
                Some(texts.into())
            }

            (Kind::Table(keys), Value::Map(_)) => Some(self.table(node, keys, path).into()),
            (Kind::Tables(count_max, keys), Value::List(items)) => {
                self.check_length(node, items.len(), count_max, path)?;
                Some(self.tables(items, keys, path))
            }
            (Kind::Named(count_max, keys), Value::Map(entries)) => {
                self.check_length(node, entries.len(), count_max, path)?;
                Some(self.named_tables(entries, keys, path))
            }
            (Kind::Pairs(count_max, bytes_max), Value::Map(entries)) => {
                self.check_length(node, entries.len(), count_max, path)?;
                let mut pairs = Map::new();
                for (name, item) in entries {
                    let text = self.value(item, Kind::Text(bytes_max, any), &format!("{path}.{}", name.text));
                    pairs.extend(text.map(|text| (name.text.clone(), text)));
                }
                Some(pairs.into())
            }

            (Kind::Text(..) | Kind::Flag | Kind::Count(_), Value::List(_) | Value::Map(_)) => {
                let message = format!("must be a single value, found {}", node.kind());
                self.refuse(node, path, &message, "write one value after the name")
            }
            (Kind::Texts(..) | Kind::TextsOrTables(..) | Kind::Tables(..), Value::Scalar { .. } | Value::Map(_)) => {
                let message = format!("must be a list, found {}", node.kind());
                self.refuse(node, path, &message, "write each entry after a `-` in YAML, or inside [ ]")
            }
            (Kind::Table(_) | Kind::Named(..) | Kind::Pairs(..), Value::Scalar { .. } | Value::List(_)) => {
                let message = format!("must be a table, found {}", node.kind());
                self.refuse(node, path, &message, "write names and values below it")
            }
        }
    }

    /// Reads a boolean of YAML 1.1.
    fn flag(&mut self, node: &Node, text: &str, path: &str) -> Option<serde_json::Value> {
        match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" if is_unquoted(node) => Some(true.into()),
            "false" | "no" | "off" if is_unquoted(node) => Some(false.into()),
            text if self.is_unresolved(text) => None,
            _ => self.refuse(node, path, "must be true or false", "write true or false, without quotes"),
        }
    }

    fn count(&mut self, node: &Node, text: &str, max: u32, path: &str) -> Option<serde_json::Value> {
        match text.parse::<u32>() {
            Ok(_) if text.len() > 1 && text.starts_with('0') => {
                let message = "begins with a zero, which some programs read as octal";
                self.refuse(node, path, message, "write the number without it")
            }
            Ok(count) if count <= max && is_unquoted(node) => Some(count.into()),
            _ if self.is_unresolved(text) => None,
            _ => {
                let message = format!("must be a whole number from 0 to {max}");
                self.refuse(node, path, &message, "write it in digits, without quotes")
            }
        }
    }

    fn tables(&mut self, items: &[Node], keys: &'static [Key], path: &str) -> serde_json::Value {
        let mut tables = Vec::new();
        for (at, item) in items.iter().enumerate() {
            tables.push(self.table(item, keys, &format!("{path}[{at}]")).into());
        }
        serde_json::Value::Array(tables)
    }

    /// Reads a map of tables. A name without a value has an empty table.
    fn named_tables(&mut self, entries: &[(Name, Node)], keys: &'static [Key], path: &str) -> serde_json::Value {
        let mut named = Map::new();
        for (name, item) in entries {
            let inside = format!("{path}.{}", name.text);
            let table = if item.is_nothing() { Map::new() } else { self.table(item, keys, &inside) };
            named.insert(name.text.clone(), table.into());
        }
        named.into()
    }

    /// Reads one entry of a [`Kind::TextsOrTables`].
    fn entry_or_table(
        &mut self,
        item: &Node,
        bytes_max: usize,
        rule: Rule,
        keys: &'static [Key],
        shorten: ShortForm,
        path: &str,
    ) -> Option<String> {
        if !matches!(item.value, Value::Map(_)) {
            return self.entry(item, bytes_max, rule, path);
        }

        let diagnostics_before = self.diagnostics.len();
        let text = shorten(&self.table(item, keys, path));
        if self.diagnostics.len() > diagnostics_before {
            return None;
        }
        self.check_text(item, &text, bytes_max, rule, path).then_some(text)
    }

    /// Reads one entry of a list of texts.
    fn entry(&mut self, item: &Node, bytes_max: usize, rule: Rule, path: &str) -> Option<String> {
        let Value::Scalar { text, .. } = &item.value else {
            let hint = "write each string after a `-`, quoted if it contains `: `";
            let message = format!("must be a string, found {}", item.kind());
            self.diagnostic(item.span.clone(), path, message, Some(hint.to_owned()));
            return None;
        };
        self.check_text(item, text, bytes_max, rule, path).then(|| text.clone())
    }

    /// Returns whether a text is valid, and records a diagnostic if it is not.
    fn check_text(&mut self, node: &Node, text: &str, bytes_max: usize, rule: Rule, path: &str) -> bool {
        let checked = if text.len() > bytes_max {
            Err(format!("must have at most {bytes_max} bytes, not {}", text.len()))
        } else if text.contains('\0') {
            Err("must not contain a NUL byte".to_owned())
        } else if self.is_handwritten && is_unquoted(node) && lookalike::is_enclosed(text) {
            Err("is in typographic quotes: type \" instead, or put \" around them if they belong to the text"
                .to_owned())
        } else if self.is_unresolved(text) {
            Ok(())
        } else {
            rule(text)
        };
        let Err(message) = checked else { return true };

        let (message, mut hint) = match message.split_once(": ") {
            Some((message, hint)) => (message.to_owned(), Some(hint.to_owned())),
            None => (message, None),
        };

        // A stray space or a lookalike is hard to see, so it makes a better hint than the rule's own.
        let breaks_rule = text.len() <= bytes_max && !message.contains("typographic");
        if breaks_rule && text.trim() != text && rule(text.trim()).is_ok() {
            hint = Some("remove the spaces around it".to_owned());
        } else if breaks_rule && let Some(found) = lookalike::hint(text) {
            hint = Some(found);
        }
        self.diagnostic(node.span.clone(), path, message, hint);
        false
    }

    fn is_unresolved(&self, text: &str) -> bool {
        self.has_variables && variables::has_references(text)
    }

    fn check_length(&mut self, node: &Node, count: usize, count_max: usize, path: &str) -> Option<()> {
        if count <= count_max {
            return Some(());
        }
        self.refuse(node, path, &format!("must have at most {count_max} entries, not {count}"), "remove some")
    }

    /// Records a diagnostic and returns `None`. A lookalike in the value replaces the `hint`.
    fn refuse<T>(&mut self, node: &Node, path: &str, message: &str, hint: &str) -> Option<T> {
        let found = match &node.value {
            Value::Scalar { text, .. } => lookalike::hint(text),
            Value::List(_) | Value::Map(_) => None,
        };
        let hint = found.as_deref().unwrap_or(hint);
        self.diagnostic(node.span.clone(), path, message.to_owned(), Some(hint.to_owned()));
        None
    }

    fn diagnostic(&mut self, span: Range<usize>, path: &str, message: String, hint: Option<String>) {
        self.diagnostics.push(Diagnostic { span, path: path.to_owned(), message, hint });
    }
}

fn unknown_key_hint(name: &str, keys: &[Key]) -> String {
    if let Some(hint) = lookalike::hint(name) {
        return hint;
    }

    let names: Vec<&str> = keys.iter().map(|key| key.name).collect();
    match nearest(name, names.iter().copied()) {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("expected one of {}", names.join(", ")),
    }
}

fn is_unquoted(node: &Node) -> bool {
    matches!(node.value, Value::Scalar { is_quoted: false, .. })
}

//! Validates a tree against a declarative schema and converts it to JSON.

use std::ops::Range;

use serde_json::Map;

use super::tree::{Fault, Node, Value};
use super::{lookalike, variables};
use crate::nearest::nearest;

/// Errors have the form `message: hint`.
pub(crate) type Rule = fn(&str) -> Result<(), String>;

#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// Maximum bytes.
    Text(usize, Rule),
    Flag,
    /// Maximum value.
    Count(u32),
    /// Maximum entries, and maximum bytes of each.
    Texts(usize, usize, Rule),
    /// As `Texts`, but an entry may also be a table with these keys, which the function writes as a text.
    TextsOrTables(usize, usize, Rule, &'static [Key], fn(&Map<String, serde_json::Value>) -> String),
    Table(&'static [Key]),
    /// A bounded list of tables.
    Tables(usize, &'static [Key]),
    /// A bounded map of tables.
    Named(usize, &'static [Key]),
    /// Ignored.
    Any,
}

pub(crate) fn any(_: &str) -> Result<(), String> {
    Ok(())
}

#[derive(Debug, Default)]
pub(crate) struct Reader {
    pub(crate) faults: Vec<Fault>,
    /// Whether `${{` starts an unresolved reference.
    pub(crate) has_variables: bool,
    /// Whether values were typed by a user rather than interpolated.
    pub(crate) is_typed: bool,
}

impl Reader {
    /// Omits invalid values. Unresolved references are assumed valid.
    pub(crate) fn table(&mut self, node: &Node, keys: &'static [Key], path: &str) -> Map<String, serde_json::Value> {
        let mut read = Map::new();
        let Value::Map(entries) = &node.value else {
            let message = "must be a table of names and values".to_owned();
            self.fault(node.span.clone(), path, message, Some("write `name: value`".to_owned()));
            return read;
        };
        for (name, value) in entries {
            let inside = if path.is_empty() { name.text.clone() } else { format!("{path}.{}", name.text) };
            let Some(key) = keys.iter().find(|key| key.name == name.text) else {
                let near = nearest(&name.text, keys.iter().map(|key| key.name));
                let hint = match (lookalike::hint(&name.text), near) {
                    (Some(found), _) => found,
                    (None, Some(near)) => format!("did you mean `{near}`?"),
                    (None, None) => {
                        let names: Vec<&str> = keys.iter().map(|key| key.name).collect();
                        format!("expected one of {}", names.join(", "))
                    }
                };
                self.fault(name.span.clone(), &inside, "unknown key".to_owned(), Some(hint));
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

    fn value(&mut self, node: &Node, kind: Kind, path: &str) -> Option<serde_json::Value> {
        match (kind, &node.value) {
            (Kind::Any, _) => None,
            (Kind::Text(bytes_max, rule), Value::Scalar { text, .. }) => {
                self.text(node, text, bytes_max, rule, path).then(|| text.as_str().into())
            }
            // YAML 1.1 booleans.
            (Kind::Flag, Value::Scalar { text, is_quoted }) => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" if !is_quoted => Some(true.into()),
                "false" | "no" | "off" if !is_quoted => Some(false.into()),
                text if self.is_unresolved(text) => None,
                _ => self.refuse(node, path, "must be true or false", "write true or false, without quotes"),
            },
            (Kind::Count(max), Value::Scalar { text, is_quoted }) => match text.parse::<u32>() {
                Ok(_) if text.len() > 1 && text.starts_with('0') => {
                    let message = "begins with a zero, which some programs read as octal";
                    self.refuse(node, path, message, "write the number without it")
                }
                Ok(count) if count <= max && !is_quoted => Some(count.into()),
                _ if self.is_unresolved(text) => None,
                _ => {
                    let message = format!("must be a whole number from 0 to {max}");
                    self.refuse(node, path, &message, "write it in digits, without quotes")
                }
            },
            (Kind::Texts(count_max, bytes_max, rule), Value::List(items)) => {
                self.bounded(node, items.len(), count_max, path)?;
                let entry = |(at, item)| self.entry(item, bytes_max, rule, &format!("{path}[{at}]"));
                Some(items.iter().enumerate().filter_map(entry).collect())
            }
            (Kind::TextsOrTables(count_max, bytes_max, rule, keys, write), Value::List(items)) => {
                self.bounded(node, items.len(), count_max, path)?;
                let entry = |(at, item): (usize, &Node)| {
                    let (path, faults) = (format!("{path}[{at}]"), self.faults.len());
                    let Value::Map(_) = item.value else { return self.entry(item, bytes_max, rule, &path) };
                    let text = write(&self.table(item, keys, &path));
                    (self.faults.len() == faults && self.text(item, &text, bytes_max, rule, &path)).then_some(text)
                };
                Some(items.iter().enumerate().filter_map(entry).collect())
            }
            (Kind::Table(keys), Value::Map(_)) => Some(self.table(node, keys, path).into()),
            (Kind::Tables(count_max, keys), Value::List(items)) => {
                self.bounded(node, items.len(), count_max, path)?;
                let mut tables = Vec::new();
                for (at, item) in items.iter().enumerate() {
                    tables.push(self.table(item, keys, &format!("{path}[{at}]")).into());
                }
                Some(serde_json::Value::Array(tables))
            }
            (Kind::Named(count_max, keys), Value::Map(entries)) => {
                self.bounded(node, entries.len(), count_max, path)?;
                let mut named = Map::new();
                for (name, item) in entries {
                    let inside = format!("{path}.{}", name.text);
                    let table = if item.is_nothing() { Map::new() } else { self.table(item, keys, &inside) };
                    named.insert(name.text.clone(), table.into());
                }
                Some(named.into())
            }
            (Kind::Text(..) | Kind::Flag | Kind::Count(_), Value::List(_) | Value::Map(_)) => {
                let message = format!("must be a single value, found {}", node.kind());
                self.refuse(node, path, &message, "write one value after the name")
            }
            (Kind::Texts(..) | Kind::TextsOrTables(..) | Kind::Tables(..), Value::Scalar { .. } | Value::Map(_)) => {
                let message = format!("must be a list, found {}", node.kind());
                self.refuse(node, path, &message, "write each entry after a `-` in YAML, or inside [ ]")
            }
            (Kind::Table(_) | Kind::Named(..), Value::Scalar { .. } | Value::List(_)) => {
                let message = format!("must be a table, found {}", node.kind());
                self.refuse(node, path, &message, "write names and values below it")
            }
        }
    }

    fn entry(&mut self, item: &Node, bytes_max: usize, rule: Rule, path: &str) -> Option<String> {
        let Value::Scalar { text, .. } = &item.value else {
            let hint = "write each string after a `-`, quoted if it contains `: `";
            let message = format!("must be a string, found {}", item.kind());
            self.fault(item.span.clone(), path, message, Some(hint.to_owned()));
            return None;
        };
        self.text(item, text, bytes_max, rule, path).then(|| text.clone())
    }

    fn text(&mut self, node: &Node, text: &str, bytes_max: usize, rule: Rule, path: &str) -> bool {
        let checked = if text.len() > bytes_max {
            Err(format!("must have at most {bytes_max} bytes, not {}", text.len()))
        } else if text.contains('\0') {
            Err("must not contain a NUL byte".to_owned())
        } else if self.is_typed && is_plain(node) && lookalike::is_enclosed(text) {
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
        let breaks_rule = text.len() <= bytes_max && !message.contains("typographic");
        if breaks_rule && text.trim() != text && rule(text.trim()).is_ok() {
            hint = Some("remove the spaces around it".to_owned());
        } else if let Some(found) = lookalike::hint(text).filter(|_| breaks_rule) {
            hint = Some(found);
        }
        self.fault(node.span.clone(), path, message, hint);
        false
    }

    fn is_unresolved(&self, text: &str) -> bool {
        self.has_variables && variables::holds_any(text)
    }

    fn bounded(&mut self, node: &Node, count: usize, count_max: usize, path: &str) -> Option<()> {
        if count <= count_max {
            return Some(());
        }
        self.refuse(node, path, &format!("must have at most {count_max} entries, not {count}"), "remove some")
    }

    fn refuse<T>(&mut self, node: &Node, path: &str, message: &str, hint: &str) -> Option<T> {
        let found = match &node.value {
            Value::Scalar { text, .. } => lookalike::hint(text),
            Value::List(_) | Value::Map(_) => None,
        };
        let hint = found.as_deref().unwrap_or(hint);
        self.fault(node.span.clone(), path, message.to_owned(), Some(hint.to_owned()));
        None
    }

    fn fault(&mut self, span: Range<usize>, path: &str, message: String, hint: Option<String>) {
        self.faults.push(Fault { span, path: path.to_owned(), message, hint });
    }
}

fn is_plain(node: &Node) -> bool {
    matches!(node.value, Value::Scalar { is_quoted: false, .. })
}

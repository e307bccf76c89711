//! The values that the file and the variables give, before validation. Each keeps its location for error messages.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::path::Path;

use knot_domain::excerpt::Excerpt;
use knot_domain::nearest::nearest;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::ConfigError;
use super::settings::{Kind, SETTINGS, Setting};
use super::source::{list, plain, typographic_hint, unknown_variable};

#[derive(Clone, Debug)]
pub(super) enum Location<'a> {
    File { path: &'a Path, text: &'a str, span: Range<usize> },
    Variable(&'static str),
}

impl Location<'_> {
    pub(super) fn refuse(&self, setting: &str, message: &str, hint: Option<String>) -> ConfigError {
        match self {
            Self::File { path, text, span } => ConfigError::File {
                excerpt: Box::new(Excerpt::new(path, text, span.clone(), format!("`{setting}`: {message}"), hint)),
            },
            Self::Variable(name) => ConfigError::Variable { name, message: message.to_owned() },
        }
    }

    fn at(&self, span: Range<usize>) -> Self {
        match self {
            Self::File { path, text, .. } => Self::File { path, text, span },
            Self::Variable(name) => Self::Variable(name),
        }
    }
}

/// Type-checked but not validated.
#[derive(Clone, Debug)]
pub(super) struct Raw<'a> {
    setting: &'static Setting,
    location: Location<'a>,
    value: Value<'a>,
}

#[derive(Clone, Debug)]
enum Value<'a> {
    Text(Cow<'a, str>),
    Flag(bool),
    List(Vec<(Cow<'a, str>, Location<'a>)>),
    Number(i64),
}

impl Raw<'_> {
    pub(super) fn check<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        match &self.value {
            Value::Text(text) => parse(text).map_err(|message| self.location.refuse(self.name(), &message, None)),
            Value::Flag(_) | Value::List(_) | Value::Number(_) => Err(self.mistyped()),
        }
    }

    pub(super) fn check_each<T>(&self, parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, ConfigError> {
        match &self.value {
            Value::List(items) => items
                .iter()
                .map(|(text, location)| parse(text).map_err(|message| location.refuse(self.name(), &message, None)))
                .collect(),
            Value::Text(_) | Value::Flag(_) | Value::Number(_) => Err(self.mistyped()),
        }
    }

    pub(super) fn flag(&self) -> Result<bool, ConfigError> {
        match self.value {
            Value::Flag(flag) => Ok(flag),
            Value::Text(_) | Value::List(_) | Value::Number(_) => Err(self.mistyped()),
        }
    }

    pub(super) fn number(&self, bounds: RangeInclusive<u32>) -> Result<u32, ConfigError> {
        let Value::Number(number) = self.value else { return Err(self.mistyped()) };
        let number = u32::try_from(number).ok().filter(|number| bounds.contains(number));
        let wrong = || format!("must be {} to {}", bounds.start(), bounds.end());
        number.ok_or_else(|| self.location.refuse(self.name(), &wrong(), None))
    }

    fn name(&self) -> &'static str {
        self.setting.path.rsplit('.').next().unwrap_or(self.setting.path)
    }

    fn mistyped(&self) -> ConfigError {
        self.location.refuse(self.name(), self.setting.kind.expected(), None)
    }
}

impl Kind {
    fn expected(self) -> &'static str {
        match self {
            Self::Text => "must be a string",
            Self::Flag => "must be true or false",
            Self::List => "must be a list of strings",
            Self::Texts => "must be a string or a list of strings",
            Self::Number => "must be a whole number",
            Self::Table => "must be a table of strings, such as jobs = \"1h\" or \"app.jobs\" = \"1h\"",
        }
    }
}

/// An empty list counts as unset.
pub(super) fn is_set(raw: Option<&Raw<'_>>) -> bool {
    raw.is_some_and(|raw| !matches!(&raw.value, Value::List(items) if items.is_empty()))
}

#[derive(Debug, Default)]
pub(super) struct RawSettings<'a> {
    given: BTreeMap<&'static str, Raw<'a>>,
}

impl<'a> RawSettings<'a> {
    pub(super) fn gather(
        file: Option<(&'a Path, &'a str)>,
        variables: &'a BTreeMap<String, String>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, ConfigError> {
        let mut settings = Self::default();
        if let Some((path, text)) = file {
            let whole = Location::File { path, text, span: 0..0 };
            let table = DeTable::parse(text).map_err(|error| {
                let span = error.span().unwrap_or(0..0);
                let excerpt =
                    Excerpt::new(path, text, span.clone(), error.message().to_owned(), syntax_hint(text, span));
                ConfigError::File { excerpt: Box::new(excerpt) }
            })?;
            settings.read_table("", table.get_ref(), &whole)?;
        }
        settings.read_variables(variables, warnings)?;
        Ok(settings)
    }

    pub(super) fn get(&self, path: &str) -> Option<&Raw<'a>> {
        assert!(SETTINGS.iter().any(|setting| setting.path == path), "{path} is no setting");
        self.given.get(path)
    }

    pub(super) fn incomplete(&self, path: &str, message: &str) -> ConfigError {
        match self.given.get(path) {
            Some(raw) => raw.location.refuse(raw.name(), message, None),
            None => Location::Variable("KNOT_*").refuse(path, message, None),
        }
    }

    fn read_table(&mut self, prefix: &str, table: &DeTable<'_>, whole: &Location<'a>) -> Result<(), ConfigError> {
        for (key, value) in table {
            let name = key.get_ref().as_ref();
            let path = if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") };
            let location = whole.at(key.span());
            if let Some(setting) = SETTINGS.iter().find(|setting| setting.path == path) {
                self.read_value(setting, value, whole)?;
            } else if is_section(&path) {
                let Some(table) = value.get_ref().as_table() else {
                    return Err(location.refuse(name, "must be a table", Some(format!("write [{path}]"))));
                };
                self.read_table(&path, table, whole)?;
            } else {
                return Err(unknown(prefix, name, &location));
            }
        }
        Ok(())
    }

    fn read_value(
        &mut self,
        setting: &'static Setting,
        value: &Spanned<DeValue<'_>>,
        whole: &Location<'a>,
    ) -> Result<(), ConfigError> {
        let location = whole.at(value.span());
        let name = setting.path.rsplit('.').next().unwrap_or(setting.path);
        let mistyped = |at: &Spanned<DeValue<'_>>| {
            let found = format!("{}, found {}", setting.kind.expected(), with_article(at.get_ref().type_str()));
            whole.at(at.span()).refuse(name, &found, None)
        };
        let text = |at: &Spanned<DeValue<'_>>| {
            at.get_ref().as_str().map(|text| Cow::Owned(text.to_owned())).ok_or_else(|| mistyped(at))
        };
        let value = match setting.kind {
            Kind::Text => Value::Text(text(value)?),
            Kind::Flag => Value::Flag(value.get_ref().as_bool().ok_or_else(|| mistyped(value))?),
            Kind::Number => {
                let number = value.get_ref().as_integer().ok_or_else(|| mistyped(value))?;
                Value::Number(i64::from_str_radix(number.as_str(), number.radix()).map_err(|_| mistyped(value))?)
            }
            Kind::Table => {
                let mut entries = Vec::new();
                for (key, entry) in value.get_ref().as_table().ok_or_else(|| mistyped(value))? {
                    let location = whole.at(key.span().start..entry.span().end);
                    entries.push((Cow::Owned(format!("{}={}", key.get_ref(), text(entry)?)), location));
                }
                Value::List(entries)
            }
            Kind::Texts if value.get_ref().as_str().is_some() => Value::List(vec![(text(value)?, location.clone())]),
            Kind::List | Kind::Texts => {
                let items = value.get_ref().as_array().ok_or_else(|| mistyped(value))?;
                let item = |at: &Spanned<DeValue<'_>>| Ok((text(at)?, whole.at(at.span())));
                Value::List(items.iter().map(item).collect::<Result<_, ConfigError>>()?)
            }
        };
        self.given.insert(setting.path, Raw { setting, location, value });
        Ok(())
    }

    fn read_variables(
        &mut self,
        variables: &'a BTreeMap<String, String>,
        warnings: &mut Vec<String>,
    ) -> Result<(), ConfigError> {
        for (name, value) in variables.iter().filter(|(name, _)| name.starts_with("KNOT_")) {
            let Some(setting) = SETTINGS.iter().find(|setting| setting.variable == name) else {
                warnings.extend(unknown_variable(name, value));
                continue;
            };
            let location = Location::Variable(setting.variable);
            let text = plain(value);
            let refuse = || location.refuse(name, &format!("`{text}`: {}", setting.kind.expected()), None);
            let value = match setting.kind {
                Kind::Text => Value::Text(Cow::Borrowed(text)),
                Kind::Number => Value::Number(text.parse().map_err(|_| refuse())?),
                Kind::Flag => Value::Flag(match text.to_ascii_lowercase().as_str() {
                    "true" | "1" | "yes" | "on" => true,
                    "false" | "0" | "no" | "off" => false,
                    _ => return Err(refuse()),
                }),
                Kind::List | Kind::Texts | Kind::Table => {
                    Value::List(list(value).map(|item| (Cow::Borrowed(item), location.clone())).collect())
                }
            };
            self.given.insert(setting.path, Raw { setting, location, value });
        }
        Ok(())
    }
}

fn syntax_hint(text: &str, span: Range<usize>) -> Option<String> {
    let start = text.floor_char_boundary(span.start.min(text.len()));
    let (before, after) = text.split_at(start);
    // The parser may report an error on the following line.
    let line_start = before.trim_end_matches(['\r', '\n']).rfind('\n').map_or(0, |at| at + 1);
    let line_end = after.find('\n').map_or(text.len(), |at| start + at);
    let lines = text.get(line_start..line_end)?;
    typographic_hint(lines)
}

fn is_section(path: &str) -> bool {
    SETTINGS.iter().any(|setting| setting.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

fn unknown(prefix: &str, name: &str, location: &Location<'_>) -> ConfigError {
    let inside = if prefix.is_empty() { String::new() } else { format!("{prefix}.") };
    let siblings = SETTINGS
        .iter()
        .map(|setting| setting.path)
        .filter_map(|path| path.strip_prefix(inside.as_str()))
        .filter_map(|rest| rest.split('.').next());
    let section = if prefix.is_empty() { "at the top".to_owned() } else { format!("in [{prefix}]") };
    let hint = match nearest(name, siblings) {
        Some(near) => format!("did you mean `{near}`?"),
        None => match SETTINGS.iter().find(|setting| setting.path.rsplit('.').next() == Some(name)) {
            Some(elsewhere) => format!("did you mean `{}`?", elsewhere.path),
            None => format!("see `knot server --help` for the valid keys {section}"),
        },
    };
    location.refuse(name, &format!("unknown key {section}"), Some(hint))
}

fn with_article(noun: &str) -> String {
    let article = if noun.starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" };
    format!("{article} {noun}")
}

//! The values that the file and the variables give, before validation. Each keeps its location for error messages.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knot_domain::excerpt::Excerpt;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::ConfigError;
use super::file_path;
use super::settings::{Kind, SETTINGS, Setting};
use super::source::{list, plain, typographic_hint, unknown_variable};
use super::unknown_keys::{dotted, refuse_unknown_keys};

/// Validates and normalizes a text. An error is the message for the operator.
type ParseText = fn(&str) -> Result<String, String>;
type ParseDuration = fn(&str) -> Result<Duration, String>;

/// Where a value was given.
#[derive(Clone, Debug)]
pub(super) enum Location<'a> {
    File { path: &'a Path, text: &'a str, span: Range<usize> },
    Variable(&'static str),
}

impl Location<'_> {
    /// An error that points at this location.
    pub(super) fn refuse(&self, setting: &str, message: &str, hint: Option<String>) -> ConfigError {
        match self {
            Self::File { path, text, span } => ConfigError::File {
                excerpt: Box::new(Excerpt::new(path, text, span.clone(), format!("`{setting}`: {message}"), hint)),
            },
            Self::Variable(name) => ConfigError::Variable { name, message: message.to_owned() },
        }
    }

    /// Another span of the same file.
    fn at(&self, span: Range<usize>) -> Self {
        match self {
            Self::File { path, text, .. } => Self::File { path, text, span },
            Self::Variable(name) => Self::Variable(name),
        }
    }
}

/// The value of one setting. It has the right type, but has not been validated.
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
    /// Parses a text. An error of `parse` is reported at the value's location.
    pub(super) fn check<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        match &self.value {
            Value::Text(text) => {
                parse(text).map_err(|message| self.location.refuse(self.setting.name(), &message, None))
            }
            Value::Flag(_) | Value::List(_) | Value::Number(_) => Err(self.mistyped()),
        }
    }

    /// Parses each item of a list. An error is reported at that item.
    pub(super) fn check_each<T>(&self, parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, ConfigError> {
        match &self.value {
            Value::List(items) => items
                .iter()
                .map(|(text, location)| {
                    parse(text).map_err(|message| location.refuse(self.setting.name(), &message, None))
                })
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
        number.ok_or_else(|| self.location.refuse(self.setting.name(), &wrong(), None))
    }

    fn mistyped(&self) -> ConfigError {
        self.location.refuse(self.setting.name(), self.setting.kind.expected(), None)
    }
}

impl Setting {
    /// The last part of the path, by which errors name the setting.
    pub(super) fn name(&self) -> &'static str {
        self.path.rsplit('.').next().unwrap_or(self.path)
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

/// The given values, by the dotted path of their setting. The methods that read one return `None` if it is absent.
#[derive(Debug, Default)]
pub(super) struct RawSettings<'a> {
    given: BTreeMap<&'static str, Raw<'a>>,
}

impl<'a> RawSettings<'a> {
    /// Reads the file, and then the variables, which override it.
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
            refuse_unknown_keys(table.get_ref(), path, text)?;
            settings.read_table("", table.get_ref(), &whole)?;
        }
        settings.read_variables(variables, warnings)?;
        Ok(settings)
    }

    pub(super) fn get(&self, path: &str) -> Option<&Raw<'a>> {
        assert!(SETTINGS.iter().any(|setting| setting.path == path), "{path} is no setting");
        self.given.get(path)
    }

    /// Whether the setting is given. An empty list counts as unset.
    pub(super) fn is_set(&self, path: &str) -> bool {
        self.get(path).is_some_and(|raw| !matches!(&raw.value, Value::List(items) if items.is_empty()))
    }

    pub(super) fn flag(&self, path: &str) -> Result<Option<bool>, ConfigError> {
        self.get(path).map(Raw::flag).transpose()
    }

    pub(super) fn number(&self, path: &str, bounds: RangeInclusive<u32>) -> Result<Option<u32>, ConfigError> {
        self.get(path).map(|raw| raw.number(bounds)).transpose()
    }

    pub(super) fn text(&self, path: &str, parse: ParseText) -> Result<Option<String>, ConfigError> {
        self.get(path).map(|raw| raw.check(parse)).transpose()
    }

    pub(super) fn texts(&self, path: &str, parse: ParseText) -> Result<Option<Vec<String>>, ConfigError> {
        self.get(path).map(|raw| raw.check_each(parse)).transpose()
    }

    pub(super) fn duration(&self, path: &str, parse: ParseDuration) -> Result<Option<Duration>, ConfigError> {
        self.get(path).map(|raw| raw.check(parse)).transpose()
    }

    /// Reads the name of a file or folder, in which `~/` stands for `home`.
    pub(super) fn file(&self, path: &str, home: Option<&Path>) -> Result<Option<PathBuf>, ConfigError> {
        self.get(path).map(|raw| raw.check(|text| file_path(text, home))).transpose()
    }

    /// Refuses the first setting that is set below `prefix`. This is for a section that lacks its main key.
    pub(super) fn ensure_section_unset(&self, prefix: &str, message: &str) -> Result<(), ConfigError> {
        match SETTINGS.iter().find(|setting| setting.path.starts_with(prefix) && self.is_set(setting.path)) {
            Some(stray) => Err(self.refuse(stray.path, message)),
            None => Ok(()),
        }
    }

    /// An error that points at a setting, for a problem that involves more than its own value.
    pub(super) fn refuse(&self, path: &str, message: &str) -> ConfigError {
        match self.given.get(path) {
            Some(raw) => raw.location.refuse(raw.setting.name(), message, None),
            None => Location::Variable("KNOT_*").refuse(path, message, None),
        }
    }

    /// Reads the section at the dotted path `prefix`, with its subsections. All its keys must be known.
    fn read_table(&mut self, prefix: &str, table: &DeTable<'_>, whole: &Location<'a>) -> Result<(), ConfigError> {
        for (key, value) in table {
            let name = key.get_ref().as_ref();
            let path = dotted(prefix, name);
            if let Some(setting) = SETTINGS.iter().find(|setting| setting.path == path) {
                let raw = TomlReader { setting, file: whole }.read(value)?;
                self.given.insert(setting.path, raw);
            } else if let Some(section) = value.get_ref().as_table() {
                self.read_table(&path, section, whole)?;
            } else {
                return Err(whole.at(key.span()).refuse(name, "must be a table", Some(format!("write [{path}]"))));
            }
        }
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
            self.given.insert(setting.path, read_variable(setting, value)?);
        }
        Ok(())
    }
}

/// Checks the type of one setting's value in the file.
struct TomlReader<'r, 'a> {
    setting: &'static Setting,
    file: &'r Location<'a>,
}

impl<'a> TomlReader<'_, 'a> {
    fn read(&self, toml: &Spanned<DeValue<'_>>) -> Result<Raw<'a>, ConfigError> {
        let location = self.file.at(toml.span());
        let value = match self.setting.kind {
            Kind::Text => Value::Text(self.text(toml)?),
            Kind::Flag => Value::Flag(toml.get_ref().as_bool().ok_or_else(|| self.mistyped(toml))?),
            Kind::Number => Value::Number(self.number(toml)?),
            Kind::Table => self.table(toml)?,
            Kind::Texts if toml.get_ref().as_str().is_some() => Value::List(vec![(self.text(toml)?, location.clone())]),
            Kind::List | Kind::Texts => self.list(toml)?,
        };
        Ok(Raw { setting: self.setting, location, value })
    }

    fn text(&self, toml: &Spanned<DeValue<'_>>) -> Result<Cow<'a, str>, ConfigError> {
        let text = toml.get_ref().as_str().ok_or_else(|| self.mistyped(toml))?;
        Ok(Cow::Owned(text.to_owned()))
    }

    fn number(&self, toml: &Spanned<DeValue<'_>>) -> Result<i64, ConfigError> {
        let number = toml.get_ref().as_integer().ok_or_else(|| self.mistyped(toml))?;
        i64::from_str_radix(number.as_str(), number.radix()).map_err(|_| self.mistyped(toml))
    }

    fn list(&self, toml: &Spanned<DeValue<'_>>) -> Result<Value<'a>, ConfigError> {
        let array = toml.get_ref().as_array().ok_or_else(|| self.mistyped(toml))?;
        let mut items = Vec::new();
        for item in array.iter() {
            items.push((self.text(item)?, self.file.at(item.span())));
        }
        Ok(Value::List(items))
    }

    /// Turns a table into a list of `name=text`, which is the form that its variable has.
    fn table(&self, toml: &Spanned<DeValue<'_>>) -> Result<Value<'a>, ConfigError> {
        let table = toml.get_ref().as_table().ok_or_else(|| self.mistyped(toml))?;
        let mut entries = Vec::new();
        for (key, entry) in table {
            let location = self.file.at(key.span().start..entry.span().end);
            entries.push((Cow::Owned(format!("{}={}", key.get_ref(), self.text(entry)?)), location));
        }
        Ok(Value::List(entries))
    }

    fn mistyped(&self, toml: &Spanned<DeValue<'_>>) -> ConfigError {
        let message = format!("{}, found {}", self.setting.kind.expected(), with_article(toml.get_ref().type_str()));
        self.file.at(toml.span()).refuse(self.setting.name(), &message, None)
    }
}

/// Converts the text of a variable to the type of its setting.
fn read_variable<'a>(setting: &'static Setting, given: &'a str) -> Result<Raw<'a>, ConfigError> {
    let location = Location::Variable(setting.variable);
    let text = plain(given);
    let mistyped = || location.refuse(setting.variable, &format!("`{text}`: {}", setting.kind.expected()), None);

    let value = match setting.kind {
        Kind::Text => Value::Text(Cow::Borrowed(text)),
        Kind::Number => Value::Number(text.parse().map_err(|_| mistyped())?),
        Kind::Flag => Value::Flag(match text.to_ascii_lowercase().as_str() {
            "true" | "1" | "yes" | "on" => true,
            "false" | "0" | "no" | "off" => false,
            _ => return Err(mistyped()),
        }),
        Kind::List | Kind::Texts | Kind::Table => {
            Value::List(list(given).map(|item| (Cow::Borrowed(item), location.clone())).collect())
        }
    };
    Ok(Raw { setting, location, value })
}

/// Looks for a pasted typographic character near a syntax error.
fn syntax_hint(text: &str, span: Range<usize>) -> Option<String> {
    let start = text.floor_char_boundary(span.start.min(text.len()));
    let (before, after) = text.split_at(start);
    // The parser may report an error on the following line.
    let line_start = before.trim_end_matches(['\r', '\n']).rfind('\n').map_or(0, |at| at + 1);
    let line_end = after.find('\n').map_or(text.len(), |at| start + at);
    let lines = text.get(line_start..line_end)?;
    typographic_hint(lines)
}

fn with_article(noun: &str) -> String {
    let article = if noun.starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" };
    format!("{article} {noun}")
}

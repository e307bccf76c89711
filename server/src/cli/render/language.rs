//! Compiles and evaluates a template. It knows no servers: the caller supplies the documents.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use knot_api::ExactValue;
use knot_client::{Field, Query};
use knot_domain::documents::search::Outline;
use knot_node::text;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, ValueKind};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value};
use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;

use super::filters::{self, invalid};
use super::rewrite::{self, rewrite};
use super::{builtins, depth};
use crate::cli::error::CliError;
use crate::cli::output::{printable, shortened};

const TEMPLATE_BYTES_MAX: usize = 1 << 20;
pub(super) const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// One unit pays for an instruction or for 64 bytes of data, so this bounds both time and memory.
const FUEL_MAX: u64 = 10_000_000;
/// A call of a macro counts several times.
const RECURSION_MAX: usize = 200;
const SHOWN_CHARACTERS_MAX: usize = 120;
const WARNINGS_MAX: usize = 64;

/// A template without syntax errors.
#[derive(Clone)]
pub(super) struct Program {
    name: String,
    /// The source before it was rewritten, which error messages quote.
    text: Arc<str>,
    environment: Environment<'static>,
}

/// What one call of `doc` or `docs` reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) zone: Option<String>,
    pub(super) collection: String,
    pub(super) selector: Selector,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selector {
    Key(String),
    Query(Query),
}

/// A document as templates see it. A mirror converts it once, however often it is rendered.
pub(super) struct TemplateDocument(pub(super) Value);

/// Collects the output up to its limit.
struct BoundedOutput(Vec<u8>);

impl Program {
    pub(super) fn load(path: &Path) -> Result<Self, CliError> {
        let name = path.display().to_string();
        let source = read_template(path).map_err(|why| CliError::Usage(format!("cannot read {name}: {why}")))?;
        // A failed copy, or an editor that is still saving, must not empty the output.
        if source.is_empty() {
            return Err(CliError::Usage(format!("the template {name} is empty")));
        }

        let mut environment = environment();
        depth::check(&source, environment.syntax().clone())
            .map_err(|(line, problem)| CliError::Usage(format!("{name}:{line}: {problem}")))?;
        let rewritten = rewrite(&name, &source, environment.syntax());
        match rewritten.and_then(|rewritten| environment.add_template_owned(name.clone(), rewritten)) {
            Ok(()) => Ok(Self { name, text: source.into(), environment }),
            Err(error) => Err(CliError::Usage(describe(&name, &source, &error))),
        }
    }

    /// Renders the template. `read` answers its calls of `doc` and `docs`, and may block. An error names its line.
    pub(super) fn evaluate(
        mut self,
        read: impl Fn(Source) -> Result<Value, String> + Send + Sync + 'static,
    ) -> Result<String, String> {
        let read = Arc::new(move |source| read(source).map_err(invalid));
        let read_one = read.clone();
        self.environment.add_function("doc", move |collection: &str, key: &Value, options: Kwargs| {
            read_one(source(collection, Selector::Key(filters::scalar_text(key)?), &options)?)
        });
        self.environment.add_function("docs", move |collection: &str, options: Kwargs| {
            read(source(collection, Selector::Query(query(&options)?), &options)?)
        });
        rewrite::add_filters(&mut self.environment);

        let template = self.environment.get_template(&self.name).expect("`load` has added the template");
        let mut output = BoundedOutput(Vec::new());
        match template.render_captured_to((), &mut output) {
            Ok(_) => Ok(String::from_utf8(output.0).expect("a template writes only text")),
            Err(error) => Err(describe(&self.name, &self.text, &error)),
        }
    }
}

impl<'de> Deserialize<'de> for TemplateDocument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ExactValue::required(deserializer).map(|json| Self(from_json(json)))
    }
}

impl io::Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > OUTPUT_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints a warning unless this process has printed it before, because a watch evaluates its template many times.
pub(super) fn warn_once(warning: String) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    if printed.len() < WARNINGS_MAX && !printed.contains(&warning) {
        eprintln!("warning: {}", printable(&warning));
        printed.insert(warning);
    }
}

fn read_template(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(TEMPLATE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? > TEMPLATE_BYTES_MAX {
        return Err(format!("a template has at most {} MiB", TEMPLATE_BYTES_MAX >> 20));
    }
    Ok(text::decode(&bytes).map_err(|error| error.to_string())?.into_owned())
}

fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true).build();
    environment.set_syntax(syntax.expect("the delimiters are the default ones"));
    // The name of the file must not change what a template means.
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    // Makes an error name the undefined expression, also in a release build.
    environment.set_debug(true);

    environment.set_fuel(Some(FUEL_MAX));
    environment.set_recursion_limit(RECURSION_MAX);

    filters::add_to(&mut environment);
    builtins::wrap(&mut environment);
    environment
}

fn source(collection: &str, selector: Selector, options: &Kwargs) -> Result<Source, Error> {
    let zone = option(options, "zone")?.as_ref().map(filters::scalar_text).transpose()?;
    options.assert_all_used()?;
    Ok(Source { zone, collection: collection.to_owned(), selector })
}

fn query(options: &Kwargs) -> Result<Query, Error> {
    let prefix = option(options, "prefix")?.as_ref().map(filters::scalar_text).transpose()?;
    let query = Query::new().prefix(prefix.unwrap_or_default());
    match option(options, "where")? {
        None => Ok(query),
        Some(list) if list.kind() == ValueKind::Seq => list.try_iter()?.try_fold(query, add_conditions),
        Some(conditions) => add_conditions(query, conditions),
    }
}

/// An option that is given but undefined must not count as absent, which would select more documents.
fn option(options: &Kwargs, name: &str) -> Result<Option<Value>, Error> {
    if !options.has(name) {
        return Ok(None);
    }
    let value: Value = options.get(name)?;
    if value.is_undefined() { Err(invalid(format!("`{name}` is undefined"))) } else { Ok(Some(value)) }
}

/// Adds one entry of `where` to the query: a condition as text, or a map of fields and their values.
fn add_conditions(mut query: Query, conditions: Value) -> Result<Query, Error> {
    if let Some(text) = conditions.as_str() {
        for warning in Outline::of(&[text.to_owned()], None).warnings {
            warn_once(warning);
        }
        return Ok(query.matching_text(text));
    }
    if conditions.kind() != ValueKind::Map {
        return Err(invalid("`where` takes a condition, a map of fields and values, or a list of these"));
    }

    for name in conditions.try_iter()? {
        let field = Field::new(&filters::scalar_text(&name)?);
        let value = conditions.get_item(&name)?;
        let condition = if value.kind() == ValueKind::Seq {
            field.one_of(value.try_iter()?.map(|one| to_json(&one)).collect::<Result<Vec<_>, _>>()?)
        } else {
            field.eq(to_json(&value)?)
        };
        query = query.matching(condition);
    }
    Ok(query)
}

fn to_json(scalar: &Value) -> Result<Json, Error> {
    if scalar.is_none() {
        return Ok(Json::Null);
    }
    let text = filters::scalar_text(scalar)?;
    if scalar.kind() == ValueKind::String {
        return Ok(Json::String(text));
    }
    text.parse().map_err(|_| invalid(format!("no document can hold {text}")))
}

fn from_json(json: Json) -> Value {
    match json {
        Json::Null => ().into(),
        Json::Bool(yes) => yes.into(),
        Json::Number(number) => {
            let integer = number.as_i64().map(Value::from).or_else(|| number.as_u64().map(Value::from));
            integer.unwrap_or_else(|| number.as_f64().into())
        }
        Json::String(text) => text.into(),
        Json::Array(elements) => elements.into_iter().map(from_json).collect(),
        Json::Object(fields) => Value::from_pairs(fields.into_iter().map(|(name, value)| (name, from_json(value)))),
    }
}

/// Formats an error with its file and line, and quotes that line. It leaves out the variables, which may hold secrets.
fn describe(name: &str, source: &str, error: &Error) -> String {
    let problem = match (error.kind(), error.detail()) {
        (ErrorKind::OutOfFuel, _) => format!("the template exceeds the limit of {FUEL_MAX} steps"),
        (ErrorKind::WriteFailure, _) => format!("the output exceeds the limit of {} MiB", OUTPUT_BYTES_MAX >> 20),
        (ErrorKind::InvalidOperation | ErrorKind::UndefinedError, Some(detail)) => printable(detail),
        (kind, Some(detail)) => format!("{kind}: {}", printable(detail)),
        (kind, None) => kind.to_string(),
    };

    let Some(number) = error.line() else { return format!("{name}: {problem}") };
    let line = source.lines().nth(number.saturating_sub(1)).unwrap_or_default().trim().replace('\t', " ");
    format!("{name}:{number}: {problem}\n  {number} | {}", shortened(&printable(&line), SHOWN_CHARACTERS_MAX))
}

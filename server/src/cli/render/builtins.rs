//! Wraps minijinja's filters and its printing, so that these rules hold for all of them:
//!
//! - An undefined argument is an error, except for `default`.
//! - Text has `true`, `false` and `null`, where Jinja would write `True`, `False` and `None`.
//! - An `attribute` that no element has gets a warning.
//!
//! To *normalize* a value is to apply the second rule to it, so that `[True, None]` prints as `[true, null]`. To
//! *charge* is to consume fuel, the budget of steps that bounds an evaluation.
//!
//! Positions count a filter's input as argument 0: in `list | join(", ", "name")`, the separator is at 1 and the
//! attribute at 2. A *word* is `true`, `false` or `null`. `depth` counts the lists and maps around a value.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use minijinja::value::{DynObject, Kwargs, Object, ObjectRepr, Rest, Tuple, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, Error, State, Value, filters};

use super::filters::invalid;
use super::language::{OUTPUT_BYTES_MAX, warn_once};

/// The deepest nesting of a value, which is twice that of a document.
pub(super) const DEPTH_MAX: usize = 64;
const INDENT_MAX: usize = 1_024;
/// The positional arguments of `replace` that are text: the input, the old text and the new text.
const REPLACE_TEXTS: usize = 3;
/// An estimate of the punctuation around one element or field in JSON.
const PUNCTUATION_BYTES: usize = 3;
const BYTES_PER_FUEL: u64 = 64;
/// The conversions of `format` that print text: `%s`, `%r` and `%a`.
const TEXT_CONVERSIONS: &str = "sra";
/// The filters that turn their input into text.
const PRINTING_FILTERS: &str = "capitalize e escape indent lower pprint safe string title trim upper";
/// The other filters to wrap.
const OTHER_FILTERS: &str = "abs attr batch bool chain count dictsort first float format groupby int items join last \
    length lines list map max min reject rejectattr replace reverse round select selectattr slice sort split sum \
    tojson unique zip";

/// A word that prints without quotes, even inside a list.
#[derive(Debug)]
struct BareWord(&'static str);

/// A call of a wrapped filter.
struct FilterCall<'a> {
    name: &'a str,
    /// The positional arguments. The first is the filter's input.
    arguments: Vec<Value>,
    /// The keyword arguments.
    options: Vec<(String, Value)>,
}

/// Replaces each built-in filter with one that first applies the rules to its arguments, and then calls the original.
pub(super) fn wrap(environment: &mut Environment<'static>) {
    // minijinja's public filter functions do not charge for their work. Its registered filters do, so the wrappers call
    // those in a copy of the environment, and pass the cost on to the template.
    let original = Arc::new(environment.clone());
    for name in [PRINTING_FILTERS, OTHER_FILTERS].into_iter().flat_map(str::split_whitespace) {
        let original = original.clone();
        environment.add_filter(name, move |state: &mut State<'_, '_>, arguments: Rest<ValueOrKwargs>| {
            let arguments = prepare(state, name, arguments.into_values())?;
            if let Some(filter) = stateful_filter(name, state, &arguments) {
                return filter.call(state, &arguments);
            }

            let mut inner = original.empty_state();
            let result = inner.apply_filter(name, &arguments)?;
            state.consume_fuel(inner.fuel_levels().map_or(0, |(used, _)| used))?;
            Ok(if name == "tojson" { escape_for_yaml(result.as_str().unwrap_or_default()) } else { result })
        });
    }

    environment.set_formatter(|out, state, value| {
        // The only undefined value that strict mode lets through is the result of an `if` without `else`.
        if value.is_undefined() {
            return Ok(());
        }

        // Escaping for JSON would put quotes around a normalized word.
        let is_json = *state.auto_escape() == AutoEscape::Json;
        let normalized = normalize(state, value, 0)?;
        let shown = if is_json { value } else { normalized.as_ref().unwrap_or(value) };
        minijinja::escape_formatter(out, state, shown)
    });
}

/// The filters that need the template's own state: to call the wrapped filters, or to follow `{% autoescape %}`.
fn stateful_filter(name: &str, state: &State<'_, '_>, arguments: &[Value]) -> Option<Value> {
    Some(match name {
        "map" => Value::from_function(filters::map),
        "e" | "escape" => Value::from_function(filters::escape),
        "join" => Value::from_function(filters::join),
        "format" => Value::from_function(filters::format),
        // The public function takes the input, the old text and the new text, but no count.
        "replace" if *state.auto_escape() != AutoEscape::None && arguments.len() == REPLACE_TEXTS => {
            Value::from_function(filters::replace)
        }
        _ => return None,
    })
}

/// Applies the rules of this module to the arguments of the filter `name`.
fn prepare(state: &mut State<'_, '_>, name: &str, arguments: Vec<Value>) -> Result<Vec<Value>, Error> {
    let mut call = FilterCall::new(name, arguments)?;
    for value in call.arguments.iter().chain(call.options.iter().map(|(_, value)| value)) {
        ensure_defined(state, value)?;
    }

    match name {
        "indent" => {
            checked_indent(call.argument("width", 1))?;
        }
        "tojson" => ensure_json_fits(state, &call.arguments[0], checked_indent(call.argument("indent", 1))?)?,
        "join" => call.normalize_joined_elements(state)?,
        _ => call.check_attribute(state),
    }

    call.normalize_printed_arguments(state)?;
    Ok(call.into_arguments())
}

impl<'a> FilterCall<'a> {
    /// minijinja passes all keyword arguments as one last value.
    fn new(name: &'a str, mut arguments: Vec<Value>) -> Result<Self, Error> {
        let mut options = Vec::new();
        if let Some(given) = arguments.pop_if(|last| last.is_kwargs()) {
            options.extend(given.try_iter()?.map(|key| (key.to_string(), given.get_item(&key).unwrap_or_default())));
        }
        Ok(Self { name, arguments, options })
    }

    fn into_arguments(self) -> Vec<Value> {
        let Self { mut arguments, options, .. } = self;
        if !options.is_empty() {
            arguments.push(Kwargs::from_iter(options).into());
        }
        arguments
    }

    fn option(&self, keyword: &str) -> Option<Value> {
        self.options.iter().find(|(key, _)| key == keyword).map(|(_, value)| value.clone())
    }

    /// Finds an argument that the template may pass by keyword or by position.
    fn argument(&self, keyword: &str, position: usize) -> Option<Value> {
        self.option(keyword).or_else(|| self.arguments.get(position).cloned())
    }

    /// Warns of an attribute that no element has, unless the call provides for its absence.
    fn check_attribute(&self, state: &State<'_, '_>) {
        let attribute = match self.name {
            "groupby" | "rejectattr" | "selectattr" | "sum" => self.argument("attribute", 1),
            _ => self.option("attribute"),
        };
        // As in `selectattr("port", "defined")`.
        let tests_presence = matches!(self.arguments.get(2).and_then(Value::as_str), Some("defined" | "undefined"));
        let is_optional = self.option("default").is_some() || tests_presence;
        if !is_optional && let Some(attribute) = attribute {
            warn_if_absent(state, self.name, &self.arguments[0], &attribute);
        }
    }

    /// Replaces the input of `join` with the normalized values that it will print.
    fn normalize_joined_elements(&mut self, state: &mut State<'_, '_>) -> Result<(), Error> {
        if let Some(attribute) = self.argument("attribute", 2) {
            self.arguments[0] = attributes(state, &self.arguments[0], attribute)?;
            self.arguments.truncate(2);
            self.options.retain(|(key, _)| key != "attribute");
        }

        let elements =
            self.arguments[0].try_iter()?.map(|element| Ok(normalize(state, &element, 0)?.unwrap_or(element)));
        self.arguments[0] = elements.collect::<Result<Value, Error>>()?;
        Ok(())
    }

    /// Normalizes the arguments that the filter turns into text.
    fn normalize_printed_arguments(&mut self, state: &State<'_, '_>) -> Result<(), Error> {
        let name = self.name;
        let format = match self.arguments[0].as_str() {
            Some(format) if name == "format" => format.replace("%%", ""),
            Some(_) | None => String::new(),
        };
        // `pprint` quotes strings, so it needs the form that a word has inside a list.
        let depth = usize::from(name == "pprint");

        // A positional argument has no keyword, and a keyword argument comes after every position.
        let positional = self.arguments.iter_mut().enumerate().map(|(position, value)| (position, "", value));
        let named = self.options.iter_mut().map(|(keyword, value)| (usize::MAX, keyword.as_str(), value));
        for (position, keyword, value) in positional.chain(named) {
            let is_printed = match name {
                "format" => position > 0 && !is_numeric_field(&format, position, keyword),
                "join" => position > 0 && !value.is_none(),
                "replace" => position < REPLACE_TEXTS,
                _ => position == 0 && PRINTING_FILTERS.split(' ').any(|known| known == name),
            };
            if is_printed && let Some(normalized) = normalize(state, value, depth)? {
                *value = normalized;
            }
        }
        Ok(())
    }
}

/// Whether the field of `format` at this position, or with this name, is one such as `%d`.
fn is_numeric_field(format: &str, position: usize, name: &str) -> bool {
    let named = || format.split_once(&format!("%({name})")).map(|(_, rest)| rest);
    let field = format.split('%').nth(position).filter(|field| !field.starts_with('(')).or_else(named);
    field
        .and_then(|field| field.chars().find(char::is_ascii_alphabetic))
        .is_some_and(|kind| !TEXT_CONVERSIONS.contains(kind))
}

/// Fails on an undefined value. It accepts the empty result of an `if` without `else`, as strict mode does.
fn ensure_defined(state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
    if value.kind() == ValueKind::Invalid {
        return Err(invalid(value.to_string()));
    }
    // `bool` fails on exactly the undefined values that strict mode refuses.
    if value.is_undefined() { filters::bool(state, value).map(drop) } else { Ok(()) }
}

/// Charges for all that the value will print, because a list can hold one large value many times.
fn charge_and_check(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    state.consume_fuel(1 + value.as_str().map_or(0, str::len) as u64 / BYTES_PER_FUEL)?;
    ensure_depth(depth)?;
    ensure_defined(state, value)
}

fn ensure_depth(depth: usize) -> Result<(), Error> {
    if depth > DEPTH_MAX { Err(invalid(format!("the value is nested deeper than {DEPTH_MAX} levels"))) } else { Ok(()) }
}

/// Fails if the value, which is at `depth`, has parts beyond [`DEPTH_MAX`].
pub(super) fn ensure_shallow(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    state.consume_fuel(1)?;
    ensure_depth(depth)?;

    let Some(pairs) = value.as_object().and_then(DynObject::try_iter_pairs) else { return Ok(()) };
    for (key, part) in pairs {
        ensure_shallow(state, &key, depth + 1)?;
        ensure_shallow(state, &part, depth + 1)?;
    }
    Ok(())
}

/// A value that prints its booleans and nulls as JSON does. `None` if it has none.
pub(super) fn normalize(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<Option<Value>, Error> {
    charge_and_check(state, value, depth)?;
    let kind = value.kind();
    if matches!(kind, ValueKind::None | ValueKind::Bool) {
        let word = if value.is_none() {
            "null"
        } else if value.is_true() {
            "true"
        } else {
            "false"
        };
        // Inside a list or map, a string would print with quotes.
        return Ok(Some(if depth == 0 { word.into() } else { Value::from_object(BareWord(word)) }));
    }

    let mut has_changed = false;
    let mut normalize_part = |part: Value| -> Result<Value, Error> {
        let changed = normalize(state, &part, depth + 1)?;
        has_changed |= changed.is_some();
        Ok(changed.unwrap_or(part))
    };
    let rebuilt = if kind == ValueKind::Map {
        let fields = value.try_iter()?.map(|name| Ok((name.clone(), normalize_part(value.get_item(&name)?)?)));
        Value::from_pairs(fields.collect::<Result<Vec<_>, Error>>()?)
    } else if matches!(kind, ValueKind::Seq | ValueKind::Iterable) {
        let parts: Vec<Value> = value.try_iter()?.map(normalize_part).collect::<Result<_, Error>>()?;
        if value.is_tuple() { Tuple::from(parts).into() } else { parts.into() }
    } else {
        return Ok(None);
    };
    Ok(has_changed.then_some(rebuilt))
}

fn checked_indent(width: Option<Value>) -> Result<usize, Error> {
    let width = width.and_then(|width| usize::try_from(width).ok()).unwrap_or(0);
    if width > INDENT_MAX { Err(invalid(format!("an indentation has at most {INDENT_MAX} spaces"))) } else { Ok(width) }
}

/// Estimates the size of the value as JSON beforehand, because `tojson` charges only after it has built its text.
fn ensure_json_fits(state: &State<'_, '_>, value: &Value, indent: usize) -> Result<(), Error> {
    let mut pending = vec![(value.clone(), 0)];
    let mut bytes = 0;
    while let Some((value, depth)) = pending.pop() {
        charge_and_check(state, &value, depth)?;
        bytes += value.as_str().map_or(0, str::len);

        if matches!(value.kind(), ValueKind::Map | ValueKind::Seq | ValueKind::Iterable) {
            // A map yields its keys, and a list its elements. Each costs some punctuation and its indentation.
            let is_map = value.kind() == ValueKind::Map;
            for part in value.try_iter()? {
                bytes += PUNCTUATION_BYTES + indent * (depth + 1);
                if is_map {
                    bytes += part.as_str().map_or(0, str::len);
                    pending.push((value.get_item(&part)?, depth + 1));
                } else {
                    pending.push((part, depth + 1));
                }
                ensure_json_size(bytes)?;
            }
        }
        ensure_json_size(bytes)?;
    }
    Ok(())
}

fn ensure_json_size(bytes: usize) -> Result<(), Error> {
    if bytes > OUTPUT_BYTES_MAX {
        return Err(invalid(format!("the JSON exceeds the limit of {} MiB", OUTPUT_BYTES_MAX >> 20)));
    }
    Ok(())
}

/// Evaluates `list | map(attribute=attribute)`.
fn attributes(state: &mut State<'_, '_>, list: &Value, attribute: Value) -> Result<Value, Error> {
    Value::from_function(filters::map)
        .call(state, &[list.clone(), Kwargs::from_iter([("attribute", attribute)]).into()])
}

/// Warns if no element of `list` has the attribute. Documents may lack a field, so this is no error.
/// `sort` takes several attributes, with commas between them.
fn warn_if_absent(state: &State<'_, '_>, filter: &str, list: &Value, attribute: &Value) {
    for path in attribute.to_string().split(',').map(str::trim) {
        let lacks = |element| state.consume_fuel(1).is_ok() && value_at(element, path).is_undefined();
        if list.len() > Some(0) && list.try_iter().is_ok_and(|mut elements| elements.all(lacks)) {
            warn_once(format!("no element has the attribute `{path:.100}` that `{filter}` asks for"));
        }
    }
}

/// Follows a path of names and indexes, such as `ports.0.name`. The result is undefined if the path leads nowhere.
fn value_at(element: Value, path: &str) -> Value {
    let step = |value: Value, name: &str| match name.parse() {
        Ok(index) => value.get_item_by_index(index),
        Err(_) => value.get_attr(name),
    };
    path.split('.').try_fold(element, step).unwrap_or_default()
}

/// Escapes what JSON allows in a string, but YAML forbids or takes for a line break.
fn escape_for_yaml(json: &str) -> Value {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        if matches!(character, '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
            let _ = write!(text, "\\u{:04x}", u32::from(character));
        } else {
            text.push(character);
        }
    }
    Value::from_safe_string(text)
}

impl Object for BareWord {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_filter_of_the_library_but_default_refuses_an_undefined_value() {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(minijinja::UndefinedBehavior::Strict);
        let described = format!("{environment:?}");
        let list = described.split("filters: [").nth(1).unwrap().split(']').next().unwrap();
        let names: Vec<_> = list.split('"').skip(1).step_by(2).collect();
        assert!(names.len() > 40, "{described}");
        wrap(&mut environment);
        for name in names.into_iter().filter(|name| !["d", "default"].contains(name)) {
            let error = environment.render_str(&format!("{{{{ nothing | {name} }}}}"), ()).unwrap_err();
            assert!(error.to_string().contains("undefined"), "{name}: {error}");
            assert!(
                PRINTING_FILTERS.split(' ').chain(OTHER_FILTERS.split(' ')).any(|wrapped| wrapped == name),
                "{name}"
            );
        }
    }
}

//! Wraps minijinja's filters and its printing, so that these rules hold for all of them:
//!
//! - An undefined argument is an error, except for `default`.
//! - Text has `true`, `false` and `null`, where Jinja would write `True`, `False` and `None`.
//! - An `attribute` that no element has gets a warning.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use minijinja::value::{DynObject, Kwargs, Object, ObjectRepr, Rest, Tuple, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, Error, State, Value, filters};

use super::filters::invalid;
use super::language::{OUTPUT_BYTES_MAX, warn_once};

/// Twice the depth of a document.
pub(super) const DEPTH_MAX: usize = 64;
const INDENT_MAX: usize = 1_024;
/// These print their input.
const PRINTING: &str = "capitalize e escape indent lower pprint safe string title trim upper";
const OTHERS: &str = "abs attr batch bool chain count dictsort first float format groupby int items join last length \
    lines list map max min reject rejectattr replace reverse round select selectattr slice sort split sum tojson \
    unique zip";

/// Prints as it is, also inside a list.
#[derive(Debug)]
struct Keyword(&'static str);

pub(super) fn wrap(environment: &mut Environment<'static>) {
    // Only the environment has the versions of its filters that charge for their work.
    let original = Arc::new(environment.clone());
    for name in [PRINTING, OTHERS].into_iter().flat_map(str::split_whitespace) {
        let original = original.clone();
        environment.add_filter(name, move |state: &mut State<'_, '_>, arguments: Rest<ValueOrKwargs>| {
            let arguments = prepare(state, name, arguments.into_values())?;
            if let Some(filter) = in_template(name, state, &arguments) {
                return filter.call(state, &arguments);
            }
            let mut inner = original.empty_state();
            let result = inner.apply_filter(name, &arguments)?;
            state.consume_fuel(inner.fuel_levels().map_or(0, |(used, _)| used))?;
            Ok(if name == "tojson" { suit_yaml(result.as_str().unwrap_or_default()) } else { result })
        });
    }
    environment.set_formatter(|out, state, value| match value {
        // Strict mode has let this pass, so it is an `if` without `else`.
        _ if value.is_undefined() => Ok(()),
        _ => {
            let spelled = spelled(state, value, 0)?.filter(|_| *state.auto_escape() != AutoEscape::Json);
            minijinja::escape_formatter(out, state, spelled.as_ref().unwrap_or(value))
        }
    });
}

/// The filters that need the template's own state: to call the wrapped filters, or to follow `{% autoescape %}`.
fn in_template(name: &str, state: &State<'_, '_>, arguments: &[Value]) -> Option<Value> {
    Some(match name {
        "map" => Value::from_function(filters::map),
        "e" | "escape" => Value::from_function(filters::escape),
        "join" => Value::from_function(filters::join),
        "format" => Value::from_function(filters::format),
        // The public function takes no count.
        "replace" if *state.auto_escape() != AutoEscape::None && arguments.len() == 3 => {
            Value::from_function(filters::replace)
        }
        _ => return None,
    })
}

fn prepare(state: &mut State<'_, '_>, name: &str, mut arguments: Vec<Value>) -> Result<Vec<Value>, Error> {
    let mut options = Vec::new();
    if let Some(given) = arguments.pop_if(|last| last.is_kwargs()) {
        options.extend(given.try_iter()?.map(|key| (key.to_string(), given.get_item(&key).unwrap_or_default())));
    }
    arguments
        .iter()
        .chain(options.iter().map(|(_, value)| value))
        .try_for_each(|value| ensure_defined(state, value))?;
    let argument = |option: &str, position: Option<usize>| {
        let named = options.iter().find(|(key, _)| key == option).map(|(_, value)| value);
        named.or_else(|| arguments.get(position?)).cloned()
    };
    let attribute = match name {
        "groupby" | "rejectattr" | "selectattr" | "sum" => argument("attribute", Some(1)),
        _ => argument("attribute", (name == "join").then_some(2)),
    };
    let is_optional = argument("default", None).is_some()
        || matches!(arguments.get(2).and_then(Value::as_str), Some("defined" | "undefined"));
    match (name, attribute) {
        ("indent", _) => _ = indentation(argument("width", Some(1)))?,
        ("tojson", _) => ensure_fits(state, &arguments[0], indentation(argument("indent", Some(1)))?)?,
        ("join", Some(attribute)) => {
            arguments[0] = attributes(state, &arguments[0], attribute)?;
            arguments.truncate(2);
            options.retain(|(key, _)| key != "attribute");
        }
        (_, Some(attribute)) if !is_optional => warn_if_absent(state, name, &arguments[0], &attribute),
        _ => {}
    }
    if name == "join" {
        let elements = arguments[0].try_iter()?.map(|element| Ok(spelled(state, &element, 0)?.unwrap_or(element)));
        arguments[0] = elements.collect::<Result<Value, Error>>()?;
    }
    let format = arguments[0].as_str().filter(|_| name == "format").unwrap_or_default().replace("%%", "");
    let positional = arguments.iter_mut().enumerate().map(|(at, value)| (at, "", value));
    for (at, option, value) in
        positional.chain(options.iter_mut().map(|(key, value)| (usize::MAX, key.as_str(), value)))
    {
        let is_printed = match name {
            "format" => at > 0 && !is_numeric_field(&format, at, option),
            "join" => at > 0 && !value.is_none(),
            "replace" => at < 3,
            _ => at == 0 && PRINTING.split(' ').any(|known| known == name),
        };
        if is_printed && let Some(spelled) = spelled(state, value, usize::from(name == "pprint"))? {
            *value = spelled;
        }
    }
    arguments.extend((!options.is_empty()).then(|| Kwargs::from_iter(options).into()));
    Ok(arguments)
}

/// Whether the field of `format` at this position, or with this name, is one such as `%d`.
fn is_numeric_field(format: &str, position: usize, name: &str) -> bool {
    let named = || format.split_once(&format!("%({name})")).map(|(_, rest)| rest);
    let field = format.split('%').nth(position).filter(|field| !field.starts_with('(')).or_else(named);
    field.and_then(|field| field.chars().find(char::is_ascii_alphabetic)).is_some_and(|kind| !"sra".contains(kind))
}

/// Accepts the empty result of an `if` without `else`, as strict mode does.
fn ensure_defined(state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
    if value.kind() == ValueKind::Invalid {
        return Err(invalid(value.to_string()));
    }
    if value.is_undefined() { filters::bool(state, value).map(drop) } else { Ok(()) }
}

/// Charges for all that the value will print, because a list can hold one large value many times.
fn visit(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    state.consume_fuel(1 + value.as_str().map_or(0, str::len) as u64 / 64)?;
    ensure_depth(depth)?;
    ensure_defined(state, value)
}

fn ensure_depth(depth: usize) -> Result<(), Error> {
    if depth > DEPTH_MAX { Err(invalid(format!("the value is nested deeper than {DEPTH_MAX} levels"))) } else { Ok(()) }
}

pub(super) fn ensure_shallow(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    state.consume_fuel(1)?;
    ensure_depth(depth)?;
    let pairs = value.as_object().and_then(DynObject::try_iter_pairs);
    pairs
        .into_iter()
        .flatten()
        .flat_map(<[Value; 2]>::from)
        .try_for_each(|part| ensure_shallow(state, &part, depth + 1))
}

/// A value that prints its booleans and nulls as JSON does. `None` if it has none.
pub(super) fn spelled(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<Option<Value>, Error> {
    visit(state, value, depth)?;
    let kind = value.kind();
    if matches!(kind, ValueKind::None | ValueKind::Bool) {
        let word = if value.is_none() { "null" } else { ["false", "true"][usize::from(value.is_true())] };
        return Ok(Some(if depth == 0 { word.into() } else { Value::from_object(Keyword(word)) }));
    }
    let mut has_changed = false;
    let mut inner =
        |part: Value| Ok::<_, Error>(spelled(state, &part, depth + 1)?.inspect(|_| has_changed = true).unwrap_or(part));
    let rebuilt = if kind == ValueKind::Map {
        let fields = value.try_iter()?.map(|name| Ok((name.clone(), inner(value.get_item(&name)?)?)));
        Value::from_pairs(fields.collect::<Result<Vec<_>, Error>>()?)
    } else if matches!(kind, ValueKind::Seq | ValueKind::Iterable) {
        let parts: Vec<Value> = value.try_iter()?.map(inner).collect::<Result<_, Error>>()?;
        if value.is_tuple() { Tuple::from(parts).into() } else { parts.into() }
    } else {
        return Ok(None);
    };
    Ok(has_changed.then_some(rebuilt))
}

fn indentation(width: Option<Value>) -> Result<usize, Error> {
    let width = width.and_then(|width| usize::try_from(width).ok()).unwrap_or(0);
    if width > INDENT_MAX { Err(invalid(format!("an indentation has at most {INDENT_MAX} spaces"))) } else { Ok(width) }
}

/// `tojson` charges only after it has built its text.
fn ensure_fits(state: &State<'_, '_>, value: &Value, indent: usize) -> Result<(), Error> {
    let (mut pending, mut bytes) = (vec![(value.clone(), 0)], 0);
    while let Some((value, depth)) = pending.pop() {
        visit(state, &value, depth)?;
        bytes += value.as_str().map_or(0, str::len);
        let is_map = value.kind() == ValueKind::Map;
        let has_parts = is_map || matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable);
        for part in has_parts.then(|| value.try_iter()).transpose()?.into_iter().flatten() {
            bytes += 3 + indent * (depth + 1) + part.as_str().filter(|_| is_map).map_or(0, str::len);
            pending.push((if is_map { value.get_item(&part)? } else { part }, depth + 1));
            if bytes > OUTPUT_BYTES_MAX {
                break;
            }
        }
        if bytes > OUTPUT_BYTES_MAX {
            return Err(invalid(format!("the JSON exceeds the limit of {} MiB", OUTPUT_BYTES_MAX >> 20)));
        }
    }
    Ok(())
}

fn attributes(state: &mut State<'_, '_>, list: &Value, attribute: Value) -> Result<Value, Error> {
    Value::from_function(filters::map)
        .call(state, &[list.clone(), Kwargs::from_iter([("attribute", attribute)]).into()])
}

/// Documents may lack a field, so this is no error. `sort` takes several attributes, with commas between them.
fn warn_if_absent(state: &State<'_, '_>, filter: &str, list: &Value, attribute: &Value) {
    for path in attribute.to_string().split(',').map(str::trim) {
        let step = |value: Value, name: &str| match name.parse() {
            Ok(index) => value.get_item_by_index(index),
            Err(_) => value.get_attr(name),
        };
        let lacks = |element| {
            state.consume_fuel(1).is_ok() && path.split('.').try_fold(element, step).unwrap_or_default().is_undefined()
        };
        if list.len() > Some(0) && list.try_iter().is_ok_and(|mut elements| elements.all(lacks)) {
            warn_once(format!("no element has the attribute `{path:.100}` that `{filter}` asks for"));
        }
    }
}

/// Escapes what JSON allows in a string, but YAML forbids or takes for a line break.
fn suit_yaml(json: &str) -> Value {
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

impl Object for Keyword {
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
            assert!(PRINTING.split(' ').chain(OTHERS.split(' ')).any(|wrapped| wrapped == name), "{name}");
        }
    }
}

//! Filters and tests that keep a document's values from becoming syntax of the output.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddr};

use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value, filters};

/// Twice the depth of a document.
const DEPTH_MAX: usize = 64;

pub(super) fn add_to(environment: &mut Environment<'_>) {
    // These built-in filters would write a misspelled field as `null`, or as nothing.
    for (name, builtin) in [
        ("e", Value::from_function(filters::escape)),
        ("escape", Value::from_function(filters::escape)),
        ("indent", Value::from_function(filters::indent)),
        ("pprint", Value::from_function(filters::pprint)),
        ("string", Value::from_function(filters::string)),
        ("join", Value::from_function(filters::join)),
        ("safe", Value::from_function(filters::safe)),
        ("tojson", Value::from_function(filters::tojson)),
    ] {
        environment.add_filter(name, move |state: &mut State<'_, '_>, arguments: Rest<ValueOrKwargs>| {
            let mut arguments = arguments.into_values();
            if let Some(input) = arguments.first_mut() {
                ensure_defined(state, input, 0)?;
                match name {
                    "pprint" | "tojson" => {}
                    "join" => *input = input.try_iter()?.map(spelled_as_json).collect(),
                    _ => *input = spelled_as_json(input.clone()),
                }
            }
            builtin.call(state, &arguments)
        });
    }
    environment.add_filter("nginx", quote_for_nginx);
    environment.add_test("address", is_address);
    environment.set_formatter(|out, state, value| match value {
        // Strict mode has let this pass, so it is an `if` without `else`.
        _ if value.is_undefined() => Ok(()),
        _ => ensure_defined(state, value, 0)
            .and_then(|()| minijinja::escape_formatter(out, state, &spelled_as_json(value.clone()))),
    });
}

/// The text of a string, number or boolean.
pub(super) fn scalar_text(value: &Value) -> Result<String, Error> {
    let kind = value.kind();
    if kind == ValueKind::Bool {
        Ok(value.is_true().to_string())
    } else if matches!(kind, ValueKind::String | ValueKind::Number) {
        Ok(value.to_string())
    } else {
        Err(invalid(format!("expected a string, number or boolean, but the value is {kind}")))
    }
}

pub(super) fn invalid(problem: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidOperation, problem)
}

/// Jinja would print `True` and `None`, as Python does.
fn spelled_as_json(value: Value) -> Value {
    if value.is_none() {
        "null".into()
    } else if value.kind() == ValueKind::Bool {
        value.is_true().to_string().into()
    } else {
        value
    }
}

/// Charges for all that the value will print, because a list can hold one large value many times.
fn ensure_defined(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    state.consume_fuel(1 + value.as_str().map_or(0, str::len) as u64 / 64)?;
    if value.is_undefined() {
        Err(invalid("the value, or a part of it, is undefined"))
    } else if depth > DEPTH_MAX {
        Err(invalid(format!("the value is nested deeper than {DEPTH_MAX} levels")))
    } else if value.kind() == ValueKind::Map {
        value.try_iter()?.try_for_each(|name| ensure_defined(state, &value.get_item(&name)?, depth + 1))
    } else if matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable) {
        value.try_iter()?.try_for_each(|element| ensure_defined(state, &element, depth + 1))
    } else {
        Ok(())
    }
}

/// One parameter of a directive. nginx has no escape for `$`, and would copy a line break into a header.
fn quote_for_nginx(value: &Value) -> Result<String, Error> {
    let text = scalar_text(value)?;
    if let Some(found) = text.chars().find(|character| *character == '$' || character.is_control()) {
        return Err(invalid(format!("nginx cannot quote {found:?}")));
    }
    Ok(format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")))
}

/// An IP address with a port. A name is none, because a proxy refuses its whole configuration if one does not resolve.
fn is_address(value: &Value) -> bool {
    // nginx refuses some valid forms of IPv6: an IPv4 part, a zone, and `::` in the place of a single group.
    let is_plain = |text: &&str| {
        let Some((host, _)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) else { return true };
        !host.contains(['%', '.']) && host.split(':').filter(|group| !group.is_empty()).count() != 7
    };
    let address = value.as_str().filter(is_plain).and_then(|text| text.parse::<SocketAddr>().ok());
    address.is_some_and(|address| address.port() != 0 && address.ip() != Ipv4Addr::BROADCAST)
}

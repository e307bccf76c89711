//! Filters and tests that keep a document's values from becoming syntax of the output.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddr};

use minijinja::value::ValueKind;
use minijinja::{Environment, Error, ErrorKind, Value};

pub(super) fn add_to(environment: &mut Environment<'_>) {
    environment.add_filter("nginx", quote_for_nginx);
    environment.add_test("address", is_address);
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

/// Quotes a value as one parameter of a directive. nginx has no escape for `$`, and would copy a line break into a
/// header.
fn quote_for_nginx(value: &Value) -> Result<String, Error> {
    let text = scalar_text(value)?;
    if let Some(found) = text.chars().find(|character| *character == '$' || character.is_control()) {
        return Err(invalid(format!("nginx cannot quote {found:?}")));
    }
    Ok(format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")))
}

/// Whether the value is an IP address with a port. A host name does not count, because a proxy refuses its whole
/// configuration if one does not resolve.
fn is_address(value: &Value) -> bool {
    let Some(text) = value.as_str() else { return false };
    let Ok(address) = text.parse::<SocketAddr>() else { return false };
    address.port() != 0 && address.ip() != Ipv4Addr::BROADCAST && !is_unusual_ipv6(text)
}

/// nginx refuses some valid forms of IPv6: an IPv4 part, a zone, and `::` in the place of a single group.
fn is_unusual_ipv6(address: &str) -> bool {
    let Some((host, _)) = address.strip_prefix('[').and_then(|rest| rest.split_once(']')) else { return false };
    host.contains(['%', '.']) || host.split(':').filter(|group| !group.is_empty()).count() == 7
}

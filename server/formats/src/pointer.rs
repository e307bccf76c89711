//! Builds JSON pointers, and escapes the field names in them (RFC 6901).

/// The pointer of a field or an element of the value at `pointer`.
pub fn below(pointer: &str, name: &str) -> String {
    if name.contains(['~', '/']) { format!("{pointer}/{}", escape(name)) } else { format!("{pointer}/{name}") }
}

/// The token that names this field.
pub fn escape(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// The field that this token names.
pub fn unescape(token: &str) -> String {
    token.replace("~1", "/").replace("~0", "~")
}

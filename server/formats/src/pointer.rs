//! Escapes field names in JSON pointers (RFC 6901).

/// The token that names this field.
pub fn escape(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// The field that this token names.
pub fn unescape(token: &str) -> String {
    token.replace("~1", "/").replace("~0", "~")
}

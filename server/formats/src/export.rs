//! The lines of an export, such as `{"zone":"au","collection":"users","key":"ann","value":{}}`.

use knot_engine::documents::Scope;
use serde_json::json;

use crate::json::write_text;

/// Formats the lines of one collection.
#[derive(Clone, Debug)]
pub struct LineFormat {
    /// The text before the key, which all lines share.
    prefix: String,
}

impl LineFormat {
    /// The lines name the zone, unless the scope is global.
    #[must_use]
    pub fn new(scope: &Scope, collection: &str) -> Self {
        Self { prefix: line_prefix(scope, collection) }
    }

    /// Appends the line of one document, with its line break. `value` must be compact JSON.
    #[inline(never)]
    pub fn append(&self, text: &mut Vec<u8>, key: &str, value: &[u8]) {
        text.extend_from_slice(self.prefix.as_bytes());
        write_text(key, text);
        text.extend_from_slice(br#","value":"#);
        text.extend_from_slice(value);
        text.extend_from_slice(b"}\n");
    }

    /// Splits a page of an export into its whole lines, and the page that follows them. That page is all that an earlier
    /// release sends.
    #[must_use]
    pub fn split_page<'a>(&self, body: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let has_lines = body.starts_with(self.prefix.as_bytes());
        let last_break = if has_lines { memchr::memrchr(b'\n', body.trim_ascii_end()) } else { None };
        body.split_at(last_break.map_or(0, |at| at + 1))
    }
}

/// The number of whole lines.
#[must_use]
#[inline(never)]
pub fn count_lines(text: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', text).count()
}

/// The text of a line up to its key.
pub(crate) fn line_prefix(scope: &Scope, collection: &str) -> String {
    let zone = match scope {
        Scope::Global => String::new(),
        Scope::Zone(zone) => format!("\"zone\":{},", json!(zone)),
    };
    format!("{{{zone}\"collection\":{},\"key\":", json!(collection))
}

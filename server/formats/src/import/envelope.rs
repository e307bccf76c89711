//! Finds the key and the document in a line of an export, without parsing it.
//!
//! It recognises only the exact form that knot writes, such as `{"collection":"users","key":"ann","value":{"age":3}}`.
//! The parser reads every other line.

use knot_engine::documents::Scope;

use super::input::Problem;
use super::values::{self, is_one_value};
use super::{Entry, Record};

/// A line of JSON Lines that wraps a document, which may yet be invalid.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Envelope<'a> {
    /// See [`Record::line`].
    pub line: u64,
    /// The whole line, without its end.
    pub text: &'a [u8],
    /// See [`Entry::source`].
    pub source: Option<&'a (Scope, String)>,
    /// See [`Entry::key`].
    pub key: &'a str,
    /// The text of the document.
    pub value: &'a [u8],
}

/// How the lines of an import begin.
#[derive(Debug)]
pub(super) struct EnvelopeForm {
    pub(super) source: Option<(Scope, String)>,
    /// The text before the key.
    prefix: Vec<u8>,
}

impl Envelope<'_> {
    /// The record that the parser would have returned for this line.
    #[must_use]
    pub fn parse(&self) -> Record {
        let entry: Result<Entry, Problem> = values::parse(self.text).map(|mut fields| Entry {
            source: self.source.cloned(),
            key: self.key.to_owned(),
            value: Some(fields["value"].take()),
        });
        Record { line: self.line, bytes: self.text.len(), entry }
    }
}

impl EnvelopeForm {
    pub(super) fn new(source: Option<(Scope, String)>) -> Self {
        let mut prefix = match &source {
            Some((scope, collection)) => crate::export::line_prefix(scope, collection).into_bytes(),
            None => br#"{"key":"#.to_vec(),
        };
        prefix.push(b'"');
        Self { source, prefix }
    }

    /// The key and the document's text, if the line has this form.
    pub(super) fn split<'a>(&self, line: &'a [u8]) -> Option<(&'a str, &'a [u8])> {
        let rest = line.strip_prefix(&self.prefix[..])?;
        let (key, rest) = rest.split_at(rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?);
        let value = rest.strip_prefix(br#"","value":"#)?.strip_suffix(b"}")?;

        // Only knot's own exports name a source, and importing those loses nothing.
        let needs_warning = self.source.is_none() && may_be_foreign(value);
        if !value.starts_with(b"{") || !is_one_value(value) || needs_warning {
            return None;
        }
        Some((str::from_utf8(key).ok()?, value))
    }
}

/// Whether a document may have one of the fields that [`losses`](super::losses) looks for.
fn may_be_foreign(value: &[u8]) -> bool {
    const SIGNS: [&[u8]; 4] = [b"$number", b"_attachments", b"_conflicts", br"\u00"];

    let mut starts = memchr::memchr3_iter(b'$', b'_', b'\\', value);
    starts.any(|at| SIGNS.iter().any(|sign| value[at..].starts_with(sign)))
}

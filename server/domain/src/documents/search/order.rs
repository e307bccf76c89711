//! The parameter `order`, such as `due.desc,title`.
//!
//! A document's place in an ordered list is a [`SortKey`]: bytes that compare like the document's fields, followed by
//! its key. The cursor of a page is the sort key of its last document, so it stays valid whatever happens to that
//! document, and on every server.

use data_encoding::BASE32HEX_NOPAD;
use knot_engine::documents::KEY_BYTES_MAX;

use super::attribute::{Attribute, Subject};
use super::scalar::Scalar;
use super::syntax::{Scanner, SyntaxError};

/// With [`TEXT_BYTES_MAX`], this keeps a cursor well within a URL.
const FIELDS_MAX: usize = 4;
/// Strings that agree in this many bytes sort as equal.
const TEXT_BYTES_MAX: usize = 256;
/// Every sort key begins with this much of a hash of the order, so that a cursor of another order is refused.
const TAG_BYTES: usize = 4;
const KEYWORDS: [&str; 4] = ["asc", "desc", "nullsfirst", "nullslast"];
const FORM: &str =
    "write FIELD, optionally .asc or .desc, optionally .nullsfirst or .nullslast, and commas between fields";

#[derive(Clone, Debug)]
pub(crate) struct SortOrder {
    fields: Vec<SortField>,
    tag: [u8; TAG_BYTES],
}

#[derive(Clone, Debug)]
pub(super) struct SortField {
    pub(super) attribute: Attribute,
    pub(super) is_descending: bool,
    pub(super) has_nulls_first: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey(Vec<u8>);

impl SortOrder {
    pub(crate) fn parse(text: &str) -> Result<Self, SyntaxError> {
        Self::scan(&mut Scanner::new("order", text))
    }

    pub(super) fn scan(scanner: &mut Scanner<'_>) -> Result<Self, SyntaxError> {
        let text = scanner.rest();
        let mut fields = Vec::new();
        while fields.is_empty() || scanner.take(',') {
            if fields.len() == FIELDS_MAX {
                let problem = format!("an order has at most {FIELDS_MAX} fields, but another begins");
                return Err(scanner.error(problem, "documents with equal fields are sorted by key"));
            }
            fields.push(SortField::scan(scanner)?);
        }
        scanner.end(FORM)?;

        // No two documents share a key. Later fields would only move a document's position when they change.
        if let Some(at) = fields.iter().position(|field| field.attribute == Attribute::Key) {
            fields.truncate(at + 1);
        }

        let tag = *blake3::hash(text.as_bytes()).as_bytes().first_chunk().expect("a hash is longer than a tag");
        Ok(Self { fields, tag })
    }

    pub(crate) fn key_of(&self, document: Subject<'_>) -> SortKey {
        let mut bytes = self.tag.to_vec();
        for field in &self.fields {
            field.write(document, &mut bytes);
        }
        bytes.extend(document.key.as_bytes());
        SortKey(bytes)
    }

    /// Decodes a cursor. Returns `None` unless it is from a list with this order.
    pub(crate) fn resume(&self, cursor: &str) -> Option<SortKey> {
        BASE32HEX_NOPAD.decode(cursor.as_bytes()).ok().filter(|bytes| bytes.starts_with(&self.tag)).map(SortKey)
    }

    /// Whether the order begins with the document's key.
    pub(crate) fn is_by_key(&self) -> bool {
        self.first_field().attribute == Attribute::Key
    }

    pub(crate) fn is_by_descending_key(&self) -> bool {
        self.is_by_key() && self.first_field().is_descending
    }

    /// The document's key in a sort key of an order [by key](Self::is_by_key).
    pub(crate) fn key_in(&self, key: &SortKey) -> Option<String> {
        Scalar::written_text(&self.first_value(key)?.0)
    }

    pub(super) fn first_field(&self) -> &SortField {
        &self.fields[0]
    }

    pub(super) const fn has_one_field(&self) -> bool {
        self.fields.len() == 1
    }

    /// Splits a sort key into the value of its first field and the rest. The value is what [`Scalar::write`] wrote, and
    /// is empty for null. Returns `None` for a malformed key, which a client can send.
    pub(super) fn first_value<'a>(&self, SortKey(key): &'a SortKey) -> Option<(Vec<u8>, &'a [u8])> {
        let bytes = key.get(TAG_BYTES..)?;
        if let [u8::MIN | u8::MAX, rest @ ..] = bytes {
            return Some((Vec::new(), rest));
        }

        let mask = if self.first_field().is_descending { u8::MAX } else { 0 };
        let mut value: Vec<u8> = bytes.iter().map(|byte| byte ^ mask).collect();
        value.truncate(Scalar::written_length(&value));
        let rest = bytes.get(Scalar::written_length(&value)..)?;
        Some((value, rest))
    }
}

impl SortField {
    /// Reads a field with its options. By default null is the greatest value, so it comes first when descending.
    fn scan(scanner: &mut Scanner<'_>) -> Result<Self, SyntaxError> {
        let attribute = Attribute::parse(scanner, |word| KEYWORDS.contains(&word))?;
        let is_descending = !scanner.take_word("asc") && scanner.take_word("desc");
        let has_nulls_first = scanner.take_word("nullsfirst") || (!scanner.take_word("nullslast") && is_descending);
        Ok(Self { attribute, is_descending, has_nulls_first })
    }

    /// Appends this field's part of a document's sort key.
    fn write(&self, document: Subject<'_>, bytes: &mut Vec<u8>) {
        let start = bytes.len();
        let text_bytes_max = if self.attribute == Attribute::Key { KEY_BYTES_MAX } else { TEXT_BYTES_MAX };
        let is_null = !self.attribute.value_in(document).write(text_bytes_max, bytes);

        if is_null {
            bytes.push(if self.has_nulls_first { u8::MIN } else { u8::MAX });
        } else if self.is_descending {
            // No value's bytes are a prefix of another's, so inverting them reverses their order.
            for byte in &mut bytes[start..] {
                *byte = !*byte;
            }
        }
    }
}

impl SortKey {
    /// Cursors compare like their sort keys. Clients rely on that to notice pages that do not advance.
    pub(crate) fn cursor(&self) -> String {
        BASE32HEX_NOPAD.encode(&self.0)
    }
}

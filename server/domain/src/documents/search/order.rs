//! The parameter `order`, such as `due.desc,title`.
//!
//! A document's place in an ordered list is a [`SortKey`]: bytes that compare like the document's fields, followed by
//! its key. The cursor of a page is the sort key of its last document, so it stays valid whatever happens to that
//! document, and on every server.

use data_encoding::BASE32HEX_NOPAD;
use serde_json::Value;

use super::scalar::Scalar;
use super::syntax::{FieldPath, Scanner, SyntaxError};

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
    pub(super) path: FieldPath,
    pub(super) is_descending: bool,
    pub(super) has_nulls_first: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey(Vec<u8>);

impl SortOrder {
    pub(crate) fn parse(text: &str) -> Result<Self, SyntaxError> {
        let (mut scanner, mut fields) = (Scanner::new("order", text), Vec::new());
        while fields.is_empty() || scanner.take(',') {
            if fields.len() == FIELDS_MAX {
                let problem = format!("an order has at most {FIELDS_MAX} fields, but another begins");
                return Err(scanner.error(problem, "documents with equal fields are sorted by key"));
            }
            let path = scanner.path(|word| KEYWORDS.contains(&word))?;
            let is_descending = !scanner.take_word("asc") && scanner.take_word("desc");
            let has_nulls_first = scanner.take_word("nullsfirst") || (!scanner.take_word("nullslast") && is_descending);
            fields.push(SortField { path, is_descending, has_nulls_first });
        }
        scanner.end(FORM)?;
        let tag = *blake3::hash(text.as_bytes()).as_bytes().first_chunk().expect("a hash is longer than a tag");
        Ok(Self { fields, tag })
    }

    pub(crate) fn key_of(&self, key: &str, document: &Value) -> SortKey {
        let mut bytes = self.tag.to_vec();
        self.fields.iter().for_each(|field| field.write(document, &mut bytes));
        bytes.extend(key.as_bytes());
        SortKey(bytes)
    }

    /// `None` unless `cursor` is from a list with this order.
    pub(crate) fn resume(&self, cursor: &str) -> Option<SortKey> {
        BASE32HEX_NOPAD.decode(cursor.as_bytes()).ok().filter(|bytes| bytes.starts_with(&self.tag)).map(SortKey)
    }

    pub(super) fn first_field(&self) -> &SortField {
        &self.fields[0]
    }

    /// What [`Scalar::write`] wrote for the first field of this key; empty for null. The key may come from a client.
    pub(super) fn first_value(&self, SortKey(key): &SortKey) -> Option<Vec<u8>> {
        let bytes = key.get(TAG_BYTES..)?;
        if let u8::MIN | u8::MAX = *bytes.first()? {
            return Some(Vec::new());
        }
        let mask = if self.first_field().is_descending { u8::MAX } else { 0 };
        let bytes: Vec<u8> = bytes.iter().map(|byte| byte ^ mask).collect();
        bytes.get(..Scalar::written_length(&bytes)).map(<[u8]>::to_vec)
    }
}

impl SortField {
    /// No field's bytes are a prefix of another's, so inverting them reverses their order.
    fn write(&self, document: &Value, bytes: &mut Vec<u8>) {
        let start = bytes.len();
        if !self.path.find(document).map_or(Scalar::Null, Scalar::of).write(TEXT_BYTES_MAX, bytes) {
            return bytes.push(if self.has_nulls_first { u8::MIN } else { u8::MAX });
        }
        if self.is_descending {
            bytes[start..].iter_mut().for_each(|byte| *byte = !*byte);
        }
    }
}

impl SortKey {
    /// Cursors compare like their sort keys. Clients rely on that to notice pages that do not advance.
    pub(crate) fn cursor(&self) -> String {
        BASE32HEX_NOPAD.encode(&self.0)
    }
}

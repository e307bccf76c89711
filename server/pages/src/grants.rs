//! The rows of a form that edit grants. A form holds each grant in its text form, so that edits merge by grant.

use knot_domain::accounts::{Grants, Refusal};

use super::form::Fields;

/// Rows for new grants. Saving the form gives more.
const BLANK_ROWS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct GrantRow {
    pub(crate) access: String,
    pub(crate) collection: String,
    pub(crate) prefix: String,
}

/// The submitted grants, which may be invalid. Prefixes are not trimmed: that would widen them.
pub(crate) fn filled(fields: &Fields) -> Vec<String> {
    let columns = fields.list("grant_collection").into_iter().zip(fields.list("grant_prefix"));
    let text = |((collection, prefix), access): ((&str, &str), &str)| match (collection.trim(), prefix) {
        _ if access == "remove" => None,
        ("", "") => None,
        (collection, "") => Some(format!("{access}:{collection}")),
        (collection, prefix) => Some(format!("{access}:{collection}/{prefix}")),
    };
    columns.zip(fields.list("grant_access")).filter_map(text).collect()
}

pub(crate) fn parse(texts: &[String]) -> Result<Grants, Refusal> {
    texts.iter().map(|text| text.parse()).collect()
}

pub(crate) fn rows(texts: &[String]) -> Vec<GrantRow> {
    let row = |text: &String| {
        let (access, rest) = text.split_once(':').unwrap_or_default();
        let (collection, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        GrantRow { access: access.to_owned(), collection: collection.to_owned(), prefix: prefix.to_owned() }
    };
    texts.iter().map(row).chain(std::iter::repeat_with(GrantRow::default).take(BLANK_ROWS)).collect()
}

//! How a value shows the edits that made it.
//!
//! | The edit with mark 29 | leaves |
//! |---|---|
//! | sets a field, or creates the document | `"m29": true` |
//! | sets the title | `"title": 29` |
//! | appends | `29` in the array `list` |
//! | increments | 4^5 in the counter `n1`, so that one base-4 digit says how often the edit counts |
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.

use std::collections::BTreeMap;

use serde_json::Value;

pub(crate) const LIST: &str = "list";
pub(crate) const TITLE: &str = "title";
/// A field that is no mark. A client sets it between the listing of an edit and its application.
pub(crate) const LATER: &str = "later";
/// A field that is no mark. A renewal puts it into its lease.
pub(crate) const HELD: &str = "held";
/// The number of base-4 digits in one counter, which keeps its total below 2^53.
const DIGITS: u32 = 24;

/// How often a value shows each mark.
pub(crate) type Marks = BTreeMap<u32, u64>;

/// The name of the field that the edit with this mark sets.
pub(crate) fn field(mark: u32) -> String {
    format!("m{mark}")
}

/// The counter's JSON pointer and the amount, for the increment with this mark.
pub(crate) fn increment(mark: u32) -> (String, i64) {
    (format!("/n{}", mark / DIGITS), 1 << (2 * (mark % DIGITS)))
}

/// Counts the marks in all fields of a document.
pub(crate) fn in_document(document: &Value) -> Marks {
    let mut marks = Marks::new();
    for (name, value) in document.as_object().into_iter().flatten() {
        for mark in in_field(name, value) {
            *marks.entry(mark).or_default() += 1;
        }
    }
    marks
}

/// The marks in one field, each as often as the field shows it. The value of `list` may also be one element.
pub(crate) fn in_field(name: &str, value: &Value) -> Vec<u32> {
    if name == LIST || name == TITLE {
        let elements = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        elements.iter().filter_map(|element| u32::try_from(element.as_u64()?).ok()).collect()
    } else if let Some(counter) = number_after('n', name)
        && let Some(total) = value.as_u64()
    {
        in_counter(counter, total)
    } else if let Some(mark) = number_after('m', name)
        && *value == true
    {
        vec![mark]
    } else {
        Vec::new()
    }
}

fn in_counter(counter: u32, total: u64) -> Vec<u32> {
    let mut marks = Vec::new();
    for digit in 0..DIGITS {
        let times = (total >> (2 * digit)) & 3;
        marks.extend((0..times).map(|_| counter * DIGITS + digit));
    }
    marks
}

fn number_after(prefix: char, name: &str) -> Option<u32> {
    name.strip_prefix(prefix)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_tells_how_often_each_edit_counts() {
        let ((pointer, once), (_, twice)) = (increment(29), increment(47));
        let value = json!({ field(3): true, LIST: [7, 8, 7], &pointer[1..]: once + 2 * twice });
        assert_eq!(in_document(&value), Marks::from([(3, 1), (7, 2), (8, 1), (29, 1), (47, 2)]));
    }
}

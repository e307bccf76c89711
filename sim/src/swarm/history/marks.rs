//! How a value shows the edits that made it.
//!
//! | The edit with mark 29 | leaves |
//! |---|---|
//! | sets a field, or creates the document | `"m29": true` |
//! | sets the title | `"title": 29` |
//! | appends | `29` in the array `list` |
//! | increments | 4^5 in the counter `n1`, so that one base-4 digit says how often the edit counts |

use std::collections::BTreeMap;

use serde_json::Value;

pub(crate) const LIST: &str = "list";
pub(crate) const TITLE: &str = "title";
/// The base-4 digits of one counter. They stay below 2^53.
const DIGITS: u32 = 24;

/// How often a value shows each mark.
pub(crate) type Marks = BTreeMap<u32, u64>;

pub(crate) fn field(mark: u32) -> String {
    format!("m{mark}")
}

/// The pointer and the amount.
pub(crate) fn increment(mark: u32) -> (String, i64) {
    (format!("/n{}", mark / DIGITS), 1 << (2 * (mark % DIGITS)))
}

pub(crate) fn of(document: &Value) -> Marks {
    document.as_object().into_iter().flatten().flat_map(|(name, value)| in_field(name, value)).fold(
        Marks::new(),
        |mut marks, mark| {
            *marks.entry(mark).or_default() += 1;
            marks
        },
    )
}

/// Repeats a mark as often as the field shows it. The value of `list` may also be one element.
pub(crate) fn in_field(name: &str, value: &Value) -> Vec<u32> {
    let number = |prefix| name.strip_prefix(prefix).and_then(|number| number.parse::<u32>().ok());
    if name == LIST || name == TITLE {
        let elements = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        elements.iter().filter_map(|element| u32::try_from(element.as_u64()?).ok()).collect()
    } else if let Some((counter, total)) = number('n').zip(value.as_u64()) {
        (0..DIGITS).flat_map(|digit| (0..total >> (2 * digit) & 3).map(move |_| counter * DIGITS + digit)).collect()
    } else {
        number('m').filter(|_| *value == true).into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_tells_how_often_each_edit_counts() {
        let ((pointer, once), (_, twice)) = (increment(29), increment(47));
        let value = json!({ field(3): true, LIST: [7, 8, 7], &pointer[1..]: once + 2 * twice });
        assert_eq!(of(&value), Marks::from([(3, 1), (7, 2), (8, 1), (29, 1), (47, 2)]));
    }
}

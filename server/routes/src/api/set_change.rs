//! The change of a set in a request, such as `roles`, `add_roles` and `remove_roles`.

use std::collections::BTreeSet;

use knot_domain::accounts::Refusal;

/// A request either replaces the set by `whole`, or adds and removes single elements.
pub(super) struct SetChange<T> {
    /// The name of the set in the request, for error messages.
    pub(super) field: &'static str,
    pub(super) whole: Option<BTreeSet<T>>,
    pub(super) add: BTreeSet<T>,
    pub(super) remove: BTreeSet<T>,
}

impl<T: Clone + Ord> SetChange<T> {
    /// Returns the new set, or `None` if the request does not name it.
    pub(super) fn apply(self, old: &BTreeSet<T>) -> Result<Option<BTreeSet<T>>, Refusal> {
        let Self { field, whole, add, remove } = self;
        let invalid = |why: String| Err(Refusal::Invalid { field, why });
        if add.is_empty() && remove.is_empty() {
            Ok(whole)
        } else if whole.is_some() {
            invalid(format!("it cannot be combined with `add_{field}` or `remove_{field}`"))
        } else if !add.is_disjoint(&remove) {
            invalid("the request adds and removes the same element".to_owned())
        } else {
            Ok(Some(old.difference(&remove).cloned().chain(add).collect()))
        }
    }
}

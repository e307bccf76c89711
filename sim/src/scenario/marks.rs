//! The coverage marks of all crates that a run can execute.

use knot_engine::marks::{self, Mark};

/// Every mark: those of the engine, and with level 2 those of the driver, the store and the leaves.
pub(crate) fn all() -> impl Iterator<Item = &'static Mark> {
    marks::MARKS.iter().chain(marks::UPKEEP).chain(of_servers())
}

/// The marks that only whole servers have.
pub(crate) fn of_servers() -> impl Iterator<Item = &'static Mark> {
    #[cfg(feature = "l2")]
    return knot_server::simulated::MARKS.into_iter().flatten();
    #[cfg(not(feature = "l2"))]
    std::iter::empty()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_marks_share_a_name() {
        let mut names = BTreeSet::new();
        for mark in all() {
            assert!(names.insert(mark.name), "{} is listed twice", mark.name);
        }
    }
}

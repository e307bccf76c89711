//! Splits a document's history into the changes that a revert undoes and those that it keeps.
//!
//! The server can build the value of any *version*: a set of changes that includes its own ancestors. A [`Plan`] starts
//! at the greatest version without an undone change. Each kept change that builds on an undone one is a [`Step`].
//!
//! ```text
//!  a --- b --- X --- c --- Y --- d       X and Y are undone
//!         \               /
//!          `----- e -----'               start: a, b, e      steps: c, d
//! ```

use std::collections::{BTreeMap, BTreeSet};

use knot_api::documents::RecordedChange;
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;

use super::report::Problem;

/// What `--by` calls the author of a change that names no user, as the audit log does.
const ADMIN_TOKEN: &str = "admin.token";

/// The hashes of a version's latest changes. Empty before the document's creation.
pub(super) type Heads = BTreeSet<String>;

pub(super) struct History {
    /// Parents first, without quarantined changes.
    pub(super) changes: Vec<RecordedChange>,
    pub(super) is_trimmed: bool,
}

/// How to compute a document's value without the undone changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) start: Heads,
    pub(super) steps: Vec<Step>,
    /// The change of a step is concurrent with another one, so its value may have lost a conflict and not show.
    pub(super) has_concurrent_step: bool,
    /// Its deadline has deleted the document. The plan undoes that too.
    pub(super) is_expired: bool,
}

/// Two versions that differ by one kept change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) before: Heads,
    pub(super) after: Heads,
}

impl History {
    /// `None` if there is nothing to undo.
    pub(super) fn plan(&self, to_ms: i64, by: Option<&str>) -> Result<Option<Plan>, Problem> {
        let is_later = |change: &RecordedChange| change.time > to_ms;
        let is_selected = |change: &RecordedChange| by.is_none_or(|user| is_by(change, user));
        // The trimmed changes have no times any more. A kept change that is early enough descends from them all.
        if self.is_trimmed && self.changes.iter().all(is_later) {
            let begins = self.changes.iter().map(|change| change.time).min().unwrap_or_default();
            return Err(Problem::Trimmed { begins: rfc3339(Wall(begins)) });
        }
        self.ensure_ordered(to_ms, is_selected)?;
        if !self.changes.iter().any(|change| is_later(change) && is_selected(change)) {
            return Ok(None);
        }
        let mut current = Heads::new();
        self.changes.iter().for_each(|change| advance(&mut current, change));
        let is_final_expiry = |change: &RecordedChange| change.expired && current.contains(&change.hash);
        let is_undone = |change: &RecordedChange| is_later(change) && (is_selected(change) || is_final_expiry(change));

        // A depth counts the undone changes on the longest path to a change. Sorting by it keeps parents first, and puts
        // a kept change before the deeper undone ones that it has not seen, which could otherwise hide its value.
        let (mut depths, mut sorted) = (BTreeMap::<&str, usize>::new(), Vec::new());
        for change in &self.changes {
            let parents = change.deps.iter().filter_map(|parent| depths.get(parent.as_str()));
            let depth = parents.max().copied().unwrap_or(0) + usize::from(is_undone(change));
            depths.insert(&change.hash, depth);
            sorted.push((depth, change));
        }
        sorted.sort_by_key(|(depth, change)| (*depth, !is_undone(change)));

        let (mut plan, mut heads) = (Plan::default(), Heads::new());
        plan.is_expired = self.changes.iter().any(is_final_expiry);
        for (depth, change) in sorted {
            let before = (depth > 0 && !is_undone(change)).then(|| heads.clone());
            advance(&mut heads, change);
            if let Some(before) = before {
                plan.has_concurrent_step |= heads.len() > 1;
                plan.steps.push(Step { before, after: heads.clone() });
            } else if depth == 0 {
                advance(&mut plan.start, change);
            }
        }
        Ok(Some(plan))
    }

    /// Fails if a change from before the time builds on one from after it. One of two clocks was wrong then, and nothing
    /// tells which. That does not matter unless a selected change may be later.
    fn ensure_ordered(&self, to_ms: i64, is_selected: impl Fn(&RecordedChange) -> bool) -> Result<(), Problem> {
        // The times of the later changes and of their descendants.
        let mut maybe_later = BTreeMap::<&str, i64>::new();
        let (mut disorder, mut matters) = (None, false);
        for change in &self.changes {
            let parent_ms = change.deps.iter().filter_map(|parent| maybe_later.get(parent.as_str()).copied()).max();
            if change.time > to_ms || parent_ms.is_some() {
                maybe_later.insert(&change.hash, change.time);
                matters |= is_selected(change);
            }
            disorder =
                disorder.or(parent_ms.filter(|_| change.time <= to_ms).map(|parent_ms| (parent_ms, change.time)));
        }
        match disorder.filter(|_| matters) {
            Some((first, second)) => {
                Err(Problem::Clocks { first: rfc3339(Wall(first)), second: rfc3339(Wall(second)) })
            }
            None => Ok(()),
        }
    }
}

/// `None` for an expiry.
pub(super) fn author(change: &RecordedChange) -> Option<&str> {
    (!change.expired).then(|| change.editor_name.as_deref().or(change.editor.as_deref()).unwrap_or(ADMIN_TOKEN))
}

pub(super) fn is_by(change: &RecordedChange, user: &str) -> bool {
    change.editor.as_deref() == Some(user)
        || author(change).is_some_and(|name| name.to_lowercase() == user.to_lowercase())
}

fn advance(heads: &mut Heads, change: &RecordedChange) {
    heads.retain(|head| !change.deps.contains(head));
    heads.insert(change.hash.clone());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From hash, parents, time and user. Each hash is one letter.
    fn history(rows: &[(&str, &str, i64, &str)]) -> History {
        let change = |(hash, parents, time, user): &(&str, &str, i64, &str)| {
            let mut change = RecordedChange::default();
            (change.hash, change.deps) = ((*hash).to_owned(), heads(parents).into_iter().collect());
            (change.time, change.editor) = (*time, Some((*user).to_owned()));
            change
        };
        History { changes: rows.iter().map(change).collect(), is_trimmed: false }
    }

    fn heads(letters: &str) -> Heads {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn times_that_fall_matter_only_across_the_chosen_time() {
        let found = history(&[("a", "", 10, "ann"), ("b", "a", 40, "bob"), ("c", "b", 20, "cy"), ("d", "c", 50, "cy")]);
        for (to_ms, by, start) in [(15, None, "a"), (40, None, "c"), (15, Some("cy"), "b")] {
            assert_eq!(found.plan(to_ms, by).unwrap().unwrap().start, heads(start), "{to_ms} {by:?}");
        }
        for by in [None, Some("bob"), Some("cy")] {
            assert!(matches!(found.plan(30, by), Err(Problem::Clocks { .. })), "{by:?}");
        }
        assert_eq!(found.plan(30, Some("ann")), Ok(None));
    }

    #[test]
    fn a_kept_change_comes_before_the_undone_ones_that_it_has_not_seen() {
        let found = history(&[("a", "", 1, "bob"), ("x", "a", 5, "ann"), ("y", "x", 6, "ann"), ("c", "x", 7, "bob")]);
        let steps = vec![Step { before: heads("x"), after: heads("c") }];
        assert_eq!(found.plan(2, Some("Ann")), Ok(Some(Plan { start: heads("a"), steps, ..Plan::default() })));
    }
}

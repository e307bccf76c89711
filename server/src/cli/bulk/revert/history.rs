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
    /// The changes that are not in quarantine, with parents before their children.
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
    /// The document's deadline has deleted it. The plan undoes that too.
    pub(super) is_expired: bool,
}

/// Two versions that differ by one kept change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) before: Heads,
    pub(super) after: Heads,
}

/// Decides which changes of one document a revert undoes.
struct Criteria<'a> {
    to_ms: i64,
    by: Option<&'a str>,
    /// The document's current version.
    current: Heads,
}

/// A change, and its position relative to the undone changes.
struct RankedChange<'a> {
    change: &'a RecordedChange,
    is_undone: bool,
    /// The greatest number of undone changes on a path to this change, including itself.
    depth: usize,
}

impl History {
    /// Plans to undo the changes after `to_ms`, or only those of the user `by`. Returns `None` if there are none.
    pub(super) fn plan(&self, to_ms: i64, by: Option<&str>) -> Result<Option<Plan>, Problem> {
        self.ensure_reaches(to_ms)?;
        self.ensure_ordered(to_ms, by)?;
        if !self.changes.iter().any(|change| change.time > to_ms && matches_author(change, by)) {
            return Ok(None);
        }

        let criteria = Criteria { to_ms, by, current: self.current_heads() };
        let is_expired = self.changes.iter().any(|change| criteria.is_final_expiry(change));
        let mut plan = Plan { is_expired, ..Plan::default() };

        let mut heads = Heads::new();
        for RankedChange { change, is_undone, depth } in self.sorted_by_depth(&criteria) {
            if is_undone {
                advance(&mut heads, change);
            } else if depth == 0 {
                advance(&mut heads, change);
                advance(&mut plan.start, change);
            } else {
                let before = heads.clone();
                advance(&mut heads, change);
                plan.has_concurrent_step |= heads.len() > 1;
                plan.steps.push(Step { before, after: heads.clone() });
            }
        }
        Ok(Some(plan))
    }

    fn current_heads(&self) -> Heads {
        let mut heads = Heads::new();
        for change in &self.changes {
            advance(&mut heads, change);
        }
        heads
    }

    /// Sorts the changes by [`RankedChange::depth`], with the undone ones first within a depth. In the module's
    /// example, `a`, `b` and `e` have depth 0, `X` and `c` have 1, and `Y` and `d` have 2.
    ///
    /// Parents stay before their children. A kept change also comes before the deeper undone changes that are
    /// concurrent with it, which could otherwise win a conflict and hide its value.
    fn sorted_by_depth(&self, criteria: &Criteria<'_>) -> Vec<RankedChange<'_>> {
        let mut depths = BTreeMap::<&str, usize>::new();
        let mut sorted = Vec::new();
        for change in &self.changes {
            let is_undone = criteria.is_undone(change);
            let parents = change.deps.iter().filter_map(|parent| depths.get(parent.as_str()));
            let depth = parents.max().copied().unwrap_or(0) + usize::from(is_undone);
            depths.insert(&change.hash, depth);
            sorted.push(RankedChange { change, is_undone, depth });
        }

        sorted.sort_by_key(|ranked| (ranked.depth, !ranked.is_undone));
        sorted
    }

    /// Fails if changes after `to_ms` may have been trimmed.
    fn ensure_reaches(&self, to_ms: i64) -> Result<(), Problem> {
        // The trimmed changes have no times any more. A remaining change that is early enough descends from them all.
        if self.is_trimmed && self.changes.iter().all(|change| change.time > to_ms) {
            let begins = self.changes.iter().map(|change| change.time).min().unwrap_or_default();
            return Err(Problem::Trimmed { begins: rfc3339(Wall(begins)) });
        }
        Ok(())
    }

    /// Fails if a change from before the time builds on one from after it. One of two clocks was wrong then, and
    /// nothing tells which. That does not matter unless a change of a selected author may be later.
    fn ensure_ordered(&self, to_ms: i64, by: Option<&str>) -> Result<(), Problem> {
        // The times of the later changes and of their descendants.
        let mut maybe_later = BTreeMap::<&str, i64>::new();
        let mut first_inversion = None;
        let mut affects_revert = false;
        for change in &self.changes {
            let parent_ms = change.deps.iter().filter_map(|parent| maybe_later.get(parent.as_str()).copied()).max();
            let is_later = change.time > to_ms;
            if is_later || parent_ms.is_some() {
                maybe_later.insert(&change.hash, change.time);
                affects_revert |= matches_author(change, by);
            }

            if !is_later && let Some(parent_ms) = parent_ms {
                first_inversion.get_or_insert((parent_ms, change.time));
            }
        }

        if affects_revert && let Some((parent_ms, child_ms)) = first_inversion {
            return Err(Problem::Clocks { first: rfc3339(Wall(parent_ms)), second: rfc3339(Wall(child_ms)) });
        }
        Ok(())
    }
}

impl Criteria<'_> {
    fn is_undone(&self, change: &RecordedChange) -> bool {
        change.time > self.to_ms && (matches_author(change, self.by) || self.is_final_expiry(change))
    }

    /// Whether the change is an expiry on which no other change builds.
    fn is_final_expiry(&self, change: &RecordedChange) -> bool {
        change.expired && self.current.contains(&change.hash)
    }
}

/// Without `--by`, every author matches.
fn matches_author(change: &RecordedChange, by: Option<&str>) -> bool {
    by.is_none_or(|user| is_by(change, user))
}

/// Returns the name of the change's author, or else the id. An expiry has no author.
pub(super) fn author(change: &RecordedChange) -> Option<&str> {
    if change.expired {
        return None;
    }
    Some(change.editor_name.as_deref().or(change.editor.as_deref()).unwrap_or(ADMIN_TOKEN))
}

pub(super) fn is_by(change: &RecordedChange, user: &str) -> bool {
    change.editor.as_deref() == Some(user)
        || author(change).is_some_and(|name| name.to_lowercase() == user.to_lowercase())
}

/// Adds a change to a version.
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

//! Every short history over small alphabets of edits.
//!
//! A *pattern* says which earlier edits each edit has seen. Patterns that differ only in the names of replicas or in the
//! order of concurrent edits count once. A history is a pattern with one letter for each edit.
//!
//! For each history, the model judges what each author read and what a replica with all changes reads. That reading must
//! be equal in the opposite order of arrival, with a snapshot at any cut, and with a pruning before each change. Each
//! edit is also made from a snapshot; if that gives another change, the search follows both.
//!
//! Snapshots take most of the time. Up to the fourth edit, the search takes each one at every time and in both orders,
//! and edits from each. With the fifth edit, it takes only those at cuts that no earlier snapshot covers.
//!
//! A *letter* is one edit of an alphabet. A *cut* is a prefix of the changes that a snapshot can replace. A pattern is
//! a list of *turns*: in `[(0, 0b00), (1, 0b00), (0, 0b11)]`, replicas 0 and 1 edit concurrently, and then replica 0
//! edits after seeing both.
//!
//! The search is depth first. `extend` picks the next turn and letter, `try_edit` turns the letter into a change, and
//! `check` judges the longer history, which `extend` then continues.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{Actor, Authored, Cut, Edit};
use serde_json::{Value, json};

use super::board::{Kind, item};
use super::holder::{LoggedDocument, actor, wrong};
use super::{Model, Reading, Rejection, describe};
use crate::draw::Draw;

/// The length of the longest histories in the full search, not counting the write of the start.
pub const EDITS_MAX: usize = 5;
const REPLICAS: usize = 3;

/// A document that all replicas hold at first, and the edits to try: each a kind and the element that it picks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Alphabet {
    /// Selects the alphabet on the command line, and seeds its sample.
    pub name: &'static str,
    start: Option<Value>,
    letters: Vec<(Kind, usize)>,
}

/// The alphabets that together make up the full search.
pub fn alphabets() -> Vec<Alphabet> {
    use Kind::*;

    let items = || json!({"items": [item("ann"), item("cy")]});
    vec![
        alphabet("swaps", items(), &[(SwapItem, 0), (Promote, 0), (MoveItem, 0)]),
        alphabet("moves", items(), &[(MoveItem, 0), (Vote, 0), (RemoveItem, 0)]),
        alphabet("replacements", items(), &[(ReplaceItem, 0), (Promote, 0), (PutWithoutItem, 0)]),
        alphabet("puts", items(), &[(PutRotated, 0), (PutPromoted, 0), (PutItem, 0)]),
        alphabet("appends", json!({"tags": []}), &[(AppendMilk, 0), (PutMilk, 0), (RemoveTag, 0), (ReplaceTag, 0)]),
        alphabet("arrays", json!({}), &[(SetTags, 0), (SetTags, 1), (PutMilk, 0), (MoveTag, 0), (RemoveTag, 0)]),
        alphabet("objects", json!({}), &[(SetMeta, 0), (EditMeta, 1), (DropMeta, 0), (ShrinkMeta, 0), (Keep, 0)]),
        alphabet("counters", json!({}), &[(Visit, 0), (SetVisits, 0), (SetVisits, 1), (DropVisits, 0)]),
        alphabet("documents", Value::Null, &[(Owner, 0), (State, 0), (Delete, 0), (Visit, 0), (Keep, 0)]),
        // The second and third edit write the values that the deleted document had.
        alphabet("recreation", json!({"owner": 2, "state": 3}), &[(Owner, 0), (State, 0), (Delete, 0)]),
        alphabet("rows", json!({"rows": [{"cells": []}]}), &[(PutRow, 0), (AddCell, 0), (CopyRow, 0)]),
    ]
}

/// If `start` is not an object, the document does not exist at first.
fn alphabet(name: &'static str, start: Value, letters: &[(Kind, usize)]) -> Alphabet {
    Alphabet { name, start: Some(start).filter(Value::is_object), letters: letters.to_vec() }
}

/// What a search has covered.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Tally {
    /// The histories that were checked, of every length.
    pub histories: u64,
    /// Replicas with a snapshot whose reads were compared.
    pub snapshots: u64,
    /// Failed histories. The search does not extend them.
    pub failed: u64,
    /// The shortest few, as their length and a description.
    pub failures: Vec<(usize, String)>,
}

const FAILURES_MAX: usize = 40;

/// Tries all histories of up to `edits` edits. With `sample`, a seed and a share per thousand, each edit after the second
/// is tried only with that probability.
pub fn run(alphabet: &Alphabet, edits: usize, sample: Option<(u64, u64)>) -> Tally {
    let sample = sample.map(|(seed, per_mille)| (Draw::new(seed, alphabet.name), per_mille));
    let actors = (0..REPLICAS).map(actor).collect();
    let mut search = Search { alphabet, actors, sample, tally: Tally::default() };
    let empty =
        History { writes: Vec::new(), model: Model::default(), observer: LoggedDocument::new(), restarted: Vec::new() };
    match &alphabet.start {
        Some(start) => {
            let actor = actor(0);
            let copies = vec![LoggedDocument::new()];
            let author = Author { actor, seen: Vec::new(), reading: Reading::default(), copies };
            search.try_edit(&empty, &author, &Edit::Put(start.clone()), &Patterns::up_to(edits));
        }
        None => search.extend(&empty, &Patterns::up_to(edits)),
    }
    search.tally
}

/// An edit's replica, and the earlier edits that it has seen as bits.
type Turn = (usize, usize);

/// A tree of patterns, so that histories share the work for their prefixes.
#[derive(Debug, Default)]
struct Patterns(BTreeMap<Turn, Patterns>);

impl Patterns {
    fn up_to(edits: usize) -> Self {
        let mut tree = Self::default();
        let mut level = vec![Vec::new()];
        let mut levels = Vec::new();
        for _ in 0..edits {
            level = level.iter().flat_map(|pattern| continuations(pattern)).collect();
            levels.push(level.clone());
        }

        // Longest first, because their prefixes cover most shorter patterns.
        let mut known = BTreeSet::new();
        for pattern in levels.iter().rev().flatten() {
            if !known.contains(&shape(pattern)) {
                known.extend((1..=pattern.len()).map(|length| shape(&pattern[..length])));
                pattern.iter().fold(&mut tree, |node, turn| node.0.entry(*turn).or_default());
            }
        }
        tree
    }
}

/// All patterns that extend `pattern` by one turn, of a replica that has edited or of the next new one. A replica sees
/// its own edits, and with each edit all that this edit has seen.
fn continuations(pattern: &[Turn]) -> Vec<Vec<Turn>> {
    let used_replicas = pattern.iter().map(|(replica, _)| replica + 1).max().unwrap_or(0);
    let replicas = (used_replicas + 1).min(REPLICAS);
    let turns = (0..replicas).flat_map(|replica| (0..1 << pattern.len()).map(move |seen| (replica, seen)));
    let is_possible = |(replica, seen): &Turn| {
        let mut earlier = pattern.iter().enumerate();
        earlier.all(|(at, (author, past))| if has_edit(*seen, at) { has_all(*seen, *past) } else { author != replica })
    };
    turns.filter(is_possible).map(|turn| [pattern, &[turn]].concat()).collect()
}

/// Whether a set of edits, given as bits, has the edit with this number.
const fn has_edit(set: usize, edit: usize) -> bool {
    (set >> edit) & 1 == 1
}

const fn has_all(set: usize, subset: usize) -> bool {
    set & subset == subset
}

/// The canonical form that equivalent patterns share: the least happens-before matrix over all causal orders of the
/// edits.
fn shape(pattern: &[Turn]) -> Vec<bool> {
    least_matrix(pattern, &[])
}

/// The least matrix over the causal orders that begin with the edits in `order`.
fn least_matrix(pattern: &[Turn], order: &[usize]) -> Vec<bool> {
    let seen_by = |edit: usize| pattern[edit].1;
    let placed: usize = order.iter().fold(0, |placed, edit| placed | 1 << edit);
    let next_edits = (0..pattern.len()).filter(|edit| !has_edit(placed, *edit) && has_all(placed, seen_by(*edit)));
    if let Some(least) = next_edits.map(|edit| least_matrix(pattern, &[order, &[edit]].concat())).min() {
        return least;
    }

    // The order is complete. Each row says which edits one edit has seen.
    let mut matrix = Vec::new();
    for one in order {
        matrix.extend(order.iter().map(|other| has_edit(seen_by(*one), *other)));
    }
    matrix
}

struct Search<'a> {
    alphabet: &'a Alphabet,
    actors: Vec<Actor>,
    sample: Option<(Draw, u64)>,
    tally: Tally,
}

#[derive(Clone)]
struct Write<'a> {
    change: &'a Authored,
    edit: &'a Edit,
    /// The numbers of all writes that it has seen.
    seen: &'a [usize],
}

struct History<'a> {
    /// Includes the write of the alphabet's start.
    writes: Vec<Write<'a>>,
    model: Model,
    /// A replica that has received all changes in order.
    observer: LoggedDocument,
    /// Copies of the observer, each restarted from a snapshot at some earlier time.
    restarted: Vec<LoggedDocument>,
}

/// A replica that is about to edit.
struct Author {
    actor: Actor,
    seen: Vec<usize>,
    reading: Reading,
    /// The replica with its whole history, and a copy restarted from each snapshot.
    copies: Vec<LoggedDocument>,
}

impl Search<'_> {
    /// Tries each letter at each turn with which `patterns` continues `history`.
    fn extend(&mut self, history: &History<'_>, patterns: &Patterns) {
        let start_writes = usize::from(self.alphabet.start.is_some());
        let length = history.writes.len() - start_writes;
        for ((replica, seen), rest) in &patterns.0 {
            let mut letters = self.alphabet.letters.clone();
            if let Some((draw, per_mille)) = self.sample.as_mut()
                && length >= 2
            {
                letters.retain(|_| draw.chance(*per_mille));
            }
            if letters.is_empty() {
                continue;
            }

            // Turn the bits into numbers of writes. Every replica has seen the start.
            let seen =
                (0..start_writes).chain((0..length).filter(|at| has_edit(*seen, *at)).map(|at| at + start_writes));
            let author = match self.author(history, *replica, seen.collect()) {
                Ok(author) => author,
                Err(rejection) => return self.fail(&history.writes, rejection),
            };
            for (kind, pick) in letters {
                if let Some(edit) = kind.edit(pick, length + 1, author.reading.value.as_ref()) {
                    self.try_edit(history, &author, &edit, rest);
                }
            }
        }
    }

    fn is_longest(&self, writes: usize) -> bool {
        writes >= EDITS_MAX + usize::from(self.alphabet.start.is_some())
    }

    /// Builds the state of `replica` from the writes that it has `seen`.
    fn author(&self, history: &History<'_>, replica: usize, seen: Vec<usize>) -> Result<Author, Rejection> {
        let changes: Vec<&Authored> = seen.iter().map(|write| history.writes[*write].change).collect();
        let mut whole = LoggedDocument::new().load(&changes)?;
        let reading = whole.read();
        let mut copies = vec![whole.clone()];

        // The last edit of a longest history is made only from the latest snapshot, to save time.
        let cuts_max = if self.is_longest(history.writes.len() + 1) { 1 } else { usize::MAX };
        for cut in whole.cuts().iter().take(cuts_max) {
            copies.extend(whole.snapshot(cut, &changes)?.map(|[_, resumed]| resumed));
        }
        Ok(Author { actor: self.actors[replica].clone(), seen, reading, copies })
    }

    /// Applies `edit` to each copy of the author, and continues the search with each distinct change.
    fn try_edit(&mut self, history: &History<'_>, author: &Author, edit: &Edit, rest: &Patterns) {
        let mut changes = Vec::new();
        for copy in &author.copies {
            match copy.clone().edit(&author.actor, &author.reading, edit) {
                Ok(change) if changes.contains(&change) => {}
                Ok(change) => changes.push(change),
                Err(rejection) => return self.fail(&history.writes, rejection),
            }
        }

        for change in &changes {
            // If the edit has made no change, the model must agree that there was nothing to change.
            let Some(change) = change else {
                if let Err(rejection) = history.model.clone().unchanged(&author.seen, &author.reading, edit) {
                    self.fail(&history.writes, rejection);
                }
                continue;
            };
            self.tally.histories += 1;
            let writes = [&history.writes[..], &[Write { change, edit, seen: &author.seen }]].concat();
            match self.check(history, writes.clone(), &author.reading) {
                Ok(longer) => self.extend(&longer, rest),
                Err(rejection) => self.fail(&writes, rejection),
            }
        }
    }

    /// Checks `writes`, which are `shorter` and one more. The author of that one has read `before`.
    fn check<'a>(
        &mut self,
        shorter: &History<'_>,
        writes: Vec<Write<'a>>,
        before: &Reading,
    ) -> Result<History<'a>, Rejection> {
        let Write { change, edit, seen } = writes[writes.len() - 1];
        let Some(mut observer) = shorter.observer.clone().receive(change)? else {
            return wrong("a change lacks its dependencies".to_owned());
        };
        let reading = observer.read();
        let mut model = shorter.model.clone();
        model.write(seen, before, edit)?;
        model.read(&(0..writes.len()).collect::<Vec<_>>(), &reading)?;
        check_equal_puts(&writes, &reading)?;

        // The replicas that restarted from earlier snapshots must read the same after the new change.
        let mut restarted = Vec::new();
        for earlier in &shorter.restarted {
            restarted.extend(earlier.clone().receive(change)?);
        }
        for earlier in &mut restarted {
            self.tally.snapshots += 1;
            earlier.expect(&reading, "after an earlier snapshot")?;
        }

        // So must a snapshot that is taken now. One at a new cut joins those replicas for the longer histories.
        let changes: Vec<&Authored> = writes.iter().map(|write| write.change).collect();
        let is_longest = self.is_longest(writes.len());
        for cut in observer.cuts() {
            let is_covered = restarted.iter().any(|earlier| earlier.cut == cut.changes());
            if is_covered && is_longest {
                continue;
            }
            let resumed = self.check_snapshot(&observer, &changes, &cut, &reading)?;
            if !is_covered {
                restarted.extend(resumed);
            }
        }

        // Only concurrent changes make a pruning differ from a snapshot.
        let opposite = opposite_order(&writes);
        if opposite != changes {
            let mut other = LoggedDocument::new().load(&opposite)?;
            other.expect(&reading, "in the opposite order")?;
            #[cfg(feature = "self-checks")]
            for order in [&changes, &opposite] {
                LoggedDocument::load_in_pages(order)?.expect(&reading, "in pages")?;
            }
            for cut in if is_longest { Vec::new() } else { other.cuts() } {
                self.check_snapshot(&other, &opposite, &cut, &reading)?;
            }
        }
        Ok(History { writes, model, observer, restarted })
    }

    /// Returns the replica that restarts from the snapshot.
    fn check_snapshot(
        &mut self,
        replica: &LoggedDocument,
        changes: &[&Authored],
        cut: &Cut,
        reading: &Reading,
    ) -> Result<Option<LoggedDocument>, Rejection> {
        let Some([mut compacted, mut resumed]) = replica.snapshot(cut, changes)? else { return Ok(None) };
        self.tally.snapshots += 1;
        compacted.expect(reading, "after compacting")?;
        resumed.expect(reading, "after a restart from a snapshot")?;
        Ok(Some(resumed))
    }

    fn fail(&mut self, writes: &[Write<'_>], rejection: Rejection) {
        let mut text = match rejection {
            Rejection::Wrong(why) => why,
            Rejection::TooLarge | Rejection::Undecided => "the model cannot decide".to_owned(),
        };
        if !text.contains('\n') {
            let line = |(at, write): (usize, &Write<'_>)| {
                format!("\n  #{at} after {:?}: {}", write.seen, describe(write.edit))
            };
            text.extend(writes.iter().enumerate().map(line));
        }

        self.tally.failed += 1;
        let failures = &mut self.tally.failures;
        failures.insert(failures.partition_point(|(length, _)| *length <= writes.len()), (writes.len(), text));
        failures.truncate(FAILURES_MAX);
    }
}

/// Law 8: if the latest writes put one body on one state, the document reads as that body.
fn check_equal_puts(writes: &[Write<'_>], reading: &Reading) -> Result<(), Rejection> {
    let last = &writes[writes.len() - 1];
    let Edit::Put(body) = last.edit else { return Ok(()) };
    let mut concurrent = writes.iter().enumerate().filter(|(at, _)| !last.seen.contains(at));
    let applies = concurrent.all(|(_, write)| write.seen == last.seen && write.edit == last.edit);
    if applies && reading.value.as_ref() != Some(body) {
        wrong(format!("equal PUTs read as {reading}"))
    } else {
        Ok(())
    }
}

/// The causal order that always takes the latest possible write.
fn opposite_order<'a>(writes: &[Write<'a>]) -> Vec<&'a Authored> {
    let mut order = Vec::new();
    let is_ready =
        |order: &[usize], at: &usize| !order.contains(at) && writes[*at].seen.iter().all(|w| order.contains(w));
    while let Some(next) = (0..writes.len()).rfind(|at| is_ready(&order, at)) {
        order.push(next);
    }
    order.into_iter().map(|at| writes[at].change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// There are 1, 2, 5, 16 and 63 partial orders of one to five elements. Those with four concurrent edits need a
    /// fourth replica: one of size four, and eight of size five.
    #[test]
    fn every_pattern_occurs() {
        fn collect(tree: &Patterns, pattern: &[Turn], shapes: &mut BTreeSet<Vec<bool>>) {
            for (turn, rest) in &tree.0 {
                let longer = [pattern, &[*turn]].concat();
                shapes.insert(shape(&longer));
                collect(rest, &longer, shapes);
            }
        }
        let mut shapes = BTreeSet::new();
        collect(&Patterns::up_to(EDITS_MAX), &[], &mut shapes);
        let counts = [1, 2, 3, 4, 5].map(|edits| shapes.iter().filter(|shape| shape.len() == edits * edits).count());
        assert_eq!(counts, [1, 2, 5, 15, 55]);
    }
}

//! A compacted document behaves like one with full history.

use bytes::Bytes;
use knot_engine::Wall;
use knot_engine::documents::{AutomergeDocument, Cut, Document, Edit, Judgement, Log, judge};
use knot_measure::sampled;
use knot_testkit::replica::{Replica, id};
use quickcheck::QuickCheck;
use serde_json::json;

use super::convergence::{REPLICAS, Step};

/// A replica with full history, and its compacted copy.
#[derive(Clone, Debug)]
struct CompactedPair {
    whole: Replica<AutomergeDocument>,
    log: Log,
    doc: AutomergeDocument,
    compactions: usize,
}

impl CompactedPair {
    fn new(number: u8) -> Self {
        let whole: Replica<AutomergeDocument> = Replica::new(number);
        Self { log: whole.log.clone(), doc: whole.doc.clone(), whole, compactions: 0 }
    }

    fn edit(&mut self, edit: &Edit) {
        let Ok(made) = self.doc.edit(&self.whole.actor, edit, self.log.is_deleted(), Wall(1_000)) else { return };
        if let Some(made) = made {
            assert_eq!(judge(&self.log, &made.header), Judgement::Admit);
            self.log.push(&made.header, None);
            assert_eq!(self.whole.receive(&made.chunk), Judgement::Admit);
        }
    }

    fn receive(&mut self, chunk: &Bytes) {
        let header = AutomergeDocument::header(chunk).unwrap();
        let whole = judge(&self.whole.log, &header);
        let verdict = self.whole.receive(chunk);
        let is_orphan = matches!(judge(&self.log, &header), Judgement::Orphan { .. });
        if !self.log.suffices_for(&header) || is_orphan {
            return self.open_whole();
        }
        assert_eq!(judge(&self.log, &header), whole);
        if whole == Judgement::Admit {
            assert_eq!(verdict, whole);
            match self.doc.clone().trial(std::slice::from_ref(chunk)) {
                Ok(trial) if trial.refused.is_empty() => {
                    self.doc = trial.document;
                    self.log.push(&header, None);
                }
                _ => self.open_whole(),
            }
        }
    }

    fn open_whole(&mut self) {
        (self.log, self.doc) = (self.whole.log.clone(), self.whole.doc.clone());
    }

    /// With `resumes`, reloads from the snapshot as a restart does.
    fn compact(&mut self, lag: usize, resumes: bool) {
        let Some(cut) = self.log.cut(lag) else { return };
        let Some(kept) = self.doc.compact(&cut) else { return };
        self.compactions += 1;
        self.log = self.log.since(&cut);
        if resumes {
            self.doc = resumed(&cut, &kept, &self.whole.changes);
        }
    }

    fn check(&mut self) {
        assert_eq!(self.log.heads(), self.whole.log.heads());
        assert_eq!(self.log.len(), self.whole.log.len());
        assert_eq!(self.log.is_deleted(), self.whole.log.is_deleted());
        assert_eq!(self.log.is_revived(), self.whole.log.is_revived());
        assert_eq!(self.doc.value(), self.whole.doc.value());
        assert_eq!(self.doc.conflicts(), self.whole.doc.conflicts());
    }

    fn pull(&mut self, other: &Self) {
        for index in other.whole.log.missing_from(&self.whole.log.heads()) {
            self.receive(&other.whole.changes[index]);
        }
    }
}

fn resumed(cut: &Cut, kept: &Bytes, changes: &[Bytes]) -> AutomergeDocument {
    let mut doc = AutomergeDocument::resume(&id(), cut, kept).unwrap();
    doc.apply(&changes[cut.changes() as usize..]).unwrap();
    doc
}

#[test]
fn compaction_preserves_behaviour() {
    fn holds(steps: Vec<Step>, lag: usize) -> bool {
        let mut pairs: Vec<_> = (1..).map(CompactedPair::new).take(REPLICAS).collect();
        for (number, step) in steps.into_iter().enumerate() {
            let on = match step {
                Step::Put { on, value } => {
                    pairs[on].edit(&Edit::Put(value));
                    on
                }
                Step::Merge { on, patch } => {
                    pairs[on].edit(&Edit::MergePatch(patch));
                    on
                }
                Step::Increment { on, key, by } => {
                    let pointer = format!("/{}", ["a", "b", "c"][key]);
                    pairs[on].edit(&Edit::Increment { pointer, by: by.into() });
                    on
                }
                Step::Delete { on } => {
                    pairs[on].edit(&Edit::Delete);
                    on
                }
                Step::Meet { a, b } => {
                    let other = pairs[b].clone();
                    pairs[a].pull(&other);
                    let other = pairs[a].clone();
                    pairs[b].pull(&other);
                    pairs[b].check();
                    a
                }
            };
            pairs[on].check();
            if number % 3 == 0 {
                pairs[on].compact(lag % 4, number % 2 == 0);
                pairs[on].check();
            }
        }
        true
    }
    QuickCheck::new().tests(sampled(100)).quickcheck(holds as fn(Vec<Step>, usize) -> bool);
}

#[test]
fn a_document_stays_small_however_often_it_is_edited() {
    let mut pair = CompactedPair::new(1);
    let mut other = CompactedPair::new(2);
    for number in 0..600 {
        let edit = match number % 3 {
            0 => Edit::MergePatch(json!({"state": number, "tags": [number, "x"]})),
            1 => Edit::Increment { pointer: "/count".to_owned(), by: 1 },
            _ => Edit::JsonPatch(json!([{"op": "add", "path": "/tags/-", "value": {"id": number}}])),
        };
        pair.edit(&edit);
        if number % 50 == 0 {
            other.pull(&pair);
            other.edit(&Edit::MergePatch(json!({"other": number})));
            pair.pull(&other);
        }
        if number % 64 == 63 {
            pair.compact(16, false);
        }
    }
    pair.check();
    assert_eq!(pair.compactions, 9);
    assert!(pair.doc.weight() * 3 < pair.whole.doc.weight(), "{} {}", pair.doc.weight(), pair.whole.doc.weight());
    assert!(pair.log.weight() * 3 < pair.whole.log.weight());
}

#[test]
fn a_document_that_several_servers_edit_all_the_time_stays_small() {
    let mut pairs: Vec<_> = (1..).map(CompactedPair::new).take(3).collect();
    let mut in_flight: Vec<Vec<Bytes>> = vec![Vec::new(); 3];
    for round in 0..128 {
        let mut made = Vec::new();
        for pair in &mut pairs {
            let number = pair.whole.changes.len();
            pair.edit(&match round % 8 {
                0 => Edit::MergePatch(json!({"state": number, "tags": [round, "x"]})),
                1 => Edit::JsonPatch(json!([{"op": "add", "path": "/tags/0", "value": {"id": number}}])),
                _ => Edit::Increment { pointer: "/count".to_owned(), by: 1 },
            });
            made.push(pair.whole.changes[number..].to_vec());
        }
        // Changes arrive one round late.
        for (to, pair) in pairs.iter_mut().enumerate() {
            let others = in_flight.iter().enumerate().filter(|(from, _)| *from != to);
            others.flat_map(|(_, changes)| changes).for_each(|chunk| pair.receive(chunk));
            if round % 16 == 0 {
                pair.compact(16, round % 32 == 0);
                pair.check();
            }
        }
        in_flight = made;
    }
    for pair in &pairs {
        assert!(pair.compactions >= 6, "{} compactions", pair.compactions);
        assert!(pair.log.weight() * 3 < pair.whole.log.weight());
    }
}

/// The first snapshot empties the plain value of the moved text. The second keeps that value, inside its removed list.
#[test]
fn a_moved_text_survives_two_snapshots_with_concurrent_changes() {
    let patch = |operation| Edit::JsonPatch(json!([operation]));
    let [mut a, mut b, mut c] = [1, 2, 3].map(CompactedPair::new);
    a.edit(&Edit::Put(json!({"l": ["moved", "stays"]})));
    b.pull(&a);
    a.edit(&patch(json!({"op": "move", "from": "/l/0", "path": "/l/1"})));

    let edits = [json!({"op": "add", "path": "/l/1", "value": 0}), json!({"op": "remove", "path": "/l"})];
    for (round, edit) in edits.into_iter().enumerate() {
        // The cut falls after this edit of `b`, which the next change has not seen.
        c.pull(&a);
        b.edit(&patch(edit));
        c.edit(&Edit::MergePatch(json!({"unaware": round})));
        a.pull(&b);
        a.edit(&Edit::MergePatch(json!({"a": round})));
        c.pull(&b);
        c.edit(&Edit::MergePatch(json!({"c": round})));
        a.pull(&c);

        a.compact(1, true);
        assert_eq!(a.compactions, round + 1);
        a.check();
        b.pull(&a);
    }
}

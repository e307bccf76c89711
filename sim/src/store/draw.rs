//! Turns a seed into a run. Chances are per mille.
//!
//! Each seed first draws which kinds of steps and faults it has at all. A run with few kinds repeats them, and so gets
//! further than one with a little of everything.

use std::collections::BTreeMap;

use super::rows::{Edit, RowKind};
use super::scenario::{Aim, Step, StoreFault, StoreFaultKind, StoreScenario};
use crate::draw::Draw;
use crate::scenario::{Damage, knobs, marks};

/// The start of the names of the store's marks.
pub(super) const MARK_PREFIX: &str = "store ";

/// Damage makes the checks lenient, so the other runs have none.
const DAMAGED_RUNS: u64 = 450;
/// Of the other runs, this many per mille get the manifests of an older copy.
const OUTDATED_RUNS: u64 = 100;
const FILLED_RUNS: u64 = 60;
/// The store's reserve is enough only if these sizes keep their proportions.
const RESERVE_KNOBS: [&str; 3] = ["store_segment_bytes", "store_segment_min_bytes", "store_zeros_bytes"];

/// A kind of step, before its details are drawn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Move {
    EditDocument,
    AppendHistory,
    TrimHistory,
    PurgeDocument,
    EditAnyRows,
    Read,
    Snapshot,
    Maintain,
    Compact,
    Erase,
    Idle,
    Restart,
    Fault,
    Damage,
    OutdatedManifests,
    Heal,
}

/// The moves and their usual weights.
const MOVES: [(Move, usize); 14] = [
    (Move::EditDocument, 12),
    (Move::AppendHistory, 2),
    (Move::TrimHistory, 2),
    (Move::PurgeDocument, 3),
    (Move::EditAnyRows, 8),
    (Move::Read, 4),
    (Move::Snapshot, 1),
    (Move::Maintain, 3),
    (Move::Compact, 2),
    (Move::Erase, 1),
    (Move::Idle, 1),
    (Move::Restart, 2),
    (Move::Fault, 5),
    (Move::Heal, 3),
];

impl StoreScenario {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut draw = Draw::new(seed, "store");
        let block_bytes = *draw.pick(&[16, 64, 512, 4096]);
        let knobs = draw_knobs(&mut draw);
        let fills = draw.chance(FILLED_RUNS) && RESERVE_KNOBS.iter().all(|name| !knobs.contains_key(*name));
        let room_bytes = *draw.pick(&[100_000, 200_000]);

        let mut steps = Generator::new(draw).steps();
        if fills {
            steps.push(Step::Fill { room_bytes });
        }
        Self { seed, block_bytes, knobs, steps }
    }
}

fn draw_knobs(draw: &mut Draw) -> BTreeMap<String, u32> {
    let chance = *draw.pick(&[0, 200, 500, 800]);
    let mut settings = BTreeMap::new();
    for knob in knobs::OF_STORES {
        if draw.chance(chance) {
            settings.insert(knob.name.to_owned(), *draw.pick(knob.values));
        }
    }
    settings
}

struct Generator {
    draw: Draw,
    steps: Vec<Step>,
    /// The numbers of each document's first change and of its next one.
    histories: Vec<(u32, u32)>,
    value_bytes_max: u32,
    fault_kinds: Vec<StoreFaultKind>,
    marks: Vec<&'static str>,
}

impl Generator {
    fn new(mut draw: Draw) -> Self {
        let documents = *draw.pick(&[2, 5, 12, 40]);
        // A history is packed in blocks of 256 changes, so some begin right before the end of one.
        let starts = (0..documents).map(|_| *draw.pick(&[0, 0, 0, 240, 254, 510]));
        let histories = starts.map(|start| (start, start)).collect();

        let mut fault_kinds = vec![
            StoreFaultKind::Crash,
            StoreFaultKind::PowerCut,
            StoreFaultKind::PowerCut,
            StoreFaultKind::SyncFails,
            StoreFaultKind::WriteFails,
            StoreFaultKind::ReadFails,
            StoreFaultKind::DiskFull,
            StoreFaultKind::Capacity { room_bytes: *draw.pick(&[0, 100, 3_000, 30_000]) },
            StoreFaultKind::NoDescriptors,
        ];
        draw.shuffle(&mut fault_kinds);
        fault_kinds.truncate(1 + draw.index(fault_kinds.len()));

        let value_bytes_max = *draw.pick(&[60, 300, 300, 2_000, 2_000, 20_000]);
        let marks = marks::all().map(|mark| mark.name).filter(|name| name.starts_with(MARK_PREFIX)).collect();
        Self { draw, steps: Vec::new(), histories, value_bytes_max, fault_kinds, marks }
    }

    fn steps(mut self) -> Vec<Step> {
        let mut pool = vec![Move::EditDocument];
        for (kind, weight) in MOVES {
            let factor = *self.draw.pick(&[0, 1, 1, 3]);
            pool.extend(std::iter::repeat_n(kind, weight * factor));
        }

        let count = *self.draw.pick(&[10, 30, 30, 60, 120]);
        let mut moves: Vec<Move> = (0..count).map(|_| *self.draw.pick(&pool)).collect();
        if self.draw.chance(DAMAGED_RUNS) {
            for _ in 0..*self.draw.pick(&[1, 1, 1, 2, 2, 4]) {
                moves.insert(count / 4 + self.draw.index(count * 3 / 4), Move::Damage);
            }
        } else if self.draw.chance(OUTDATED_RUNS) {
            // Together with lost files, this would be an intact older folder, which no store can notice.
            moves.insert(count / 4 + self.draw.index(count * 3 / 4), Move::OutdatedManifests);
        }

        for kind in moves {
            self.add(kind);
        }
        self.steps
    }

    fn add(&mut self, kind: Move) {
        let step = match kind {
            Move::EditDocument => self.edit_documents(),
            Move::AppendHistory => self.append_history(),
            Move::TrimHistory => self.trim_history(),
            Move::PurgeDocument => self.purge_document(),
            Move::EditAnyRows => Step::Commit { edits: (0..=self.draw.index(4)).map(|_| self.any_edit()).collect() },
            Move::Read => Step::Read { pick: self.below(1 << 20) },
            Move::Snapshot if self.draw.chance(700) => Step::Snapshot,
            Move::Snapshot => Step::DropSnapshots,
            Move::Maintain => Step::Maintain { steps: *self.draw.pick(&[1, 2, 5, 12, 50]) },
            Move::Compact => Step::Compact,
            Move::Erase => Step::Erase,
            Move::Idle => Step::Idle,
            Move::Restart => self.stop(),
            Move::Heal => Step::Heal,
            Move::Fault => return self.add_fault(),
            Move::Damage => return self.add_damage(),
            Move::OutdatedManifests => return self.add_outdated_manifests(),
        };
        self.steps.push(step);
    }

    /// Writes what the engine writes for an edit: a change, the record, and mostly the value.
    fn edit_documents(&mut self) -> Step {
        let mut edits = Vec::new();
        for _ in 0..*self.draw.pick(&[1, 1, 1, 2, 6]) {
            let document = self.document();
            let bytes = self.size();
            edits.push(self.next_changes(document, 0, bytes));
            edits.push(single(RowKind::Record, document, Some(0)));
            match self.draw.index(8) {
                0 => {}
                1 => edits.push(single(RowKind::Value, document, None)),
                _ => edits.push(single(RowKind::Value, document, Some(self.size()))),
            }
        }
        Step::Commit { edits }
    }

    fn append_history(&mut self) -> Step {
        let document = self.document();
        let more = *self.draw.pick(&[2, 8, 40]);
        let bytes = 10 + self.below(60);
        Step::Commit {
            edits: vec![self.next_changes(document, more, bytes), single(RowKind::Record, document, Some(0))],
        }
    }

    fn trim_history(&mut self) -> Step {
        let document = self.document();
        let (first, next) = self.histories[usize::from(document)];
        let trimmed = self.below(next - first);
        self.histories[usize::from(document)].0 += trimmed;
        Step::Commit { edits: vec![removed_changes(document, first, trimmed)] }
    }

    fn purge_document(&mut self) -> Step {
        let document = self.document();
        let (first, next) = self.histories[usize::from(document)];
        self.histories[usize::from(document)].1 = first;
        let changes = removed_changes(document, first, next - first);
        Step::Commit {
            edits: vec![changes, single(RowKind::Record, document, None), single(RowKind::Value, document, None)],
        }
    }

    fn any_edit(&mut self) -> Edit {
        use RowKind::{Change, Meta, Odd, Record, Report, Spared, Value};

        let row = *self.draw.pick(&[Value, Record, Change, Change, Meta, Meta, Spared, Spared, Report, Odd]);
        let document = self.document();
        let bytes = self.size();
        let edit = single(row, document, self.draw.chance(700).then_some(bytes));

        let (first, next) = self.histories[usize::from(document)];
        match row {
            Change if self.draw.chance(30) => Edit { first: u32::MAX - 4, more: 4, ..edit },
            Change => Edit { first: first + self.below(next - first + 1), more: *self.draw.pick(&[0, 0, 2]), ..edit },
            Odd => Edit { first: self.below(3), ..edit },
            // The server's own row is never removed.
            Spared if document.is_multiple_of(3) => single(row, document, Some(bytes.min(100))),
            Spared => Edit { bytes: edit.bytes.map(|bytes| bytes.min(100)), ..edit },
            Value | Record | Meta | Report => edit,
        }
    }

    fn next_changes(&mut self, document: u8, more: u16, bytes: u32) -> Edit {
        let next = &mut self.histories[usize::from(document)].1;
        let first = std::mem::replace(next, *next + u32::from(more) + 1);
        Edit { first, more, ..single(RowKind::Change, document, Some(bytes)) }
    }

    /// Ends the process between two steps.
    fn stop(&mut self) -> Step {
        match self.draw.index(3) {
            0 => Step::Close,
            1 => Step::Fault(at_once(StoreFaultKind::Crash)),
            _ => Step::Fault(at_once(StoreFaultKind::PowerCut)),
        }
    }

    fn add_fault(&mut self) {
        let kind = *self.draw.pick(&self.fault_kinds);
        let fault = self.delayed(kind);
        self.steps.push(Step::Fault(fault));
        self.add_recovery_faults();
    }

    fn damage(&mut self) -> StoreFaultKind {
        use Aim::{BothManifests, Data, Keys, Manifest, NewestCommits, NewestSegment, Segment};

        match self.draw.index(8) {
            0 => StoreFaultKind::MisdirectedWrite,
            1 => StoreFaultKind::MisdirectedRead,
            _ => StoreFaultKind::Damage {
                damage: *self.draw.pick(&[Damage::Flipped, Damage::Flipped, Damage::Truncated, Damage::Missing]),
                aim: *self.draw.pick(&[
                    NewestCommits,
                    NewestCommits,
                    Data,
                    Data,
                    Keys,
                    Segment,
                    NewestSegment,
                    Manifest,
                    BothManifests,
                ]),
                pick: self.below(1 << 20),
            },
        }
    }

    /// Damages the files of a running store or of a stopped one.
    fn add_damage(&mut self) {
        let kind = self.damage();

        // A store treats its latest commits differently from those that a checkpoint has secured.
        if self.draw.chance(400) {
            self.add(Move::Maintain);
        }

        if self.draw.chance(400) {
            let stop = self.stop();
            self.steps.extend([stop, Step::Fault(at_once(kind))]);
            // One start can meet damage in several places.
            for _ in 0..*self.draw.pick(&[0, 0, 1, 2, 4]) {
                let kind = self.damage();
                self.steps.push(Step::Fault(at_once(kind)));
            }
        } else if self.draw.chance(650) {
            // Reads, the scrub and compaction each have their own way to handle damage.
            let finder = *self.draw.pick(&[Move::Read, Move::Read, Move::Idle, Move::Erase, Move::Maintain]);
            if finder == Move::Read {
                self.steps.push(Step::Snapshot);
            }
            self.steps.push(Step::Fault(at_once(kind)));
            self.add(finder);
        } else {
            let fault = self.delayed(kind);
            self.steps.push(Step::Fault(fault));
        }
        self.add_recovery_faults();
    }

    fn add_outdated_manifests(&mut self) {
        self.steps.insert(self.draw.index(self.steps.len() + 1), Step::Copy);
        let stop = self.stop();
        self.steps.extend([stop, Step::Fault(at_once(StoreFaultKind::OutdatedManifests))]);
        self.add_recovery_faults();
    }

    /// Adds faults that strike the next starts.
    fn add_recovery_faults(&mut self) {
        while self.draw.chance(350) {
            let kind = *self.draw.pick(&self.fault_kinds);
            let hit = Some(1 + self.below(50));
            self.steps.push(Step::Fault(StoreFault { hit, in_recovery: true, ..at_once(kind) }));
        }
    }

    fn delayed(&mut self, kind: StoreFaultKind) -> StoreFault {
        if self.draw.chance(500) {
            let at_mark = Some((*self.draw.pick(&self.marks)).to_owned());
            return StoreFault { at_mark, hit: *self.draw.pick(&[None, None, Some(2), Some(3)]), ..at_once(kind) };
        }

        let calls_max = *self.draw.pick(&[5, 30, 150]);
        StoreFault { hit: Some(1 + self.below(calls_max)), ..at_once(kind) }
    }

    fn document(&mut self) -> u8 {
        u8::try_from(self.draw.index(self.histories.len())).expect("a run has few documents")
    }

    fn size(&mut self) -> u32 {
        let bytes_max = *self.draw.pick(&[60, self.value_bytes_max]);
        if self.draw.chance(30) { 0 } else { self.below(bytes_max) }
    }

    fn below(&mut self, limit: u32) -> u32 {
        u32::try_from(self.draw.between(0, limit.into())).expect("it is below the limit")
    }
}

pub(super) const fn at_once(kind: StoreFaultKind) -> StoreFault {
    StoreFault { kind, at_mark: None, hit: None, in_recovery: false }
}

pub(super) const fn single(row: RowKind, of: u8, bytes: Option<u32>) -> Edit {
    Edit { row, of, first: 0, more: 0, bytes }
}

/// Removes this many changes, and at least one.
fn removed_changes(document: u8, first: u32, count: u32) -> Edit {
    let more = u16::try_from(count.saturating_sub(1)).unwrap_or(u16::MAX);
    Edit { first, more, ..single(RowKind::Change, document, None) }
}

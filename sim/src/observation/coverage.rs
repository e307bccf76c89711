//! What a run has reached, and when. A search keeps the runs that reach something new, and aims faults at their marks.
//!
//! A *feature* is a mark, two marks that follow each other on one machine, or a mark on a machine during or after a
//! kind of fault. The levels report to the thread's recorder, and that costs almost nothing while there is none.

#![cfg_attr(not(feature = "l2"), expect(dead_code, reason = "only chaos records, and it needs level 2"))]

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;

use crate::draw::Draw;
use crate::scenario::FaultKind;

/// How many hits of each mark a run remembers.
const SIGHTINGS_MAX: usize = 4;
/// A mark counts as a consequence of a fault for this long after its end.
const AFTERMATH_US: u64 = 3_000_000;

thread_local! {
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

/// Something that a run can reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Mark(&'static str),
    /// One mark has followed another on one machine.
    Pair(&'static str, &'static str),
    /// A machine has hit a mark while it had a fault of this kind, or soon after.
    UnderFault(&'static str, &'static str),
    /// A fault of this kind has begun right after a mark of one of its machines.
    Struck(&'static str, &'static str),
}

impl Feature {
    pub(crate) const fn mark(&self) -> Option<&'static str> {
        if let Self::Mark(mark) = self { Some(mark) } else { None }
    }
}

/// One hit of a mark, described as the trigger that would fire at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sighting {
    pub(crate) node: usize,
    /// The last time before the hit at which the level could have armed a trigger.
    pub(crate) at_ms: u64,
    /// Which of the machine's hits of that mark it was since then, counted from 1.
    pub(crate) hit: u32,
}

/// What one run has reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage {
    pub(crate) features: BTreeSet<Feature>,
    /// A uniform sample of each mark's hits within the period that was asked for.
    pub(crate) sightings: BTreeMap<&'static str, Vec<Sighting>>,
}

/// Calls `run`, and also returns what the run on this thread has reached. It keeps the sightings within `period_ms`.
pub(crate) fn record<T>(period_ms: std::ops::Range<u64>, run: impl FnOnce() -> T) -> (T, Coverage) {
    RECORDER.set(Some(Recorder::new(period_ms)));
    let result = run();
    (result, RECORDER.take().map(|recorder| recorder.coverage).unwrap_or_default())
}

/// Reports a hit. `armed_at` is the last time at which the level could have armed a trigger.
pub(crate) fn on_mark(node: usize, mark: &'static str, armed_at: Instant) {
    RECORDER.with_borrow_mut(|recorder| {
        if let Some(recorder) = recorder {
            recorder.on_mark(node, mark, armed_at);
        }
    });
}

/// Reports that a fault begins, or ends if `on` is false.
pub(crate) fn on_fault(kind: &FaultKind, on: bool, now: Instant) {
    RECORDER.with_borrow_mut(|recorder| {
        if let Some(recorder) = recorder {
            recorder.on_fault(kind, on, now);
        }
    });
}

struct Recorder {
    coverage: Coverage,
    period_ms: std::ops::Range<u64>,
    machines: BTreeMap<usize, Machine>,
    /// The hits of each mark within the period.
    hits: BTreeMap<&'static str, usize>,
    sampling: Draw,
}

/// The recent past of one machine.
#[derive(Default)]
struct Machine {
    last_mark: Option<&'static str>,
    /// The kinds of its faults, and until when in microseconds its marks count as their consequences.
    faults: BTreeMap<&'static str, u64>,
    /// The marks that it has hit since `armed_at_ms`.
    recent: Vec<(&'static str, u32)>,
    armed_at_ms: u64,
}

impl Recorder {
    fn new(period_ms: std::ops::Range<u64>) -> Self {
        let sampling = Draw::new(0, "sightings");
        Self { coverage: Coverage::default(), period_ms, machines: BTreeMap::new(), hits: BTreeMap::new(), sampling }
    }

    fn on_mark(&mut self, node: usize, mark: &'static str, armed_at: Instant) {
        let machine = self.machines.entry(node).or_default();
        let features = &mut self.coverage.features;
        let previous = machine.last_mark.replace(mark);
        if previous.is_none_or(|previous| features.insert(Feature::Pair(previous, mark))) {
            features.insert(Feature::Mark(mark));
        }

        machine.faults.retain(|_, until_us| armed_at.as_micros() <= *until_us);
        features.extend(machine.faults.keys().map(|kind| Feature::UnderFault(kind, mark)));

        let at_ms = armed_at.as_micros() / 1_000;
        if self.period_ms.contains(&at_ms) {
            let hit = machine.count_hit(mark, at_ms);
            self.sample(mark, Sighting { node, at_ms, hit });
        }
    }

    /// Reservoir sampling: each hit so far is in the sample with the same chance.
    fn sample(&mut self, mark: &'static str, sighting: Sighting) {
        let hits = self.hits.entry(mark).or_default();
        *hits += 1;
        let sample = self.coverage.sightings.entry(mark).or_default();
        if sample.len() < SIGHTINGS_MAX {
            sample.push(sighting);
        } else if let Some(replaced) = sample.get_mut(self.sampling.index(*hits)) {
            *replaced = sighting;
        }
    }

    fn on_fault(&mut self, kind: &FaultKind, on: bool, now: Instant) {
        for node in kind.nodes() {
            let machine = self.machines.entry(node).or_default();
            machine.faults.insert(kind.name(), if on { u64::MAX } else { now.as_micros() + AFTERMATH_US });
            if on && let Some(mark) = machine.last_mark {
                self.coverage.features.insert(Feature::Struck(kind.name(), mark));
            }
        }
    }
}

impl Machine {
    /// Returns which hit of the mark this is since `at_ms`.
    fn count_hit(&mut self, mark: &'static str, at_ms: u64) -> u32 {
        if std::mem::replace(&mut self.armed_at_ms, at_ms) != at_ms {
            self.recent.clear();
        }
        if let Some((_, hits)) = self.recent.iter_mut().find(|(recent, _)| *recent == mark) {
            *hits += 1;
            return *hits;
        }
        self.recent.push((mark, 1));
        1
    }
}

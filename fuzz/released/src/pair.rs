//! One replica on both engines. Each method does the same on both, and compares the results.

use bytes::Bytes;

use crate::changes::{self, Author, Verdict};
use crate::counts::Counts;
use crate::difference::{Difference, equal};
use crate::random::Random;
use crate::request::{Body, Reading, Request};
use crate::{current, released};

/// Between calls, both sides hold the same changes in the same order.
#[derive(Clone)]
pub(crate) struct Pair {
    released: released::Replica,
    current: current::Replica,
}

impl Pair {
    pub(crate) fn new(author: Author) -> Self {
        Self { released: released::Replica::new(author), current: current::Replica::new(author) }
    }

    pub(crate) fn changes(&self) -> &[Bytes] {
        self.current.changes()
    }

    pub(crate) fn is_pruned(&self) -> bool {
        self.current.is_pruned()
    }

    /// Whether the author of a change, whose dependencies are all here, had not seen this replica's latest change.
    pub(crate) fn is_late(&self, change: &Bytes) -> bool {
        self.changes().last().is_some_and(|latest| !changes::depends_on(change, latest))
    }

    pub(crate) fn read(&mut self) -> Result<Reading, Difference> {
        equal("value or conflicts", self.released.read(), self.current.read())
    }

    pub(crate) fn receive(&mut self, changes: &[Bytes]) -> Result<Verdict, Difference> {
        equal("verdict", self.released.receive(changes), self.current.receive(changes))
    }

    /// Serves a request, and returns the changes that both sides have added.
    pub(crate) fn edit(&mut self, request: &Request, counts: &mut Counts) -> Result<Vec<Bytes>, Difference> {
        let before = request.may_move_own_value().then(|| self.released.clone());
        let released = self.released.edit(request);
        let current = self.current.edit(request);
        equal("refusal", released.as_ref().err(), current.as_ref().err())?;
        let (Ok(released), Ok(current)) = (released, current) else {
            counts.refused_edits += 1;
            return Ok(Vec::new());
        };

        if let Some(before) = before
            && released != current
        {
            // Only today's engine gives such an element an identity. The release must accept that change instead.
            self.released = before;
            equal("acceptance", self.released.receive(&current).is_ok(), true)?;
        } else if released != current {
            return Err(Difference::new(
                "bytes of an edit",
                &changes::describe(&released),
                &changes::describe(&current),
            ));
        }
        if !current.is_empty() {
            counts.edits += 1;
            counts.deletes += usize::from(matches!(request.body, Body::Delete));
        }
        Ok(current)
    }

    /// Takes a snapshot on both sides. Each side then usually continues from the other's.
    pub(crate) fn compact(&mut self, lag: usize, random: &mut Random, counts: &mut Counts) -> Result<(), Difference> {
        let released = self.released.compact(lag);
        let current = self.current.compact(lag);
        equal("ability to compact", released.is_some(), current.is_some())?;
        let (Some(released), Some(current)) = (released, current) else { return Ok(()) };

        if !random.one_in(3) {
            self.released.resume(lag, &current);
            counts.snapshots += 1;
        }
        if !random.one_in(3) {
            self.current.resume(lag, &released);
            counts.snapshots += 1;
        }
        Ok(())
    }

    pub(crate) fn reload(&mut self) {
        self.released.reload();
        self.current.reload();
    }

    pub(crate) fn compare_correction_and_counters(&self, counts: &mut Counts) -> Result<(), Difference> {
        let correction = equal("correction", self.released.correction(), self.current.correction())?;
        counts.corrections += usize::from(correction.is_some());
        equal("counters", self.released.counters(), self.current.counters()).map(drop)
    }
}

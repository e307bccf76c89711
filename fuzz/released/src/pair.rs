//! One replica on both engines. Each method does the same on both, and compares the results.

use bytes::Bytes;

use crate::changes::{self, Author, Verdict};
use crate::counts::Counts;
use crate::difference::{Difference, catch_panic, equal};
use crate::random::Random;
use crate::request::{Body, Reading, Request};
use crate::{current, released};

/// After some forged notes, the release writes an invalid change and fails this assertion.
const RELEASED_BUG: &str = "a local change is valid";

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

    pub(crate) fn receive(&mut self, changes: &[Bytes], counts: &mut Counts) -> Result<Verdict, Difference> {
        let held = self.changes().len();
        let released = self.released.receive(changes);
        let current = self.current.receive(changes);
        if released == current || !self.is_refusal_due_to_order() {
            return equal("verdict", released, current);
        }

        counts.excused_by_order += 1;
        self.released.truncate(held);
        self.current.truncate(held);
        Ok(released)
    }

    /// Whether the first change that only the release has refused is one that it accepts right after its ancestors.
    fn is_refusal_due_to_order(&self) -> bool {
        let Some(refused) = self.changes().iter().find(|change| !self.released.changes().contains(change)) else {
            return false;
        };
        let mut other = released::Replica::new(changes::author(0));
        other.receive(&changes::with_ancestors(refused, self.changes())).is_ok()
    }

    /// Serves a request, and returns the changes that both sides have added.
    pub(crate) fn edit(
        &mut self,
        request: &Request,
        forged: &[Bytes],
        random: &mut Random,
        counts: &mut Counts,
    ) -> Result<Vec<Bytes>, Difference> {
        let before = self.clone();
        let held = self.changes().len();
        let holds_forgery = forged.iter().any(|forgery| self.changes().contains(forgery));
        let current = self.current.edit(request);
        let released = match catch_panic(|| self.released.edit(request)) {
            Ok(released) => released,
            Err(panic) if holds_forgery && panic.details.contains(RELEASED_BUG) => {
                counts.excused_panics += 1;
                self.released = before.released;
                let written = current.unwrap_or_default();
                equal("verdict on today's edit", self.released.receive(&written).err(), None)?;
                return Ok(written);
            }
            Err(panic) => return Err(panic),
        };

        equal("refusal", released.as_ref().err(), current.as_ref().err())?;
        let (Ok(released), Ok(current)) = (released, current) else {
            counts.refused_edits += 1;
            return Ok(Vec::new());
        };
        if released.is_empty() && current.is_empty() {
            return Ok(current);
        }

        counts.edits += 1;
        counts.deletes += usize::from(matches!(request.body, Body::Delete));
        if released == current {
            counts.equal_bytes += 1;
            return Ok(current);
        }

        if holds_forgery {
            counts.excused_by_forgery += 1;
        } else if changes::has_twin_arrays(before.changes()) {
            counts.excused_by_twins += 1;
        } else {
            return Err(Difference::new(
                "bytes of an edit",
                &changes::describe(&released),
                &changes::describe(&current),
            ));
        }
        equal("effect of an edit", self.released.read(), self.current.read())?;

        // One side undoes its edit and receives the other's, so that both have the same history again.
        if random.one_in(4) {
            self.current = before.current;
            equal("verdict on the release's edit", None, self.current.receive(&released).err())?;
        } else {
            self.released = before.released;
            equal("verdict on today's edit", self.released.receive(&current).err(), None)?;
        }
        assert_eq!(self.released.changes(), self.current.changes(), "both sides have the same history");
        Ok(self.changes()[held..].to_vec())
    }

    /// Takes a snapshot on both sides. Each side then usually continues from the other's.
    pub(crate) fn compact(&mut self, lag: usize, random: &mut Random, counts: &mut Counts) -> Result<(), Difference> {
        let released = self.released.compact(lag);
        let current = self.current.compact(lag);

        // The release gives up if its snapshot would read differently. It must still read today's.
        if let (None, Some(current)) = (&released, &current) {
            counts.excused_snapshots += 1;
            self.released.resume(lag, current);
            return Ok(());
        }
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

//! Removes the steps, edits and knobs that a failure does not need.

use super::scenario::{Step, StoreScenario};

impl StoreScenario {
    /// A smaller scenario that still fails, after at most `runs_max` runs.
    pub(crate) fn shrink(self, runs_max: usize) -> Self {
        let mut shrinker = Shrinker { best: self, runs_left: runs_max };
        loop {
            let before = shrinker.best.clone();
            shrinker.remove_steps();
            shrinker.remove_knobs();
            shrinker.remove_edits();
            if shrinker.best == before {
                return before;
            }
        }
    }
}

struct Shrinker {
    best: StoreScenario,
    runs_left: usize,
}

impl Shrinker {
    /// Removes ever shorter series of steps, from the last to the first.
    fn remove_steps(&mut self) {
        let mut count = self.best.steps.len().div_ceil(2);
        while count > 0 {
            let mut end = self.best.steps.len();
            while end > 0 {
                let start = end.saturating_sub(count);
                self.attempt(|scenario| drop(scenario.steps.drain(start..end)));
                end = start;
            }
            count /= 2;
        }
    }

    fn remove_knobs(&mut self) {
        for name in self.best.knobs.clone().keys() {
            self.attempt(|scenario| scenario.knobs.retain(|other, _| other != name));
        }
    }

    fn remove_edits(&mut self) {
        for index in 0..self.best.steps.len() {
            let Step::Commit { edits } = &self.best.steps[index] else { continue };
            for edit in (0..edits.len()).rev() {
                self.attempt(|scenario| {
                    if let Step::Commit { edits } = &mut scenario.steps[index] {
                        edits.remove(edit);
                    }
                });
            }
        }
    }

    /// Keeps a change if the scenario still fails with it.
    fn attempt(&mut self, change: impl FnOnce(&mut StoreScenario)) {
        let Some(runs_left) = self.runs_left.checked_sub(1) else { return };
        self.runs_left = runs_left;

        let mut candidate = self.best.clone();
        change(&mut candidate);
        if !candidate.run().violations.is_empty() {
            self.best = candidate;
        }
    }
}

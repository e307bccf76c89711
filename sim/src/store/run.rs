//! Runs the steps of a scenario.

use std::collections::BTreeSet;

use knot_server::storage::Storage;

use super::draw::single;
use super::model::Verdict;
use super::process::{Answer, Machine};
use super::rows::RowKind;
use super::scenario::{Step, StoreScenario, inline};
use super::{reads, space};
use crate::draw::Draw;
use crate::models::triggers::Listening;
use crate::results::panics::caught_as_text;
use crate::scenario::Tuning;

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreOutcome {
    /// The first violation ends the run, so there is at most one.
    pub(crate) violations: Vec<String>,
    /// Each step, followed by its faults and errors.
    pub(crate) log: Vec<String>,
    pub(crate) marks: BTreeSet<&'static str>,
}

impl StoreScenario {
    pub(crate) fn run(&self) -> StoreOutcome {
        let mut run = Run { machine: Machine::new(self), closed_live_bytes: None };
        let faults = run.machine.faults.clone();
        let listener = faults.clone();
        let _listening = Listening::begin(Box::new(move |mark| listener.lock().handle_mark(mark)));

        let mut tuning = Tuning::default();
        tuning.knobs.clone_from(&self.knobs);
        let played = tuning.with_knobs(|| caught_as_text(move || run.play(&self.steps)));
        let verdict = played.unwrap_or_else(|panic| Err(format!("panic: {panic}")));

        let mut faults = faults.lock();
        StoreOutcome {
            violations: verdict.err().into_iter().collect(),
            log: std::mem::take(&mut faults.log),
            marks: std::mem::take(&mut faults.marks),
        }
    }
}

struct Run {
    machine: Machine,
    /// What the last process has counted as live, if it has closed the store cleanly.
    closed_live_bytes: Option<u64>,
}

impl Run {
    fn play(&mut self, steps: &[Step]) -> Verdict {
        for (index, step) in steps.iter().enumerate() {
            self.machine.faults.lock().log.push(format!("{index} {}", inline(step).unwrap_or_default()));
            self.take(step)?;
        }
        self.finish()
    }

    fn take(&mut self, step: &Step) -> Verdict {
        let needs_store = !matches!(step, Step::Fault(_) | Step::Heal | Step::Copy | Step::DropSnapshots);
        if needs_store && !self.ensure_running()? {
            return Ok(());
        }

        let machine = &mut self.machine;
        match step {
            Step::Commit { edits } => _ = machine.commit(edits)?,
            Step::Read { pick } => reads::read(machine, &mut Draw::new((*pick).into(), "store read"))?,
            Step::Snapshot => reads::take_snapshot(machine)?,
            Step::DropSnapshots => machine.snapshots.clear(),
            Step::Maintain { steps } => _ = space::maintain(machine, (*steps).into())?,
            Step::Compact => _ = machine.call(|store| Ok(store.request_compaction()))?,
            Step::Erase => space::erase(machine)?,
            Step::Idle => space::idle(machine)?,
            Step::Fill { room_bytes } => space::fill(machine, *room_bytes)?,
            Step::Close => self.closed_live_bytes = space::close(machine)?,
            Step::Copy => machine.disk.back_up(),
            Step::Fault(fault) => {
                machine.faults.lock().add(fault);
                machine.apply_faults();
            }
            Step::Heal => {
                machine.disk.set_full(false);
                machine.disk.set_room(None);
                machine.disk.set_lacks_descriptors(false);
            }
        }
        Ok(())
    }

    fn ensure_running(&mut self) -> Verdict<bool> {
        let is_running = self.machine.ensure_running()?;
        if let Some(live_bytes) = self.closed_live_bytes.take()
            && is_running
            && !self.machine.model.values.is_empty()
        {
            space::check_live_bytes(&self.machine, live_bytes)?;
        }
        Ok(is_running)
    }

    /// Ends all faults. The store must show its rows, keep them through a power cut, and take a commit.
    fn finish(&mut self) -> Verdict {
        self.machine.faults.lock().log.push("the faults end, and the power is cut twice".to_owned());
        self.machine.faults.lock().disarm();
        self.machine.disk.clear_faults();
        if self.ensure_running()? {
            reads::check_all(&mut self.machine)?;
        }

        for _ in 0..2 {
            self.machine.end(true);
            let is_running = self.ensure_running()?;
            if !is_running || !matches!(self.machine.commit(&[single(RowKind::Meta, 0, Some(20))])?, Answer::Done(())) {
                return Err("the store takes no commit, although its disk is healthy".to_owned());
            }
        }
        Ok(())
    }
}

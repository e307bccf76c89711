//! Runs a history on three replicas, and keeps a trace of it.

use bytes::Bytes;

use crate::changes;
use crate::counts::Counts;
use crate::difference::{Difference, catch_panic};
use crate::forge::Forgery;
use crate::history::{Action, History, REPLICAS, Step};
use crate::pair::Pair;
use crate::random::Random;
use crate::request::{self, Request};

/// A difference, with what the replicas had done until then.
pub(crate) struct Failure {
    pub(crate) trace: Vec<String>,
    pub(crate) difference: Difference,
}

pub(crate) fn run(history: &History, counts: &mut Counts) -> Result<(), Failure> {
    let creation = request::creation(&mut Random::from_seed(!history.seed));
    let mut cluster = Cluster {
        pairs: std::array::from_fn(|replica| Pair::new(changes::author(replica))),
        latest: creation.clone(),
        creation,
        is_large: history.is_large(),
        trace: Vec::new(),
        counts,
    };

    let outcome = history.steps.iter().try_for_each(|step| catch_panic(|| cluster.step(step))?);
    outcome.map_err(|difference| Failure { trace: cluster.trace, difference })
}

struct Cluster<'a> {
    pairs: [Pair; REPLICAS],
    /// Most creations use this request, so that concurrent ones are equal.
    creation: Request,
    latest: Request,
    is_large: bool,
    trace: Vec<String>,
    counts: &'a mut Counts,
}

impl Cluster<'_> {
    fn step(&mut self, &Step { replica, action, seed }: &Step) -> Result<(), Difference> {
        let random = &mut Random::from_seed(seed);
        match action {
            Action::Edit => {
                self.latest = self.draw_request(replica, random)?;
                self.serve_latest(replica)?;
            }
            Action::Retry => {
                self.counts.retries += 1;
                self.serve_latest(replica)?;
            }
            Action::Rewrite => {
                self.latest = request::rewrite(random);
                self.serve_latest(replica)?;
            }
            Action::Forge(forgery) => self.forge(replica, forgery, random)?,
            Action::Pull { from } => self.pull(replica, from, random)?,
            Action::Compact => {
                let lag = random.below(4);
                self.trace.push(format!("{replica} compacts with a lag of {lag}"));
                self.pairs[replica].compact(lag, random, self.counts)?;
            }
            Action::Reload => {
                self.trace.push(format!("{replica} reloads"));
                self.pairs[replica].reload();
            }
        }

        self.counts.conflicts += self.pairs[replica].read()?.conflicts.len();
        Ok(())
    }

    fn draw_request(&mut self, replica: usize, random: &mut Random) -> Result<Request, Difference> {
        let reading = self.pairs[replica].read()?;
        if !random.one_in(4) && !reading.exists {
            return Ok(self.creation.clone());
        }
        Ok(request::edit(random, serde_json::from_str(&reading.json).expect("documents are JSON")))
    }

    fn serve_latest(&mut self, replica: usize) -> Result<Vec<Bytes>, Difference> {
        self.trace.push(format!("{replica} {}", self.latest));
        let written = self.pairs[replica].edit(&self.latest, self.counts)?;
        self.trace.push(format!("  writes {}", changes::names(&written)));
        Ok(written)
    }

    /// Serves a request, and replaces its change with a forged one.
    fn forge(&mut self, replica: usize, forgery: Forgery, random: &mut Random) -> Result<(), Difference> {
        let before = self.pairs[replica].clone();
        self.latest = self.draw_request(replica, random)?;
        let [honest] = &self.serve_latest(replica)?[..] else { return Ok(()) };

        // The ids of another replica's changes may be concurrent with the forgery, or unknown here.
        let source = if random.one_in(8) { &self.pairs[random.below(REPLICAS)] } else { &before };
        let Some(forged) = forgery.apply(honest, source.changes(), random) else { return Ok(()) };
        let forged = [forged];
        self.trace.push(format!("  replaces that with a forgery ({forgery:?}):{}", changes::describe(&forged)));
        self.pairs[replica] = before;
        let verdict = self.pairs[replica].receive(&forged)?;
        self.trace.push(format!("  judges it: {verdict:?}"));

        self.counts.add_forgery(forgery, &verdict);
        Ok(())
    }

    fn pull(&mut self, replica: usize, from: usize, random: &mut Random) -> Result<(), Difference> {
        let mut missing = self.pairs[from].changes().to_vec();
        let pair = &mut self.pairs[replica];
        missing.retain(|change| !pair.changes().contains(change));
        if random.one_in(4) {
            missing.truncate(1 + random.below(missing.len()));
        }

        for batch in missing.chunks(random.pick(&[1, 3, usize::MAX])) {
            self.trace.push(format!("{replica} receives {}", changes::names(batch)));
            let is_late_after_pruning = self.is_large && pair.is_late(&batch[0]) && pair.is_pruned();
            if pair.receive(batch)?.is_ok() {
                self.counts.merges += batch.len();
                self.counts.late_after_pruning += usize::from(is_late_after_pruning);
            }
        }

        if random.one_in(4) {
            self.trace.push(format!("{replica} computes its correction and counters"));
            pair.compare_correction_and_counters(self.counts)?;
        }
        Ok(())
    }
}

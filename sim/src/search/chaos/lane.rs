//! One sequence of runs from one source.
//!
//! A *lane* chooses each run from its seed and the results of its own earlier runs. So it gives the same sequence on
//! every machine, and the clock decides only how far a campaign gets.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::marks::{self, Mark};

use super::source::{Sample, Source, ingredients};
use super::vary::{self, Aim, Strike};
use super::{requests, sizes};
use crate::draw::Draw;
use crate::observation::coverage::{Coverage, Feature, Sighting};
use crate::scenario::level::Level;
use crate::search::input::Input;

/// The runs that a lane keeps for variation.
const KEPT_MAX: usize = 64;
/// The share of variations among the runs. A variation repeats much of its parent, which costs more at level 2.
const VARIED_PER_MILLE: u64 = 550;
const VARIED_SERVERS_PER_MILLE: u64 = 300;
/// A slow source draws this many scenarios for one run, and takes the most unusual.
const CANDIDATES: usize = 4;
/// A lane aims at the least struck of this many random marks.
const MARKS_COMPARED: usize = 3;
/// Each aim goes to one of these tables, or for an empty one to any mark. Fast sources cover most of the engine and the
/// store, but none of them has leaves or expiry.
const FAVOURED: [&[Mark]; 3] = [knot_domain::marks::MARKS, marks::UPKEEP, &[]];
/// The most faults at marks in a fresh scenario, and how long each waits for its mark.
const FRESH_STRIKES_MAX: usize = 6;
const FRESH_STRIKES_SMALL_MAX: usize = 2;
const PATIENCE_MS: u64 = 3_000;
/// How often a lane tries to make a valid scenario, before it takes the generator's.
const TRIES: usize = 8;
/// TOML has no larger integers.
pub(super) const SEED_MAX: u64 = i64::MAX.unsigned_abs();

/// How a lane has come by a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Drawn,
    Varied,
    /// An earlier campaign has kept it.
    Resumed,
}

pub(super) struct Lane {
    pub(super) source: Source,
    draw: Draw,
    runs: u64,
    features: BTreeSet<Feature>,
    marks: BTreeMap<&'static str, MarkRecord>,
    /// In how many fresh scenarios each ingredient has occurred.
    ingredients: BTreeMap<String, u32>,
    kept: Vec<Kept>,
    /// The runs of an earlier campaign that have yet to be repeated. Their coverage is not stored, because it changes
    /// with the code.
    resumed: Vec<Input>,
}

/// What a lane can learn from a run.
pub(super) struct Lesson {
    pub(super) coverage: Coverage,
    /// How much the run has simulated. Unlike processor time, that is the same on every machine.
    pub(super) cost: u64,
}

/// What a lane knows of a mark that it has seen.
#[derive(Default)]
struct MarkRecord {
    /// The runs that have reached it.
    runs: u64,
    /// The faults that were aimed at it.
    strikes: u64,
    /// The machine that it was last seen on, and whether that was a leaf.
    node: usize,
    is_of_leaf: bool,
}

/// A run that has reached something new.
struct Kept {
    input: Input,
    sightings: BTreeMap<&'static str, Vec<Sighting>>,
    cost: u64,
}

impl Lane {
    pub(super) fn new(source: Source, seed: u64, number: usize, resumed: Vec<Input>) -> Self {
        Self {
            source,
            draw: Draw::new(seed, &format!("chaos {} {number}", source.name())),
            runs: 0,
            features: BTreeSet::new(),
            marks: BTreeMap::new(),
            ingredients: BTreeMap::new(),
            kept: Vec::new(),
            resumed,
        }
    }

    /// Chooses the next run.
    pub(super) fn next(&mut self) -> (Sample, Origin) {
        self.runs += 1;
        // A large folder must not use up a short campaign.
        if self.runs % 3 == 1
            && let Some(input) = self.resumed.pop()
        {
            return (Sample::Cluster(Box::new(input)), Origin::Resumed);
        }

        let varied_per_mille =
            if self.source.level() == Level::Servers { VARIED_SERVERS_PER_MILLE } else { VARIED_PER_MILLE };
        if self.draw.chance(varied_per_mille)
            && let Some(input) = (0..TRIES).find_map(|_| self.variation())
        {
            return (Sample::Cluster(Box::new(input)), Origin::Varied);
        }

        // Runs without a cluster are fast enough to need no guidance. The store's generator draws its own marks.
        match self.draw_sample() {
            Sample::Cluster(first) => (Sample::Cluster(Box::new(self.fresh(*first))), Origin::Drawn),
            part @ (Sample::Store(_) | Sample::Reference(_)) => (part, Origin::Drawn),
        }
    }

    /// Takes note of a run that has passed, and keeps it if it has reached something new.
    pub(super) fn learn(&mut self, input: Input, lesson: Lesson) {
        let Lesson { coverage: Coverage { features, sightings }, cost } = lesson;
        for (mark, sample) in &sightings {
            let record = self.marks.entry(mark).or_default();
            record.runs += 1;
            record.node = sample[0].node;
            record.is_of_leaf = input.swarm().is_some_and(|swarm| swarm.is_leaf(record.node));
        }

        let known = self.features.len();
        self.features.extend(features);
        if self.features.len() == known {
            return;
        }

        self.kept.push(Kept { input, sightings, cost });
        if self.kept.len() > KEPT_MAX {
            self.drop_most_ordinary();
        }
    }

    /// The runs that a later campaign should continue from.
    pub(super) fn kept(&self) -> Vec<Input> {
        self.kept.iter().map(|kept| &kept.input).chain(&self.resumed).take(KEPT_MAX).cloned().collect()
    }

    fn draw_sample(&mut self) -> Sample {
        let mut sample = self.source.draw(self.draw.between(0, SEED_MAX));
        if let Sample::Cluster(input) = &mut sample
            && !self.source.is_small()
        {
            requests::reshape(input, &mut self.draw);
        }
        sample
    }

    /// Lowers the sizes of a drawn scenario, and adds faults at marks that earlier runs have reached.
    fn fresh(&mut self, first: Input) -> Input {
        let drawn = self.most_unusual_draw(first);
        let strikes_max = if self.source.is_small() { FRESH_STRIKES_SMALL_MAX } else { FRESH_STRIKES_MAX };
        for _ in 0..TRIES {
            let mut input = drawn.clone();
            sizes::draw(&mut input, &mut self.draw);
            for _ in 0..self.draw.index(strikes_max + 1) {
                if let Some(aim) = self.guess_aim(&input) {
                    vary::strike(&mut input, aim, PATIENCE_MS, &mut self.draw);
                }
            }
            if input.check().is_ok() {
                return input;
            }
        }

        drawn.check().expect("generators draw valid scenarios");
        drawn
    }

    /// Prefers ingredients that earlier runs have lacked, so that even a few runs have every workload.
    fn most_unusual_draw(&mut self, first: Input) -> Input {
        let mut best = first;
        let count = if self.source.is_slow() { CANDIDATES } else { 1 };
        for _ in 1..count {
            if let Sample::Cluster(other) = self.draw_sample()
                && self.novelty(&other) > self.novelty(&best)
            {
                best = *other;
            }
        }

        for ingredient in ingredients(&best) {
            *self.ingredients.entry(ingredient).or_default() += 1;
        }
        best
    }

    /// How rare the ingredients are, for each machine that the run has to simulate.
    fn novelty(&self, input: &Input) -> u64 {
        let rarity = |ingredient: &String| 1_000_000 / (1 + u64::from(*self.ingredients.get(ingredient).unwrap_or(&0)));
        ingredients(input).iter().map(rarity).sum::<u64>() / (2 + input.scenario().nodes.len() as u64)
    }

    /// Aims at a scenario that has not run yet, so the time and the machine are a guess.
    fn guess_aim(&mut self, input: &Input) -> Option<Aim> {
        let mark = self.choose_mark()?;
        let MarkRecord { node: usual, is_of_leaf, .. } = self.marks[mark];
        let is_leaf = |node: usize| input.swarm().is_some_and(|swarm| swarm.is_leaf(node));
        let nodes: Vec<usize> = (0..input.scenario().nodes.len()).filter(|node| is_leaf(*node) == is_of_leaf).collect();
        let period_ms = vary::fault_period_ms(input);
        if nodes.is_empty() || period_ms.is_empty() {
            return None;
        }

        let at_ms = self.draw.between(period_ms.start, period_ms.end);
        // Machines keep their roles from run to run: leaves mostly sync with the same server, for example.
        let node = if nodes.contains(&usual) { usual } else { *self.draw.pick(&nodes) };
        Some(self.aim(mark, Sighting { node, at_ms, hit: 1 }))
    }

    /// Varies a kept run at one of the marks that have had the least attention.
    fn variation(&mut self) -> Option<Input> {
        let mark = self.choose_mark()?;
        let parents: Vec<&Kept> = self.kept.iter().filter(|kept| kept.sightings.contains_key(mark)).collect();
        if parents.is_empty() {
            // Without the attention, this mark would be chosen again and again.
            self.marks.get_mut(mark)?.strikes += 1;
            return None;
        }

        let [one, other] = [*self.draw.pick(&parents), *self.draw.pick(&parents)];
        let parent = if one.cost <= other.cost { one } else { other };
        let sighting = *self.draw.pick(&parent.sightings[mark]);
        let original = parent.input.clone();

        let mut input = original.clone();
        vary::vary(&mut input, self.aim(mark, sighting), &mut self.draw);
        if input == original || input.check().is_err() {
            return None;
        }
        Some(input)
    }

    /// Chooses a mark that few runs reach, or at which few faults were aimed.
    fn choose_mark(&mut self) -> Option<&'static str> {
        let mut seen: Vec<&'static str> = self.marks.keys().copied().collect();
        let favoured = *self.draw.pick(&FAVOURED);
        let is_favoured = |name: &&str| favoured.iter().any(|mark| mark.name == *name);
        if seen.iter().any(is_favoured) {
            seen.retain(is_favoured);
        }
        if seen.is_empty() {
            return None;
        }

        let compared: Vec<&'static str> = (0..MARKS_COMPARED).map(|_| *self.draw.pick(&seen)).collect();
        compared.into_iter().min_by_key(|mark| self.marks[mark].attention())
    }

    fn aim(&mut self, mark: &'static str, sighting: Sighting) -> Aim {
        self.marks.entry(mark).or_default().strikes += 1;
        Aim { mark, sighting, strike: *self.draw.pick(&Strike::WEIGHTED) }
    }

    /// Drops the kept run whose marks are the easiest to find in the others.
    fn drop_most_ordinary(&mut self) {
        let mut holders: BTreeMap<&str, u64> = BTreeMap::new();
        for mark in self.kept.iter().flat_map(|kept| kept.sightings.keys()) {
            *holders.entry(mark).or_default() += 1;
        }

        let rarity = |kept: &Kept| kept.sightings.keys().map(|mark| 1_000_000 / holders[mark].pow(2)).sum::<u64>();
        if let Some(index) = (0..self.kept.len()).min_by_key(|index| rarity(&self.kept[*index])) {
            self.kept.remove(index);
        }
    }
}

impl MarkRecord {
    /// Random faults also strike the marks that many runs reach, so those runs count too.
    const fn attention(&self) -> u64 {
        8 * self.strikes + self.runs
    }
}

//! Turns a seed into steps. Each step has a seed of its own, so a history still runs if some steps are removed.

use crate::forge::Forgery;
use crate::random::Random;

pub(crate) const REPLICAS: usize = 3;
/// The multiples of this seed give large histories. It is odd, so that they meet every choice of [`FORGERIES`].
const LARGE_EVERY: u64 = 1001;
/// With 1,000 operations each, these exceed the 50,000 plus ten for each shown value at which the engine prunes.
const REWRITES: usize = 70;
/// The forgeries that a history may have, by its seed modulo four.
const FORGERIES: [&[Forgery]; 4] = [
    &[],
    &[Forgery::NoNote],
    &[Forgery::Note],
    &[Forgery::NoNote, Forgery::Operation, Forgery::Operation, Forgery::Note],
];

#[derive(Clone)]
pub(crate) struct History {
    pub(crate) seed: u64,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Copy)]
pub(crate) struct Step {
    pub(crate) replica: usize,
    pub(crate) action: Action,
    pub(crate) seed: u64,
}

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Edit,
    /// Repeats the latest request that any replica has served.
    Retry,
    Rewrite,
    Forge(Forgery),
    Pull {
        from: usize,
    },
    Compact,
    Reload,
}

impl History {
    pub(crate) fn from_seed(seed: u64) -> Self {
        let random = &mut Random::from_seed(seed);
        let mut history = Self { seed, steps: Vec::new() };
        for _ in 0..10 + random.below(50) {
            history.push_random(random);
        }
        if history.is_large() {
            history.push_rewrites_and_late_changes(random);
        }
        history
    }

    pub(crate) const fn is_large(&self) -> bool {
        self.seed.is_multiple_of(LARGE_EVERY)
    }

    /// Replica 0 rewrites and prunes. Replica 1 has seen some of the rewrites, and replica 2 none, when they edit.
    fn push_rewrites_and_late_changes(&mut self, random: &mut Random) {
        let seen = random.below(REWRITES);
        for rewrite in 0..REWRITES {
            self.push(random, 0, Action::Rewrite);
            if rewrite == seen {
                self.push(random, 1, Action::Pull { from: 0 });
            }
        }

        // Local edits never prune, but loading them does.
        self.push(random, 0, Action::Reload);
        for late in 1..REPLICAS {
            for _ in 0..4 {
                self.push(random, 0, Action::Edit);
                let action = random.pick(&[Action::Edit, Action::Edit, Action::Retry]);
                self.push(random, late, action);
            }
            self.push(random, 0, Action::Pull { from: late });
        }

        for _ in 0..12 {
            self.push_random(random);
        }
    }

    fn push_random(&mut self, random: &mut Random) {
        let forgeries = FORGERIES[(self.seed % 4) as usize];
        let replica = random.below(REPLICAS);
        let action = match random.below(40) {
            0..11 => Action::Pull { from: (replica + 1 + random.below(REPLICAS - 1)) % REPLICAS },
            11..14 => Action::Compact,
            14 => Action::Reload,
            15..20 => Action::Retry,
            20..28 if !forgeries.is_empty() => Action::Forge(random.pick(forgeries)),
            _ => Action::Edit,
        };
        self.push(random, replica, action);
    }

    fn push(&mut self, random: &mut Random, replica: usize, action: Action) {
        self.steps.push(Step { replica, action, seed: random.next() });
    }
}

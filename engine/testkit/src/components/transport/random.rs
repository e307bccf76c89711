//! The engine's random numbers and shuffles are roughly uniform.

use std::collections::BTreeMap;

use knot_engine::Random;

use crate::components::{Checked, check};
use crate::draw::Draw;

const DRAWN: usize = 600;
/// The number of permutations of three items.
const KINDS: usize = 6;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut random = Random::new(&draw.bytes(), "chance");
    let mut orders = BTreeMap::new();
    let mut numbers = BTreeMap::new();
    for _ in 0..DRAWN {
        let mut three = [0, 1, 2];
        random.shuffle(&mut three);
        *orders.entry(three).or_insert(0) += 1;
        *numbers.entry(random.index(KINDS)).or_insert(0) += 1;
    }
    check(orders.values())?;
    check(numbers.values())
}

fn check<'a>(counts: impl ExactSizeIterator<Item = &'a usize> + Clone) -> Checked {
    let expected = DRAWN / KINDS / 2..=DRAWN / KINDS * 2;
    let is_even = counts.len() == KINDS && counts.clone().all(|count| expected.contains(count));
    check!(is_even, counts.collect::<Vec<_>>())
}

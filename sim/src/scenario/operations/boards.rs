//! Concurrent edits of arrays of objects, counters and recreated documents, for the reference model to judge.
//!
//! A *board* is a small document with such content. The test kit defines it, and its kinds of edit.

use std::ops::Range;

use knot_testkit::laws::board::KINDS;

use crate::draw::Draw;
use crate::scenario::BOARDS;
use crate::scenario::{Action, Operation, Target};

/// The model is slow, so each board gets few edits.
const EDITS: usize = 24;
/// A run has one board, and another for each such period.
const BOARD_EVERY_MS: u64 = 15_000;
const BOARDS_MAX: u64 = 4;
/// A board uses only this many kinds of edit, so that they meet often.
const KINDS_USED: [usize; 3] = [4, 8, KINDS.len()];
/// Mean pauses between bursts: from less than a round trip to longer than most faults.
const PAUSES_US: [u64; 3] = [20_000, 200_000, 1_500_000];

/// Appends the edits to `operations`. Each id selects its edit; see [`knot_testkit::laws::board::numbered`].
pub(crate) fn add(seed: u64, nodes: usize, time_ms: Range<u64>, operations: &mut Vec<Operation>) {
    let mut draw = Draw::new(seed, "boards");
    let highest_id = operations.iter().map(|operation| operation.id as usize).max().unwrap_or(0);
    let mut selector = highest_id / KINDS.len();
    let begin_us = time_ms.start * 1_000;
    let end_us = time_ms.end * 1_000;

    let board_count = (1 + time_ms.end / BOARD_EVERY_MS).min(BOARDS_MAX);
    for board in 0..board_count {
        let target = Target { zone: None, collection: BOARDS.to_owned(), key: format!("b{board}") };
        let mut kinds: Vec<usize> = (0..KINDS.len()).collect();
        draw.shuffle(&mut kinds);
        kinds.truncate(*draw.pick(&KINDS_USED));

        let pause_us = *draw.pick(&PAUSES_US);
        let mut at_us = draw.between(begin_us, end_us.saturating_sub(pause_us * EDITS as u64 / 2));
        for edit in 0..EDITS {
            // The first edit creates the board, and a pause always follows it.
            let is_simultaneous = edit != 1 && draw.chance(500);
            at_us += draw.between(0, if is_simultaneous { 3_000 } else { 2 * pause_us });

            // Divided by the number of kinds, an id gives the element to edit, and the kind of edit as the remainder.
            // The selector only grows, which keeps ids unique.
            selector += 1 + draw.index(3);
            let id = u32::try_from(selector * KINDS.len() + draw.pick(&kinds)).unwrap_or(u32::MAX);
            let node = draw.index(nodes);
            if at_us < end_us {
                let target = target.clone();
                operations.push(Operation { id, at_us, node, target, action: Action::Patch, replicas: 0 });
            }
        }
    }
    operations.sort_by_key(|operation| operation.at_us);
}

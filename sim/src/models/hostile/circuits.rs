//! Spoofed circuit steps that ignore flow control.
//!
//! A *step* is one message of a relayed session: it opens the circuit, carries bytes, grants credit (`Room`) or ends
//! it.

use bytes::Bytes;
use knot_engine::wire::Frame;
use knot_engine::{CIRCUIT_PIECE_BYTES, CIRCUIT_ROOM_BYTES, CIRCUIT_WINDOW_BYTES, CircuitId, NodeId, Step};

use crate::draw::Draw;

/// How many circuit numbers are in use. They are few, so that steps hit existing circuits.
const NUMBERS: u64 = 3;

/// A frame with a random step of a random circuit, which `me` need not have opened.
pub(super) fn step(draw: &mut Draw, me: NodeId, nodes: &[NodeId]) -> Bytes {
    let opener = if draw.chance(600) { me } else { *draw.pick(nodes) };
    let target = *draw.pick(nodes);

    let step = match draw.index(8) {
        0..4 => Step::Open,
        4 | 5 => Step::Bytes(vec![0; 1 + draw.index(CIRCUIT_PIECE_BYTES)].into()),
        6 => {
            let room = draw.between(CIRCUIT_ROOM_BYTES as u64, CIRCUIT_WINDOW_BYTES as u64 + 1);
            Step::Room(u32::try_from(room).unwrap_or(u32::MAX))
        }
        _ => Step::End,
    };

    let circuit = CircuitId { opener, target, number: draw.between(0, NUMBERS) };
    Frame::Circuit { circuit, step }.encode()
}

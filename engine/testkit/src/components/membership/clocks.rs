//! Clock offset estimates are within their error bound, also after a clock step.
//!
//! One server probes a scripted peer, whose answers carry its wall clock. Before some answers, one of the two clocks is
//! *stepped*: set forward or back. After each answer, the check compares the server's estimate with the true offset.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{Action, Config, Membership, Message, Via};
use knot_engine::{Faults, Instant, Random, Wall};

use super::table::{BEGIN, connect, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

const PROBES: usize = 40;
const ROUND_TRIP_MAX_MS: u64 = 400;
/// The error of two readings in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(3);
/// The share of probes before whose answer a clock is stepped.
const STEP_PER_MILLE: u64 = 150;
/// A step is larger than any round trip, so that the server can tell the two apart.
const STEP_MIN_MS: u64 = 2_000;
const STEP_MAX_MS: u64 = 100_000_000;
/// What both wall clocks show at first.
const WALL_START_MS: i64 = 1_000_000_000_000;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let random = Random::new(&draw.bytes(), "membership");
    let mut server = Membership::new(Config::default(), record(100, 1, 0), random, Faults::default(), BEGIN);
    let member = Arc::new(record(200, 1, 0));
    connect(&mut server, &member);

    // Each clock is given by its reading at `BEGIN`, which a step shifts.
    let wall_at =
        |start_ms: i64, now: Instant| Wall(start_ms + i64::try_from(now.since(BEGIN).as_millis()).unwrap_or(0));
    let mut our_start_ms = WALL_START_MS;
    let mut their_start_ms = WALL_START_MS;
    server.set_wall(wall_at(our_start_ms, BEGIN), BEGIN);

    for _ in 0..PROBES {
        let (asked, seq) = next_ping(&mut server)?;
        if draw.chance(STEP_PER_MILLE) {
            let step_ms = i64::try_from(draw.between(STEP_MIN_MS, STEP_MAX_MS)).unwrap_or(0);
            let clock = if draw.chance(500) { &mut our_start_ms } else { &mut their_start_ms };
            *clock += if draw.chance(500) { step_ms } else { -step_ms };
            server.set_wall(wall_at(our_start_ms, asked), asked);
        }

        // The peer reads its clock at any moment of the round trip.
        let round_trip_ms = draw.between(0, ROUND_TRIP_MAX_MS);
        let answered = asked + Duration::from_millis(draw.between(0, round_trip_ms + 1));
        let now = asked + Duration::from_millis(round_trip_ms);
        let view = server.view_hash().to_le_bytes();
        let answer = Message::Ack { seq, view, clock: Some(wall_at(their_start_ms, answered)), updates: Vec::new() };
        server.handle_message(member.node, Via::Datagram, answer, now);

        let estimate = server.member(&member.node).and_then(|member| member.clock).ok_or("no clock is shown")?;
        let error = Duration::from_millis(estimate.ahead_ms.abs_diff(their_start_ms - our_start_ms));
        check!(error <= estimate.within, estimate, their_start_ms - our_start_ms)?;

        // The error bound must be at least as tight as this sample alone allows.
        let sample_bound = Duration::from_millis(round_trip_ms) / 2 + ROUNDING;
        check!(estimate.within <= sample_bound, estimate, sample_bound)?;
    }
    Ok(())
}

/// Fires timers until the server sends a ping. Returns its time and sequence number.
fn next_ping(server: &mut Membership) -> Result<(Instant, u32), String> {
    loop {
        let (at, _) = server.poll_timeout().ok_or("no timer is set")?;
        server.handle_timeout(at);

        let mut last_seq = None;
        while let Some(action) = server.poll_action() {
            if let Action::Send { message: Message::Ping { seq, .. }, .. } = action {
                last_seq = Some(seq);
            }
        }
        if let Some(seq) = last_seq {
            return Ok((at, seq));
        }
    }
}

//! Clock offset estimates are within their error bound, also after a clock step.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{Action, Config, Membership, Message, Via};
use knot_engine::{Faults, Instant, Random, Wall};

use super::table::{BEGIN, connect, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

const PROBES: usize = 40;
const ROUND_TRIP_MS: u64 = 400;
/// The error of two readings in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(3);
/// Clock steps are larger than any round trip.
const STEP_PER_MILLE: u64 = 150;
const STEP_MS: [u64; 2] = [2_000, 100_000_000];

pub(super) fn run(draw: &mut Draw) -> Checked {
    let random = Random::new(&draw.bytes(), "membership");
    let mut server = Membership::new(Config::default(), record(100, 1, 0), random, Faults::default(), BEGIN);
    let member = Arc::new(record(200, 1, 0));
    connect(&mut server, &member);
    let wall_at =
        |start_ms: i64, now: Instant| Wall(start_ms + i64::try_from(now.since(BEGIN).as_millis()).unwrap_or(0));
    let mut ours = 1_000_000_000_000_i64;
    let mut theirs = 1_000_000_000_000_i64;
    server.set_wall(wall_at(ours, BEGIN), BEGIN);

    for _ in 0..PROBES {
        let (asked, seq) = next_ping(&mut server)?;
        if draw.chance(STEP_PER_MILLE) {
            let by = i64::try_from(draw.between(STEP_MS[0], STEP_MS[1])).unwrap_or(0);
            let clock = if draw.chance(500) { &mut ours } else { &mut theirs };
            *clock += if draw.chance(500) { by } else { -by };
            server.set_wall(wall_at(ours, asked), asked);
        }

        // The peer reads its clock at any moment of the round trip.
        let round_trip = draw.between(0, ROUND_TRIP_MS);
        let answered = asked + Duration::from_millis(draw.between(0, round_trip + 1));
        let now = asked + Duration::from_millis(round_trip);
        let view = server.view_hash().to_le_bytes();
        let answer = Message::Ack { seq, view, clock: Some(wall_at(theirs, answered)), updates: Vec::new() };
        server.handle_message(member.node, Via::Datagram, answer, now);

        let actual = server.member(&member.node).and_then(|member| member.clock).ok_or("no clock is shown")?;
        let off = Duration::from_millis(actual.ahead_ms.abs_diff(theirs - ours));
        check!(off <= actual.within, actual, theirs - ours)?;
        let sharp = Duration::from_millis(round_trip) / 2 + ROUNDING;
        check!(actual.within <= sharp, actual, sharp)?;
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

//! Looks for one bad path among parallel ones.
//!
//! ECMP and bonds choose a path by a hash of the ports, so all pings of one socket take the same path. This step sends
//! two pings from each of 32 other source ports. A port that loses one sends more, which tells a bad path from chance.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;

use super::{Echo, PING_INTERVAL, SMALL_PACKET_BYTES};
use crate::clues::LossyPort;
use crate::network::{Datagrams, Network};
use crate::observation::MTU_MIN;

const ROUNDS: usize = 4;
const PORTS_AT_ONCE: usize = 8;
const PINGS_PER_PORT: usize = 2;
const CONFIRMING_PINGS: usize = 24;
const CONTROL_PINGS: usize = 24;
/// Four of the confirming pings. An even loss of 1 % takes that many once in 10,000 times.
const LOSS_PERCENT_MIN: u32 = 15;
/// All ports share the probe's run, since a responder limits the rate of runs.
const PINGS_PER_RUN: usize = 256;

impl Echo {
    /// Does nothing if this port's pings show a fault already.
    pub(in crate::probe) async fn find_lossy_port(
        self,
        network: &dyn Network,
        limit_percent: u32,
    ) -> io::Result<Option<LossyPort>> {
        let own = self.summary();
        if own.loss_percent() >= limit_percent.max(1) || own.largest_packet_bytes < MTU_MIN {
            return Ok(None);
        }
        let round_trip = Duration::from_micros((own.round_trip_us + own.jitter_us).into());
        let on_socket = |socket: Box<dyn Datagrams>, next_number: &mut usize, pings: usize| {
            let (first_number, planned) = (*next_number, vec![SMALL_PACKET_BYTES; pings]);
            *next_number += pings;
            Self { first_number, planned, ..Self::new(socket, self.address, self.key.clone(), self.run) }
        };
        let mut next_number = self.sent.len();
        for round in 0..ROUNDS {
            if next_number + PORTS_AT_ONCE * PINGS_PER_PORT + CONFIRMING_PINGS + CONTROL_PINGS > PINGS_PER_RUN {
                break;
            }
            let mut ports = Vec::new();
            for turn in (0..).take(PORTS_AT_ONCE) {
                let Some(socket) = network.datagrams_from_new_port(self.address) else { return Ok(None) };
                let mut port = on_socket(socket?, &mut next_number, PINGS_PER_PORT);
                port.next_at += PING_INTERVAL * turn;
                ports.push(port);
            }
            join_all(Vec::from_iter(ports.iter_mut().map(|port| port.settle(round_trip)))).await;
            // A firewall may pass UDP only between cluster ports, which is all that servers need.
            if round == 0 && ports.iter().all(|port| port.answered == 0) {
                break;
            }
            let worst = ports.into_iter().min_by_key(|port| port.answered);
            if let Some(port) = worst.filter(|port| port.answered < PINGS_PER_PORT) {
                let mut again = on_socket(port.socket, &mut next_number, CONFIRMING_PINGS);
                let udp = again.settle(round_trip).await;
                if udp.loss_percent() >= limit_percent.max(LOSS_PERCENT_MIN) {
                    // A rate limit or an outage would hit the first port too.
                    let mut control = on_socket(self.socket, &mut next_number, CONTROL_PINGS);
                    let is_alone = control.settle(round_trip).await.loss_percent() * 2 < udp.loss_percent();
                    return Ok(Some(LossyPort { sent: udp.sent, answered: udp.answered, is_alone }));
                }
            }
        }
        Ok(None)
    }
}

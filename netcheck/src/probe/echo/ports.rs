//! Looks for one bad path among parallel ones.
//!
//! ECMP and bonds choose a path by a hash of the ports, so all pings of one socket take the same path. This step sends
//! two pings from each of 32 other source ports. A port that loses one sends more, which tells a bad path from chance.
//!
//! An [`Echo`] sends the pings of one socket. All pings of a probe carry one id, its *run*, and a one-byte number.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use super::{Echo, PING_INTERVAL, SMALL_PACKET_BYTES};
use crate::clues::LossyPort;
use crate::network::{Datagrams, Network};
use crate::observation::MTU_MIN;
use crate::wire::Key;

const ROUNDS: usize = 4;
const PORTS_AT_ONCE: usize = 8;
const PINGS_PER_PORT: usize = 2;
/// How many pings a port sends after it has lost one.
const CONFIRMING_PINGS: usize = 24;
/// How many pings the first port sends afterwards, for comparison.
const CONTROL_PINGS: usize = 24;
/// A bad path loses at least four of the confirming pings. An even loss of 1 % takes that many once in 10,000 times.
const LOSS_PERCENT_MIN: u32 = 15;
/// A run has this many ping numbers. All ports share the probe's run, since a responder limits the rate of runs.
const PINGS_PER_RUN: usize = 256;

/// Divides the unused ping numbers of a run among sockets.
struct SharedRun {
    address: SocketAddr,
    key: Key,
    id: [u8; 8],
    next_number: usize,
}

impl Echo {
    /// Looks for a source port that loses many pings. Does nothing if this port's pings show a fault already.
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
        let mut run = SharedRun { address: self.address, key: self.key, id: self.run, next_number: self.sent.len() };
        for _ in 0..ROUNDS {
            if !run.has_numbers_for_round() {
                break;
            }

            let Some(ports) = run.try_new_ports(network, round_trip).await? else { break };

            let worst = ports.into_iter().min_by_key(|port| port.answered);
            let Some(suspect) = worst.filter(|port| port.answered < PINGS_PER_PORT) else { continue };
            let mut confirmation = run.plan_pings(suspect.socket, CONFIRMING_PINGS);
            let udp = confirmation.run_plan(round_trip).await;
            if udp.loss_percent() < limit_percent.max(LOSS_PERCENT_MIN) {
                continue;
            }

            // A rate limit or an outage would hit the first port too.
            let mut control = run.plan_pings(self.socket, CONTROL_PINGS);
            let is_alone = control.run_plan(round_trip).await.loss_percent() * 2 < udp.loss_percent();

            // A limit on new flows, which this step itself has tripped, would silence all further ports.
            let can_try_more = run.next_number + PORTS_AT_ONCE * PINGS_PER_PORT <= PINGS_PER_RUN;
            if is_alone && udp.answered == 0 && can_try_more && run.try_new_ports(network, round_trip).await?.is_none()
            {
                break;
            }
            return Ok(Some(LossyPort { sent: udp.sent, answered: udp.answered, is_alone }));
        }
        Ok(None)
    }
}

impl SharedRun {
    fn has_numbers_for_round(&self) -> bool {
        self.next_number + PORTS_AT_ONCE * PINGS_PER_PORT + CONFIRMING_PINGS + CONTROL_PINGS <= PINGS_PER_RUN
    }

    /// Pings from the ports of one round. Returns `None` if none of them gets an answer: a firewall may pass UDP only
    /// between cluster ports, which is all that servers need.
    async fn try_new_ports(&mut self, network: &dyn Network, round_trip: Duration) -> io::Result<Option<Vec<Echo>>> {
        let Some(mut ports) = self.open_ports(network)? else { return Ok(None) };
        join_all(Vec::from_iter(ports.iter_mut().map(|port| port.run_plan(round_trip)))).await;
        if ports.iter().all(|port| port.answered == 0) { Ok(None) } else { Ok(Some(ports)) }
    }

    /// Opens the sockets of one round, with staggered starts. Returns `None` if the network has no source ports.
    fn open_ports(&mut self, network: &dyn Network) -> io::Result<Option<Vec<Echo>>> {
        let mut ports = Vec::new();
        for turn in (0..).take(PORTS_AT_ONCE) {
            let Some(socket) = network.datagrams_from_new_port(self.address) else { return Ok(None) };
            let mut port = self.plan_pings(socket?, PINGS_PER_PORT);
            port.next_at += PING_INTERVAL * turn;
            ports.push(port);
        }
        Ok(Some(ports))
    }

    /// Plans `pings` small pings from `socket`, under the next unused numbers.
    fn plan_pings(&mut self, socket: Box<dyn Datagrams>, pings: usize) -> Echo {
        let first_number = self.next_number;
        self.next_number += pings;
        assert!(self.next_number <= PINGS_PER_RUN, "a round begins only if the run has numbers for all of its pings");

        let planned = vec![SMALL_PACKET_BYTES; pings];
        Echo { first_number, planned, ..Echo::new(socket, self.address, self.key.clone(), self.id) }
    }
}

//! UDP pings: loss, round trip, jitter and path MTU.
//!
//! Small pings measure loss and delay, and large ones the MTU. Each ping carries the id of its probe, the *run*, and a
//! number within that run. The responder's *pong* repeats both.

mod ports;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::network::Datagrams;
use crate::observation::{MTU_MIN, Udp, micros};
use crate::wire::{DATAGRAM_BYTES_MAX, Datagram, Key};

const PING_INTERVAL: Duration = Duration::from_millis(10);
const SMALL_PACKET_BYTES: u16 = 88;
/// How many small pings are sent during the connect. More would use up the few ICMP errors that a router sends in a
/// second.
const FIRST_PINGS: usize = 3;
/// How many small pings every probe sends. With both directions, a loss of 5 % goes unnoticed in fewer than 2 % of the
/// checks.
const USUAL_PINGS: usize = 40;
/// How many more are sent to measure loss and jitter precisely.
const LOSS_PINGS: usize = 100;
/// How often a lost large ping is repeated, so that heavy loss does not look like a low MTU.
const LARGE_PINGS: usize = 24;
/// The packet sizes that narrow down a low MTU.
const MTU_STEPS: [u16; 8] = [256, 400, 576, 800, 900, 1_000, 1_100, 1_200];
const REPLY_MARGIN: Duration = Duration::from_millis(500);

/// The pings of one socket.
pub(super) struct Echo {
    address: SocketAddr,
    socket: Box<dyn Datagrams>,
    key: Key,
    run: [u8; 8],
    /// The number of this socket's first ping. Lower numbers of the run belong to other sockets.
    first_number: usize,
    /// The packet size of each ping, including those that have been sent.
    planned: Vec<u16>,
    sent: Vec<Ping>,
    answered: usize,
    /// When the next ping is due.
    next_at: Instant,
    denied_locally: bool,
}

struct Ping {
    packet_bytes: u16,
    sent_at: Instant,
    /// This is `None` until the pong arrives.
    round_trip_us: Option<u32>,
}

impl Echo {
    pub(super) fn new(socket: Box<dyn Datagrams>, address: SocketAddr, key: Key, run: [u8; 8]) -> Self {
        let mut planned = vec![SMALL_PACKET_BYTES; FIRST_PINGS];
        planned.push(MTU_MIN);
        let next_at = Instant::now();
        Self {
            address,
            socket,
            key,
            run,
            first_number: 0,
            planned,
            sent: Vec::new(),
            answered: 0,
            next_at,
            denied_locally: false,
        }
    }

    /// Sends pings and receives pongs until `work` completes.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = self.step() => {}
            }
        }
    }

    /// Sends the remaining pings and returns the results. `wants_more_pings` asks for the larger sample even if the
    /// usual one shows no fault.
    pub(super) async fn finish(&mut self, round_trip: Duration, wants_more_pings: bool) -> Udp {
        self.planned.extend([SMALL_PACKET_BYTES; USUAL_PINGS - FIRST_PINGS]);
        let mut udp = self.run_plan(round_trip).await;

        let has_loss = self.answered < self.sent.len();
        let has_jitter = udp.jitter_us > micros(REPLY_MARGIN / 4);
        if wants_more_pings || has_loss || has_jitter {
            self.planned.extend([SMALL_PACKET_BYTES; LOSS_PINGS]);
            udp = self.run_plan(round_trip).await;
        }

        // Small pings pass, but the large one was lost. Repeat it, and try each smaller size twice.
        if udp.answered > 0 && udp.largest_packet_bytes < MTU_MIN {
            self.planned.extend([MTU_MIN; LARGE_PINGS].iter().chain(&MTU_STEPS).chain(&MTU_STEPS));
            udp = self.run_plan(round_trip).await;
        }
        udp
    }

    /// Sends all planned pings, waits for their pongs, and summarizes all pings so far.
    async fn run_plan(&mut self, round_trip: Duration) -> Udp {
        while self.sent.len() < self.planned.len() {
            self.step().await;
        }

        let slowest_us = self.sent.iter().filter_map(|ping| ping.round_trip_us).max().unwrap_or(0);
        let expected = round_trip.max(Duration::from_micros(slowest_us.into()));
        let deadline = self.next_at + expected * 3 / 2 + REPLY_MARGIN;
        let replies = async {
            while self.answered < self.sent.len() {
                self.receive().await;
            }
        };
        let _ = timeout_at(deadline, replies).await;
        self.summary()
    }

    /// Sends the next ping if it is due. Otherwise, it waits for a datagram until then.
    async fn step(&mut self) {
        match self.planned.get(self.sent.len()) {
            Some(&packet_bytes) if Instant::now() >= self.next_at => self.send(packet_bytes),
            Some(_) => timeout_at(self.next_at, self.receive()).await.unwrap_or(()),
            None => self.receive().await,
        }
    }

    fn send(&mut self, packet_bytes: u16) {
        let number = u8::try_from(self.first_number + self.sent.len()).expect("a run plans at most 256 pings");
        let header_bytes = if self.address.is_ipv4() { 28 } else { 48 };
        let ping = Datagram::Ping { run: self.run, number, got_pong: self.answered > 0 };
        let sealed = ping.seal(&self.key, usize::from(packet_bytes - header_bytes));

        let sent_at = Instant::now();
        self.denied_locally |=
            self.socket.send(&sealed).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
        self.sent.push(Ping { packet_bytes, sent_at, round_trip_us: None });
        self.next_at = sent_at + PING_INTERVAL;
    }

    /// Waits for one datagram, and records it if it is the first pong for one of this socket's pings.
    async fn receive(&mut self) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX];
        let Ok(length) = self.socket.receive(&mut buffer).await else {
            // The pause keeps a failing socket from causing a busy loop.
            return sleep(PING_INTERVAL).await;
        };

        if let Some(Datagram::Pong { run, number }) = Datagram::open(&self.key, &buffer[..length])
            && run == self.run
            && let Some(index) = usize::from(number).checked_sub(self.first_number)
            && let Some(ping) = self.sent.get_mut(index)
            && ping.round_trip_us.is_none()
        {
            ping.round_trip_us = Some(micros(ping.sent_at.elapsed()));
            self.answered += 1;
            assert!(self.answered <= self.sent.len(), "each ping counts once");
        }
    }

    fn summary(&self) -> Udp {
        let mut udp = Udp { denied_locally: self.denied_locally, ..Udp::default() };
        let mut times_us = Vec::new();
        for ping in &self.sent {
            if ping.round_trip_us.is_some() {
                udp.largest_packet_bytes = udp.largest_packet_bytes.max(ping.packet_bytes);
            }
            if ping.packet_bytes == SMALL_PACKET_BYTES {
                udp.sent += 1;
                udp.answered += u32::from(ping.round_trip_us.is_some());
                udp.answered_before_loss += u32::from(udp.answered == udp.sent);
                times_us.extend(ping.round_trip_us);
            }
        }

        times_us.sort_unstable();
        let percentile = |rank: usize| times_us.get(times_us.len() * rank / 100).copied().unwrap_or(0);
        Udp { round_trip_us: percentile(50), jitter_us: percentile(90) - percentile(10), ..udp }
    }
}

//! The schedule of the driver's periodic tasks. They run with the first timeout after they are due.

use std::time::Duration;

use knot_engine::Instant;

use crate::handle::ServerEngine;
use crate::links::{SharedAddress, shared_addresses};

pub(super) const FAST_INTERVAL: Duration = Duration::from_secs(1);
const SLOW_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Upkeep {
    /// Schedules the sharing of answered handshakes, the upkeep of tunnels and the checks of storage.
    pub(super) every_second: Ticker,
    /// Schedules the refill of the reserve of descriptors, and the search for shared addresses.
    pub(super) every_ten_seconds: Ticker,
    /// Addresses that several servers advertise, as last logged.
    shared: Vec<SharedAddress>,
}

impl Upkeep {
    pub(super) fn new() -> Self {
        Self {
            every_second: Ticker::new(FAST_INTERVAL),
            every_ten_seconds: Ticker::new(SLOW_INTERVAL),
            shared: Vec::new(),
        }
    }

    pub(super) fn warn_of_shared_addresses(&mut self, engine: &ServerEngine, now: Instant) {
        let shared = shared_addresses(engine, now);
        for address in shared.iter().filter(|address| !self.shared.contains(address)) {
            tracing::warn!(
                address = %address.address,
                servers = address.names().join(", "),
                "several servers advertise one address, so only one of them is reachable; give each its own `advertise_addr` in [server.cluster]"
            );
        }
        self.shared = shared;
    }
}

/// Due at the start, and then one interval after each run.
#[derive(Debug)]
pub(super) struct Ticker {
    interval: Duration,
    next: Instant,
}

impl Ticker {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, next: Instant::ZERO }
    }

    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// Returns whether a run is due, and if so schedules the next.
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.next <= now;
        if is_due {
            self.next = now + self.interval;
        }
        is_due
    }
}

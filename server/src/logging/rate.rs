//! Limits how many lines each place in the code may log, so that a flood of requests cannot fill the disk.
//!
//! Each place has a budget of its own. A flood of one message therefore hides no other.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// A place that has been quiet may log the lines of this long a time at once.
const BURST: Duration = Duration::from_secs(60);
/// The least time between two warnings about the dropped lines of one place.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(super) struct RateLimit {
    lines_per_second: Arc<AtomicU32>,
    budgets: Arc<Mutex<HashMap<Identifier, Budget>>>,
}

#[derive(Debug)]
struct Budget {
    /// Each line moves this time on by its share of a second. It may run ahead of the clock by [`BURST`].
    spent_until: Instant,
    /// The lines that were dropped since the last warning.
    dropped: u64,
    warn_from: Instant,
}

impl RateLimit {
    pub(super) fn new(lines_per_second: u32) -> Self {
        Self { lines_per_second: Arc::new(lines_per_second.into()), budgets: Arc::default() }
    }

    pub(super) fn set(&self, lines_per_second: u32) {
        self.lines_per_second.store(lines_per_second, Ordering::Relaxed);
    }
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let now = Instant::now();
        let cost = Duration::from_secs(1) / self.lines_per_second.load(Ordering::Relaxed);

        let mut budgets = self.budgets.lock().unwrap_or_else(PoisonError::into_inner);
        let budget = budgets.entry(event.metadata().callsite()).or_insert_with(|| Budget::new(now));
        let is_admitted = budget.admit(cost, now);
        let dropped = budget.take_dropped(now);

        // The warning passes through this function too.
        drop(budgets);
        if let Some(dropped) = dropped {
            let from = event.metadata().target();
            tracing::warn!(dropped, from, "too many log lines of one kind; `log_rate` in [server] sets the limit");
        }
        is_admitted
    }
}

impl Budget {
    const fn new(now: Instant) -> Self {
        Self { spent_until: now, dropped: 0, warn_from: now }
    }

    fn admit(&mut self, cost: Duration, now: Instant) -> bool {
        let spent_until = self.spent_until.max(now) + cost;
        if spent_until > now + BURST {
            self.dropped += 1;
            return false;
        }
        self.spent_until = spent_until;
        true
    }

    /// The number of dropped lines, if a warning about them is due.
    fn take_dropped(&mut self, now: Instant) -> Option<u64> {
        if self.dropped == 0 || now < self.warn_from {
            return None;
        }
        self.warn_from = now + WARNING_INTERVAL;
        Some(std::mem::take(&mut self.dropped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_one_burst_and_then_the_rate() {
        let start = Instant::now();
        let mut budget = Budget::new(start);
        let mut admitted = |at: Instant| (0..1_000).filter(|_| budget.admit(Duration::from_millis(100), at)).count();

        assert_eq!(admitted(start), 600);
        assert_eq!(admitted(start + Duration::from_secs(2)), 20);
        assert_eq!(admitted(start + Duration::from_secs(3_600)), 600);
        assert_eq!(budget.take_dropped(start), Some(1_780));
    }
}

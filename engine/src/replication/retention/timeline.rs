//! The age of index positions, in the node's running time. Wall clocks play no part.
//!
//! Retention asks which position is, say, 30 days old. The answer comes from samples, and errs towards keeping history.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::Instant;

/// Neighbouring samples are at most this fraction of their age apart, so a year takes about 300 samples.
const PRECISION: u64 = 16;

/// Samples of the index position over time. Older samples are further apart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Timeline {
    /// Running time at the last tick, over all runs.
    clock_ms: u64,
    /// Pairs of a running time and the index position at it. Both ascend.
    samples: Vec<(u64, u64)>,
    /// When this run last ticked.
    #[serde(skip)]
    ticked: Option<Instant>,
}

impl Timeline {
    /// The running time of all runs together.
    pub(super) fn clock_ms(&self, now: Instant) -> u64 {
        self.clock_ms.saturating_add(self.ticked.map_or(0, |ticked| milliseconds(now.since(ticked))))
    }

    /// Advances the clock to a time that another row proves. A crash loses the running time since the last save.
    pub(super) fn has_reached(&mut self, clock_ms: u64) {
        self.clock_ms = self.clock_ms.max(clock_ms);
    }

    /// Advances the clock, and adds a sample if the position has moved.
    pub(super) fn tick(&mut self, position: u64, now: Instant) {
        self.clock_ms = self.clock_ms(now);
        self.ticked = Some(now);
        if self.position() >= position {
            return;
        }

        // Drop each sample whose two neighbours are close enough for their age. That only makes positions look younger.
        let mut kept: Vec<(u64, u64)> = Vec::with_capacity(self.samples.len() + 1);
        for (at_ms, position) in self.samples.drain(..).chain([(self.clock_ms, position)]) {
            if let [.., (before_ms, _), _] = kept[..]
                && at_ms.saturating_sub(before_ms) <= self.clock_ms.saturating_sub(at_ms) / PRECISION
            {
                kept.pop();
            }
            kept.push((at_ms, position));
        }
        self.samples = kept;
    }

    pub(super) fn position(&self) -> u64 {
        self.samples.last().map_or(0, |(_, position)| *position)
    }

    /// The position at the first start. A store that was restored from a backup holds the backup up to there.
    pub(super) fn inherited(&self) -> u64 {
        self.samples.first().filter(|(at_ms, _)| *at_ms == 0).map_or(0, |(_, position)| *position)
    }

    /// The greatest position at least `age` old at the last tick.
    pub(super) fn older_than(&self, age: Duration) -> u64 {
        let Some(then_ms) = self.clock_ms.checked_sub(milliseconds(age)) else { return 0 };
        let older = self.samples.partition_point(|(at_ms, _)| *at_ms <= then_ms);
        older.checked_sub(1).and_then(|last| self.samples.get(last)).map_or(0, |(_, position)| *position)
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_year_of_ticks_takes_few_samples_and_never_overstates_an_age() {
        let (mut timeline, tick, ticks) = (Timeline::default(), Duration::from_secs(600), 52_560);
        for position in 1..=ticks {
            timeline.tick(position.into(), Instant::ZERO + tick * position);
        }
        assert!(timeline.samples.len() < 320, "{}", timeline.samples.len());
        for age in [1, 10, 4_320, 40_000] {
            let expected = u64::from(ticks - age - age / 15)..=u64::from(ticks - age);
            assert!(expected.contains(&timeline.older_than(tick * age)), "{age}");
        }
        assert_eq!(timeline.older_than(Duration::MAX), 0);
    }
}

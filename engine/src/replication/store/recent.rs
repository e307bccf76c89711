//! Remembers which updates were pushed lately, so that repair can skip the documents whose pushes may still be on their
//! way.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use crate::config::RECENT;
use crate::time::Instant;

/// Index positions with the time of their push, oldest first. A commit of an import takes one entry.
#[derive(Debug, Default)]
pub(super) struct RecentPushes(VecDeque<(RangeInclusive<u64>, Instant)>);

impl RecentPushes {
    /// When the update at this index position was pushed. That may be longer ago than [`RECENT`].
    pub(super) fn get(&self, sequence: u64) -> Option<Instant> {
        let (positions, at) = self.0.get(self.0.partition_point(|(positions, _)| *positions.end() < sequence))?;
        positions.contains(&sequence).then_some(*at)
    }

    /// The positions of successive calls must ascend.
    pub(super) fn insert(&mut self, sequence: u64, now: Instant) {
        if let Some((positions, at)) = self.0.back_mut()
            && *at == now
            && *positions.end() + 1 == sequence
        {
            *positions = *positions.start()..=sequence;
            return;
        }

        self.expire(now);
        self.0.push_back((sequence..=sequence, now));
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while self.0.pop_front_if(|(_, at)| now.since(*at) >= RECENT).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pushed_positions_are_recent_until_they_expire() {
        let (start, later) = (Instant::ZERO, Instant::ZERO + RECENT / 2);
        let mut recent = RecentPushes::default();
        for (sequence, now) in [(2, start), (3, start), (5, start), (6, later)] {
            recent.insert(sequence, now);
        }
        let times = |recent: &RecentPushes| Vec::from_iter((1..=7).map(|sequence| recent.get(sequence)));
        assert_eq!(times(&recent), [None, Some(start), Some(start), None, Some(start), Some(later), None]);

        recent.expire(start + RECENT);
        assert_eq!(times(&recent), [None, None, None, None, None, Some(later), None]);
    }
}

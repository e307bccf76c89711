//! Tells how long documents have been unchanged, without trusting the wall clock.
//!
//! Each update of a document gets the server's next sequence number. The server periodically *samples* the last number,
//! and ages the samples while it runs. With the samples (60 s, 4) and (0 s, 9), every document up to number 4 is at
//! least a minute old. Old samples are thinned, so a few hundred cover decades.

use std::fmt::Write;
use std::time::Duration;

use knot_node::handle::{Position, Runs};

/// Thinning leaves gaps of at most a sample's age divided by this.
const PRECISION: u32 = 8;
/// Stored samples are coarser, to save space.
const STORED_GAP: Duration = Duration::from_secs(3_600);
const STORED_MAX: usize = 1_000;

/// The samples, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Ages(Vec<Sample>);

/// Says that the store had reached `sequence` at least `age` ago.
#[derive(Clone, Copy, Debug)]
struct Sample {
    age: Duration,
    sequence: u64,
}

impl Sample {
    /// Reads `{seconds}:{sequence}`.
    fn parse(word: &str) -> Option<Self> {
        let (seconds, sequence) = word.split_once(':')?;
        Some(Self { age: Duration::from_secs(seconds.parse().ok()?), sequence: sequence.parse().ok()? })
    }
}

impl Ages {
    /// Ages all samples by the time that has `passed`, and samples `sequence` if it is new.
    pub(super) fn advance(&mut self, passed: Duration, sequence: u64) {
        for sample in &mut self.0 {
            sample.age = sample.age.saturating_add(passed);
        }

        if self.0.last().is_none_or(|last| last.sequence < sequence) {
            self.0.push(Sample { age: Duration::ZERO, sequence });
            self.thin(Duration::ZERO);
        }
    }

    /// The highest sequence number known to be at least this old.
    pub(super) fn older_than(&self, age: Duration) -> u64 {
        self.0.iter().rfind(|sample| sample.age >= age).map_or(0, |sample| sample.sequence)
    }

    /// The stored form: the feed position of the last sample, then `{seconds}:{sequence}` for each.
    pub(super) fn encode(&self, runs: &Runs) -> String {
        let mut stored = self.clone();
        stored.thin(STORED_GAP);

        let mut text = runs.position(self.older_than(Duration::ZERO)).to_string();
        for Sample { age, sequence } in stored.0 {
            let _ = write!(text, " {}:{sequence}", age.as_secs());
        }
        text
    }

    /// Reads the stored form. Returns `None` unless `is_held` accepts its position: a restored server uses sequence
    /// numbers a second time, so later samples would make new documents look old.
    pub(super) fn decode(text: &str, is_held: impl FnOnce(Position) -> bool) -> Option<Self> {
        let mut words = text.split(' ');
        let position = words.next()?.parse().ok()?;
        let samples = words.take(STORED_MAX).map(Sample::parse).collect::<Option<_>>()?;
        is_held(position).then_some(Self(samples))
    }

    /// Removes samples whose neighbours are close together. That only makes documents look younger.
    fn thin(&mut self, gap: Duration) {
        let mut at = 0;
        while let Some([older, _, younger]) = self.0.get(at..at + 3) {
            if older.age.saturating_sub(younger.age) <= gap.max(younger.age / PRECISION) {
                self.0.remove(at + 1);
            } else {
                at += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_marks_never_overstate_an_age_and_understate_it_by_an_eighth_at_most() {
        const SECONDS: u64 = 50_000;
        let mut ages = Ages::default();
        (1..=SECONDS).for_each(|sequence| ages.advance(Duration::from_secs(1), sequence));
        assert!(ages.0.len() < 150, "{}", ages.0.len());
        for asked in [1, 7, 100, 9_999, 40_000] {
            let age = SECONDS - ages.older_than(Duration::from_secs(asked));
            assert!((asked..=asked + asked / 8).contains(&age), "{asked}: {age}");
        }
        assert_eq!(ages.older_than(Duration::MAX), 0);
    }

    #[test]
    fn stored_marks_count_only_if_the_server_still_holds_their_position() {
        let text = format!("{}-9 60:4 0:9", "01".repeat(16));
        let ages = Ages::decode(&text, |position| position.sequence == 9).unwrap();
        assert_eq!([60, 61].map(|age| ages.older_than(Duration::from_secs(age))), [4, 0]);
        assert!(Ages::decode(&text, |_| false).is_none());
    }
}

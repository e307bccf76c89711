//! Remembers when documents were last pushed, so that repair can skip those whose pushes may still be on their way.

use std::collections::{BTreeMap, VecDeque};

use super::records::DocKey;
use crate::config::RECENT;
use crate::time::Instant;

/// The documents expire in whole generations. During an import, removing them one by one would stall the engine.
#[derive(Debug, Default)]
pub(super) struct RecentPushes {
    /// The oldest first. Each spans at most half of [`RECENT`].
    generations: VecDeque<Generation>,
}

/// The pushes between `first` and `last`.
#[derive(Debug)]
struct Generation {
    first: Instant,
    last: Instant,
    pushed: BTreeMap<DocKey, Instant>,
}

impl RecentPushes {
    /// The time of the document's last push. It may be older than [`RECENT`].
    pub(super) fn get(&self, key: &DocKey) -> Option<Instant> {
        self.generations.iter().rev().find_map(|generation| generation.pushed.get(key)).copied()
    }

    pub(super) fn insert(&mut self, key: DocKey, now: Instant) {
        match self.generations.back_mut().filter(|newest| now.since(newest.first) < RECENT / 2) {
            Some(newest) => {
                newest.last = newest.last.max(now);
                newest.pushed.insert(key, now);
            }
            None => {
                self.expire(now);
                self.generations.push_back(Generation { first: now, last: now, pushed: BTreeMap::from([(key, now)]) });
            }
        }
    }

    pub(super) fn remove(&mut self, key: &DocKey) {
        for generation in &mut self.generations {
            generation.pushed.remove(key);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.generations.retain(|generation| now.since(generation.last) < RECENT);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Random;

    #[test]
    fn a_push_is_known_for_as_long_as_it_is_recent() {
        let (mut recent, mut all, mut now) = (RecentPushes::default(), BTreeMap::new(), Instant::ZERO);
        let mut random = Random::new(&[1; 32], "pushes");
        for _ in 0..5_000 {
            now = now + Duration::from_millis(random.below(100));
            let key = DocKey([random.bytes()[0] % 16; 24]);
            let is_recent = |at: &Instant| now.since(*at) < RECENT;
            assert_eq!(recent.get(&key).filter(is_recent), all.get(&key).copied().filter(is_recent));
            match random.index(8) {
                0 => recent.expire(now),
                1 => {
                    recent.remove(&key);
                    all.remove(&key);
                }
                _ => {
                    recent.insert(key, now);
                    all.insert(key, now);
                }
            }
            assert!(recent.generations.len() <= 4);
        }
    }
}

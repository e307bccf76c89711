//! Suspicion timeouts (Lifeguard, section IV-B).
//!
//! A suspected member is declared failed unless it refutes the suspicion in time. Each member after the first whose
//! probe it has missed confirms the suspicion. The timeout starts at its maximum, and confirmations shorten it to its
//! minimum. Both grow with the logarithm of `live`, the number of live members.

use std::collections::BTreeSet;
use std::time::Duration;

use super::config::Config;
use super::entry::Version;
use crate::identity::NodeId;
use crate::time::Instant;

const ACCUSERS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    /// The suspected version of the member. The member refutes the suspicion with a higher one.
    pub(super) version: Version,
    pub(super) since: Instant,
    pub(super) accusers: BTreeSet<NodeId>,
    /// Accusers that got "connection refused".
    pub(super) refused: BTreeSet<NodeId>,
    /// Whether the suspect has had its one extension of the timeout, for having been heard meanwhile.
    pub(super) extended: bool,
}

impl Suspicion {
    pub(super) fn new(version: Version, since: Instant) -> Self {
        Self { version, since, accusers: BTreeSet::new(), refused: BTreeSet::new(), extended: false }
    }

    /// Returns whether the accusation is new.
    pub(super) fn accuse(&mut self, accuser: NodeId, refused: bool) -> bool {
        let is_new_accuser = self.accusers.len() < ACCUSERS_MAX && self.accusers.insert(accuser);
        let is_new_refusal = refused && self.refused.len() < ACCUSERS_MAX && self.refused.insert(accuser);
        is_new_accuser || is_new_refusal
    }

    /// Whether the first accuser has been joined by all the others that the minimum timeout needs.
    pub(super) fn is_confirmed(&self, config: &Config) -> bool {
        self.accusers.len() > config.suspicion_confirmations
    }

    pub(super) fn deadline(&self, config: &Config, live: usize) -> Instant {
        self.since + timeout_for(config, live, self.accusers.len().saturating_sub(1))
    }
}

pub(super) fn max_timeout(config: &Config, live: usize) -> Duration {
    min_timeout(config, live) * config.suspicion_max_factor
}

/// The configured minimum up to 10 members, twice that at 100, and three times at 1,000.
fn min_timeout(config: &Config, live: usize) -> Duration {
    config.suspicion_min * log10_permille(live.max(10)) / 1000
}

/// Falls from maximum to minimum by log(confirmations + 1) / log(wanted + 1).
fn timeout_for(config: &Config, live: usize, confirmations: usize) -> Duration {
    let least = min_timeout(config, live);
    // Neither the suspect nor the first accuser can confirm.
    let wanted = config.suspicion_confirmations.min(live.saturating_sub(2));
    if confirmations >= wanted {
        return least;
    }

    let most = least * config.suspicion_max_factor;
    let reduction_permille = log10_permille(confirmations + 1) * 1000 / log10_permille(wanted + 1).max(1);
    most.saturating_sub((most - least) * reduction_permille / 1000)
}

/// Approximates 1000 log10(n) in integers, so that all platforms agree.
fn log10_permille(n: usize) -> u32 {
    let n = u64::try_from(n.max(1)).unwrap_or(u64::MAX);

    // Interpolate log2 linearly between two powers of two, then multiply by log10(2) = 0.30103.
    let power = n.ilog2();
    let below = 1_u64 << power;
    let fraction = (u128::from(n - below) * 1000) / u128::from(below);
    let log2 = u128::from(power) * 1000 + fraction;
    u32::try_from(log2 * 30_103 / 100_000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspicion_shrinks_with_confirmations_and_grows_with_the_cluster() {
        let config = Config::default();
        let of = |live, confirmations| timeout_for(&config, live, confirmations);
        assert!(of(30, 0) > of(30, 1) && of(30, 1) > of(30, 2) && of(30, 2) > of(30, 3));
        assert_eq!(of(30, 3), of(30, 9));
        assert!(of(1000, 3) > of(30, 3));
        assert!(of(30, 0).as_millis() / of(30, 3).as_millis() >= 5);
        assert_eq!(of(2, 0), of(10, 3));
    }
}

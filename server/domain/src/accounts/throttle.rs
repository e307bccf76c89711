//! Login throttling by account and by host.
//!
//! Each server allows only its share of [`TRIES_MAX`], so that the limit holds during partitions. Failures reported by
//! peers count against the total. A client with a session of the account has its own counter, so guessing cannot lock
//! the owner out.
//!
//! A *host* is an IPv4 address or an IPv6 /64.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, PoisonError};

use super::refusal::Refusal;

/// Failures per account and hour, cluster-wide.
pub const TRIES_MAX: u32 = 100;
/// Failures before backoff starts.
const FREE_TRIES: u32 = 5;
/// The backoff doubles with each failure, up to this wait.
const WAIT_S_MAX: u64 = 60;
/// A server allows at least this many failures an hour, however large the cluster is.
const TRIES_PER_SERVER_MIN: u32 = FREE_TRIES;
/// Attempts per host and minute, including successful ones.
pub const HOST_TRIES_MAX: u32 = 120;
/// Counters per map; the oldest is evicted.
const COUNTED_MAX: usize = 20_000;

const HOUR_MS: i64 = 3_600_000;
const MINUTE_MS: i64 = 60_000;

/// This server's counters of login attempts. They are in memory, so a restart resets them.
#[derive(Debug, Default)]
pub struct Tries {
    accounts: Mutex<HashMap<[u8; 16], Window>>,
    /// The counters of unknown names, whose keys start with `?`. They are separate, so that invented names cannot evict
    /// real accounts.
    unknown_names: Mutex<HashMap<[u8; 16], Window>>,
    hosts: Mutex<HashMap<[u8; 8], Window>>,
}

/// Counts the attempts of one account in an hour, or of one host in a minute.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    /// Hours or minutes since the epoch.
    period: i64,
    count: u32,
    /// The time of the last counted attempt, in Unix milliseconds.
    last: i64,
}

#[must_use]
pub(super) fn hour(now: i64) -> i64 {
    now.div_euclid(HOUR_MS)
}

/// Whether to write this count of failures to a record. Only 5, 10, 20 and so on are written, so that guessing cannot
/// fill disks.
#[must_use]
pub(super) fn should_replicate(count: u32) -> bool {
    count >= FREE_TRIES && count.is_multiple_of(FREE_TRIES) && (count / FREE_TRIES).is_power_of_two()
}

impl Tries {
    /// Counts an attempt as failed before verification, so that concurrent attempts cannot bypass the limit. Returns
    /// the new count; throttled attempts are not counted.
    ///
    /// `elsewhere` is this hour's count on peers. `servers` includes this server.
    pub fn begin(&self, account: &str, elsewhere: u32, servers: usize, now: i64) -> Result<u32, Refusal> {
        let key = hashed(account);
        let mut accounts = self.counts(account).lock().unwrap_or_else(PoisonError::into_inner);
        let known = accounts.get(&key).filter(|window| window.period == hour(now)).copied().unwrap_or_default();

        let allowed = tries_per_server(servers).min(TRIES_MAX.saturating_sub(elsewhere));
        if known.count >= allowed {
            return Err(refuse_until_next_period(HOUR_MS, now));
        }

        if let Some(wait_s) = backoff_s(known.count) {
            if known.last > now
                && let Some(window) = accounts.get_mut(&key)
            {
                // The clock stepped back: restart the backoff.
                window.last = now;
            }
            let passed_s = u64::try_from(now.saturating_sub(known.last) / 1_000).unwrap_or(0);
            if passed_s < wait_s {
                return Err(Refusal::TooManyTries { wait_s: wait_s - passed_s });
            }
        }

        Ok(count_in(&mut accounts, key, hour(now), now))
    }

    /// Resets the count after a successful login.
    pub fn forget(&self, account: &str) {
        self.counts(account).lock().unwrap_or_else(PoisonError::into_inner).remove(&hashed(account));
    }

    fn counts(&self, account: &str) -> &Mutex<HashMap<[u8; 16], Window>> {
        if account.starts_with('?') { &self.unknown_names } else { &self.accounts }
    }

    /// Counts an attempt from `host`, and fails beyond [`HOST_TRIES_MAX`] in one minute. `now` is Unix milliseconds.
    pub fn count_host(&self, host: [u8; 8], now: i64) -> Result<(), Refusal> {
        let mut hosts = self.hosts.lock().unwrap_or_else(PoisonError::into_inner);
        if count_in(&mut hosts, host, now.div_euclid(MINUTE_MS), now) <= HOST_TRIES_MAX {
            return Ok(());
        }
        Err(refuse_until_next_period(MINUTE_MS, now))
    }
}

fn hashed(account: &str) -> [u8; 16] {
    let mut key = [0; 16];
    key.copy_from_slice(&blake3::hash(account.as_bytes()).as_bytes()[..16]);
    key
}

/// This server's part of [`TRIES_MAX`].
fn tries_per_server(servers: usize) -> u32 {
    let servers = u32::try_from(servers.max(1)).unwrap_or(u32::MAX);
    (TRIES_MAX / servers).max(TRIES_PER_SERVER_MIN)
}

/// How long the next attempt must wait after this many failures, or `None` if it is still free.
fn backoff_s(failures: u32) -> Option<u64> {
    let doublings = failures.checked_sub(FREE_TRIES)?;
    Some(1_u64.checked_shl(doublings).unwrap_or(WAIT_S_MAX).min(WAIT_S_MAX))
}

fn refuse_until_next_period(period_ms: i64, now: i64) -> Refusal {
    let left_ms = period_ms - now.rem_euclid(period_ms);
    Refusal::TooManyTries { wait_s: u64::try_from(left_ms / 1_000).unwrap_or(0) + 1 }
}

/// Counts an attempt, and returns the number of attempts of `key` in this period.
fn count_in<K: Eq + Hash + Clone>(windows: &mut HashMap<K, Window>, key: K, period: i64, now: i64) -> u32 {
    // To make room, drop the windows of other periods, and if that is not enough, the least recently used one.
    if windows.len() >= COUNTED_MAX && !windows.contains_key(&key) {
        windows.retain(|_, window| window.period == period);
        if windows.len() >= COUNTED_MAX
            && let Some(oldest) = windows.iter().min_by_key(|(_, window)| window.last).map(|(key, _)| key.clone())
        {
            windows.remove(&oldest);
        }
    }

    let window = windows.entry(key).or_default();
    if window.period != period {
        *window = Window { period, ..Window::default() };
    }
    window.count = window.count.saturating_add(1);
    window.last = now;
    window.count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guesses_in_an_hour(servers: usize, elsewhere: u32) -> u32 {
        let tries = Tries::default();
        let mut guesses = 0;
        for now in (0..HOUR_MS).step_by(500) {
            guesses += u32::from(tries.begin("ann", elsewhere, servers, now).is_ok());
        }
        guesses
    }

    #[test]
    fn all_servers_together_take_no_more_than_the_bound() {
        for servers in 1..=20 {
            let guesses = guesses_in_an_hour(servers, 0) * u32::try_from(servers).unwrap();
            assert!((50..=TRIES_MAX).contains(&guesses), "{servers} servers: {guesses}");
        }
        assert_eq!(guesses_in_an_hour(1, TRIES_MAX), 0);
        assert_eq!(guesses_in_an_hour(3, TRIES_MAX - 7), 7);
    }

    #[test]
    fn backoff_starts_late_and_resets_on_success() {
        let tries = Tries::default();
        for count in 1..=FREE_TRIES {
            assert_eq!(tries.begin("ann", 0, 1, 0), Ok(count));
        }
        assert_eq!(tries.begin("ann", 0, 1, 0), Err(Refusal::TooManyTries { wait_s: 1 }));
        assert_eq!(tries.begin("ann", 0, 1, 1_000), Ok(FREE_TRIES + 1));
        assert_eq!(tries.begin("bob", 0, 1, 0), Ok(1));
        tries.forget("ann");
        assert_eq!(tries.begin("ann", 0, 1, 0), Ok(1));
    }

    #[test]
    fn a_clock_that_is_set_back_does_not_prolong_the_wait() {
        let tries = Tries::default();
        let late = HOUR_MS - 1;
        for _ in 0..FREE_TRIES {
            assert!(tries.begin("ann", 0, 1, late).is_ok());
        }
        assert_eq!(tries.begin("ann", 0, 1, 0), Err(Refusal::TooManyTries { wait_s: 1 }));
        assert_eq!(tries.begin("ann", 0, 1, 1_000), Ok(FREE_TRIES + 1));
    }

    #[test]
    fn few_counts_are_replicated() {
        let replicated: Vec<u32> = (0..=TRIES_MAX).filter(|count| should_replicate(*count)).collect();
        assert_eq!(replicated, [5, 10, 20, 40, 80]);
    }

    #[test]
    fn host_attempts_and_counters_are_bounded() {
        let tries = Tries::default();
        for _ in 0..HOST_TRIES_MAX {
            assert_eq!(tries.count_host([1; 8], 0), Ok(()));
        }
        assert!(tries.count_host([1; 8], 0).is_err());
        assert_eq!(tries.count_host([2; 8], 0), Ok(()));
        assert_eq!(tries.count_host([1; 8], MINUTE_MS), Ok(()));
        for account in 0..COUNTED_MAX + 5 {
            assert_eq!(tries.begin(&account.to_string(), 0, 1, i64::try_from(account).unwrap() / 1_000), Ok(1));
        }
        assert_eq!(tries.accounts.lock().unwrap().len(), COUNTED_MAX);
    }
}

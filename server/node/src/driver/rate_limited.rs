//! Rate limits log lines per cause and peer, so that one flood hides no other problem.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);
/// Peers logged per cause and interval.
const PEERS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    WrongKey,
    OtherName,
    OtherVersion,
    OtherData,
    EvictedThere,
    EvictedHere,
    Handshake,
    Dial,
    Closed,
    Quarantine,
    Damaged,
    Lost,
    Recovered,
}

#[derive(Debug, Default)]
pub(super) struct RateLimited(BTreeMap<Cause, Lines>);

/// The recent log lines of one cause.
#[derive(Debug, Default)]
struct Lines {
    peers: BTreeMap<String, Line>,
    /// Reports suppressed by [`PEERS_MAX`].
    overflow: u64,
}

#[derive(Debug)]
struct Line {
    last: Instant,
    suppressed: u64,
}

impl Lines {
    /// Forgets the peers whose interval has ended. Their suppressed lines count towards the overflow.
    fn forget_old(&mut self, now: Instant) {
        self.peers.retain(|_, line| {
            let is_recent = now.duration_since(line.last) < INTERVAL;
            if !is_recent {
                self.overflow += line.suppressed;
            }
            is_recent
        });
    }
}

impl RateLimited {
    /// Unless rate limited, calls `report` with the number of suppressed lines.
    pub(super) fn report(&mut self, cause: Cause, peer: &str, report: impl FnOnce(u64)) {
        let now = Instant::now();
        let lines = self.0.entry(cause).or_default();

        if let Some(line) = lines.peers.get_mut(peer) {
            if now.duration_since(line.last) < INTERVAL {
                line.suppressed += 1;
                return;
            }
            line.last = now;
            return report(std::mem::take(&mut line.suppressed));
        }

        if lines.peers.len() >= PEERS_MAX {
            lines.forget_old(now);
        }
        if lines.peers.len() >= PEERS_MAX {
            lines.overflow += 1;
            return;
        }

        lines.peers.insert(peer.to_owned(), Line { last: now, suppressed: 0 });
        report(std::mem::take(&mut lines.overflow));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_cause_and_each_peer_has_a_line() {
        let mut limited = RateLimited::default();
        let mut logged = Vec::new();
        for _ in 0..3 {
            for (cause, peer) in [(Cause::WrongKey, "a"), (Cause::WrongKey, "b"), (Cause::EvictedHere, "a")] {
                limited.report(cause, peer, |suppressed| logged.push((cause, peer, suppressed)));
            }
        }
        let first = [(Cause::WrongKey, "a", 0), (Cause::WrongKey, "b", 0), (Cause::EvictedHere, "a", 0)];
        assert_eq!(logged, first);
        tokio::time::advance(INTERVAL).await;
        limited.report(Cause::WrongKey, "b", |suppressed| assert_eq!(suppressed, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_cannot_fill_the_log() {
        let mut limited = RateLimited::default();
        let mut lines = 0;
        for stranger in 0..1_000 {
            limited.report(Cause::Closed, &stranger.to_string(), |_| lines += 1);
        }
        assert_eq!(lines, PEERS_MAX);
        tokio::time::advance(INTERVAL).await;
        limited.report(Cause::Closed, "another", |suppressed| assert_eq!(suppressed, 1_000 - 16));
    }
}

//! Membership settings.
//!
//! A member that misses a probe becomes suspect, and failed unless it refutes that in time. Each further member
//! that suspects it confirms the suspicion, which shortens that time. The local health factor grows while this node
//! misses replies, so that a struggling node accuses fewer healthy members.

use std::time::Duration;

use super::records::Records;

/// Intervals and limits. The defaults suit both LAN and WAN; probe and gossip timing follows memberlist and Lifeguard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The time between probes, multiplied by the local health factor (1 to 9). The default of 1 s follows memberlist.
    pub probe_interval: Duration,
    /// Lower bound of the direct probe timeout, which is otherwise four times the round-trip time.
    pub probe_timeout_min: Duration,
    /// Upper bound of the direct probe timeout within a zone; also used until a round trip is measured. The default of
    /// 500 ms follows memberlist.
    pub probe_timeout_max: Duration,
    /// Replaces `probe_timeout_max` for a member in another zone.
    pub cross_zone_timeout_max: Duration,
    /// Members asked to probe after a direct probe times out.
    pub indirect_probes: usize,
    /// The time between rounds of gossip. The default of 200 ms follows memberlist.
    pub gossip_interval: Duration,
    /// Members that receive each round of gossip.
    pub gossip_fanout: usize,
    /// Timeout of a fully confirmed suspicion, multiplied by log10(max(members, 10)).
    pub suspicion_min: Duration,
    /// An unconfirmed suspicion lasts this many times as long as a fully confirmed one.
    pub suspicion_max_factor: u32,
    /// Additional accusers needed to reach the minimum timeout.
    pub suspicion_confirmations: usize,
    /// How long failures are deferred while this node appears partitioned.
    pub cut_off_hold: Duration,
    /// Seed retry interval while isolated.
    pub seed_retry: Duration,
    /// Replaces `seed_retry` after `seed_patience` of isolation.
    pub seed_retry_slow: Duration,
    /// How long an isolated node retries its seeds at the `seed_retry` interval.
    pub seed_patience: Duration,
    /// Interval for trying an unconnected seed while not isolated.
    pub seed_refresh: Duration,
    /// Initial reconnect backoff; doubles up to `connect_retry_max`.
    pub connect_retry_min: Duration,
    /// Upper bound of the reconnect backoff.
    pub connect_retry_max: Duration,
    /// Retry interval for a better route to a connected member.
    pub better_retry: Duration,
    /// How long a connection attempt may stay unanswered before it counts as failed.
    pub connect_timeout: Duration,
    /// Of two members, the one with the higher id waits up to this long for the other to connect.
    pub connect_courtesy: Duration,
    /// Reconnect interval for members failed for longer than `failed_patience`.
    pub failed_retry: Duration,
    /// How long a failed member is dialled with the normal backoff, before `failed_retry` applies.
    pub failed_patience: Duration,
    /// Interval of round-robin pings to suspect and failed members.
    pub failed_probe: Duration,
    /// How long a failed member stays listed.
    pub failed_retention: Duration,
    /// How long a member that left stays listed.
    pub left_retention: Duration,
    /// How long a member from the previous run may stay silent before it fails.
    pub restored_grace: Duration,
    /// Upper bound on the time spent announcing a graceful leave.
    pub leave_timeout: Duration,
    /// Largest cluster in which every pair of members keeps a session.
    pub full_mesh: usize,
    /// Lets engines in one process share equal records. The default shares nothing.
    pub records: Records,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout_min: Duration::from_millis(100),
            probe_timeout_max: Duration::from_millis(500),
            cross_zone_timeout_max: Duration::from_secs(2),
            indirect_probes: 3,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            suspicion_min: Duration::from_secs(4),
            suspicion_max_factor: 6,
            suspicion_confirmations: 3,
            cut_off_hold: Duration::from_secs(30),
            seed_retry: Duration::from_secs(3),
            seed_retry_slow: Duration::from_secs(30),
            seed_patience: Duration::from_secs(300),
            seed_refresh: Duration::from_secs(60),
            connect_retry_min: Duration::from_millis(250),
            connect_retry_max: Duration::from_secs(5),
            better_retry: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(5),
            connect_courtesy: Duration::from_secs(2),
            failed_retry: Duration::from_secs(30),
            failed_patience: Duration::from_secs(600),
            failed_probe: Duration::from_secs(1),
            failed_retention: Duration::from_secs(72 * 3600),
            left_retention: Duration::from_secs(24 * 3600),
            restored_grace: Duration::from_secs(30),
            leave_timeout: Duration::from_secs(2),
            full_mesh: 32,
            records: Records::default(),
        }
    }
}

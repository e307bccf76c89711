//! Finds live members with which replication makes no progress.
//!
//! Failure detection uses small packets, so a member stays alive on a path that drops large ones. Unequal roots alone
//! prove nothing, because busy servers and a server that catches up differ all the time. A member is *stalled* if
//!
//! - the roots have differed for [`STALLED_AFTER`] while no data moved, or
//! - its stream timed out although it is alive.
//!
//! Time during which a member is suspected does not count, since that is how a plain partition begins.
//!
//! New streams to a stalled member use small TCP segments, which pass a path MTU black hole.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use knot_engine::membership::Status;
use knot_engine::{Address, InStep, Instant, NodeId, SessionId};

use super::Driver;
use super::stream::{StreamError, StreamHandle};
use crate::handle::ServerEngine;
use crate::links::Stall;

const STALLED_AFTER: Duration = Duration::from_secs(20);
/// A stream that lasts this long has outlived the TCP timeout, so its data arrives.
const PROVEN_AFTER: Duration = Duration::from_secs(25);
/// A new stream carries a few small frames even through a black hole.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// A longer gap between samples means that this process was suspended, which is no fault of its peers.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(3);
const SMALL_SEGMENTS_FOR: Duration = Duration::from_secs(3_600);
/// More than comparisons and pings send within a second.
const DATA_BYTES_MIN: u64 = 4 << 10;
/// Up to this size, every member has a stream to every other.
const FULL_MESH_MAX: usize = 32;

/// Has at most one entry for each live member.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    members: BTreeMap<NodeId, Progress>,
    /// The local sequence number at the last sample.
    sequence: u64,
    sampled_at: Instant,
}

#[derive(Debug)]
struct Progress {
    /// Since the data was last equal or moving.
    still_for: Duration,
    /// The stream, and when it was first sampled.
    stream: Option<(SessionId, Instant)>,
    is_stalled: bool,
    small_segments_until: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sample {
    InSync,
    Moving,
    Still,
    Suspected,
}

impl Progress {
    fn new(now: Instant) -> Self {
        Self { still_for: Duration::ZERO, stream: None, is_stalled: false, small_segments_until: now }
    }

    fn handle_sample(&mut self, sample: Sample, session: Option<SessionId>, elapsed: Duration, now: Instant) {
        if session != self.stream.map(|(known, _)| known) {
            self.stream = session.map(|session| (session, now));
        }
        let age_min = if self.is_stalled { PROVEN_AFTER } else { SETTLED_AFTER };
        let is_proven = self.stream.is_some_and(|(_, since)| now.since(since) >= age_min);
        if sample == Sample::InSync || sample == Sample::Moving && is_proven {
            (self.still_for, self.is_stalled) = (Duration::ZERO, false);
        } else if sample != Sample::Suspected {
            self.still_for += elapsed;
            if self.still_for >= STALLED_AFTER {
                self.stall(now);
            }
        }
    }

    fn stall(&mut self, now: Instant) {
        (self.is_stalled, self.small_segments_until) = (true, now + SMALL_SEGMENTS_FOR);
    }
}

impl Driver {
    /// Call every second.
    pub(super) fn watch_progress(&mut self, now: Instant) {
        let elapsed = now.since(std::mem::replace(&mut self.stalls.sampled_at, now)).min(SAMPLE_GAP_MAX);
        let (engine, me) = (&self.engine, self.engine.me().record.node);
        let has_stored = std::mem::replace(&mut self.stalls.sequence, engine.sequence()) != engine.sequence();
        let is_watched = |node: NodeId| node != me && !engine.evicted().contains(&node) && !engine.has_left();
        let live = engine.members().filter(|member| member.status <= Status::Suspect);
        let live: BTreeSet<NodeId> = live.map(|member| member.record.node).filter(|node| is_watched(*node)).collect();
        self.stalls.members.retain(|node, _| live.contains(node));
        for &node in &live {
            let session = engine.stream_to(node);
            let traffic = session.and_then(|session| self.streams.get_mut(&session)).map(StreamHandle::take_traffic);
            let (sent, received) = traffic.unwrap_or_default();
            let sample = match engine.step_with(node) {
                _ if !is_alive(engine, node) => Sample::Suspected,
                Some(InStep::Yes) => Sample::InSync,
                None if live.len() >= FULL_MESH_MAX => Sample::InSync,
                _ if received > 0 && (has_stored || sent.max(received) >= DATA_BYTES_MIN) => Sample::Moving,
                Some(InStep::No { .. }) | None => Sample::Still,
            };
            self.stalls
                .members
                .entry(node)
                .or_insert_with(|| Progress::new(now))
                .handle_sample(sample, session, elapsed, now);
        }
        self.publish_stalls();
    }

    /// Call when an established stream ends.
    pub(super) fn note_stream_end(&mut self, peer: NodeId, error: &StreamError, now: Instant) {
        let has_timed_out = matches!(error, StreamError::Stalled | StreamError::WriteStalled)
            || matches!(error, StreamError::Io(error) if error.kind() == ErrorKind::TimedOut);
        if let Some(progress) =
            self.stalls.members.get_mut(&peer).filter(|_| has_timed_out && is_alive(&self.engine, peer))
        {
            progress.stall(now);
            self.publish_stalls();
        }
    }

    pub(super) fn needs_small_segments(&self, address: &Address) -> bool {
        let now = self.now();
        let mut affected = self.stalls.members.iter().filter(|(_, progress)| now < progress.small_segments_until);
        affected.any(|(node, _)| {
            self.engine.record_and_status(node).is_some_and(|(record, _)| record.addresses.contains(address))
        })
    }

    fn publish_stalls(&self) {
        let (before, wall) = (self.parts.links.stalls(), (self.parts.wall)());
        let stalled = self.stalls.members.iter().filter(|(_, progress)| progress.is_stalled);
        let stall = |(node, _): (&NodeId, _)| {
            if let Some(known) = before.iter().find(|known| known.node == *node) {
                return Some(known.clone());
            }
            let name = self.engine.record_and_status(node)?.0.name.clone();
            tracing::warn!(
                name,
                hint = format!("run `knot netcheck {name}`"),
                "replication with a live member is stalled; new streams to it use small TCP segments"
            );
            Some(Stall { node: *node, name, since: wall })
        };
        let after: Vec<Stall> = stalled.filter_map(stall).collect();
        for over in
            before.iter().filter(|known| !after.contains(known) && self.stalls.members.contains_key(&known.node))
        {
            tracing::info!(name = over.name, "replication has resumed");
        }
        self.parts.links.set_stalls(after);
    }
}

fn is_alive(engine: &ServerEngine, node: NodeId) -> bool {
    engine.record_and_status(&node).is_some_and(|(_, status)| status == Status::Alive)
}

#[cfg(test)]
mod tests {
    use super::Sample::{InSync, Moving, Still, Suspected};
    use super::*;

    /// Each step is a sample, its stream and how many seconds it repeats.
    fn is_stalled_after(steps: &[(Sample, u64, u32)]) -> bool {
        let (mut progress, mut now) = (Progress::new(Instant::ZERO), Instant::ZERO);
        for &(sample, session, seconds) in steps {
            for _ in 0..seconds {
                now = now + Duration::from_secs(1);
                progress.handle_sample(sample, Some(SessionId(session)), Duration::from_secs(1), now);
            }
        }
        progress.is_stalled
    }

    #[test]
    fn only_a_lasting_difference_without_progress_is_a_stall() {
        assert!(!is_stalled_after(&[(Still, 1, 19)]));
        assert!(is_stalled_after(&[(Still, 1, 20)]));
        assert!(is_stalled_after(&[(Still, 1, 10), (Still, 2, 10)]), "a new stream does not restart the clock");
        assert!(!is_stalled_after(&[(Moving, 1, 600), (Still, 1, 19)]), "load and catching up are no stall");
        assert!(!is_stalled_after(&[(Still, 1, 5), (Suspected, 1, 60), (Still, 2, 5)]), "nor is a partition");
        assert!(is_stalled_after(&[(Still, 1, 10), (Suspected, 1, 9), (Moving, 2, 1), (Still, 2, 9)]), "without UDP");
    }

    #[test]
    fn a_stall_ends_with_equal_roots_or_a_stream_that_lasts() {
        assert!(!is_stalled_after(&[(Still, 1, 20), (InSync, 2, 1)]));
        assert!(is_stalled_after(&[(Still, 1, 20), (Moving, 2, 20), (Moving, 3, 20)]));
        assert!(!is_stalled_after(&[(Still, 1, 20), (Moving, 2, 26)]));
    }
}

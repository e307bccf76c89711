//! Decides from one [`Sample`] a second whether replication with a member is stalled, and which remedy is due.
//!
//! | Time without progress | Remedy |
//! |---|---|
//! | [`STALLED_AFTER`] | new streams use small TCP segments, which pass a path that drops large packets |
//! | twice as long | a *detour*: the two servers use a circuit instead of their direct route |
//!
//! The usual cause is a *black hole*: a path that drops large packets. Handshakes and pings pass it, so the member
//! stays alive, and each new *stream*, the connection under a peer session, seems to work for a moment. A stall
//! therefore ends only when the roots are equal, or data moves on a stream that has lasted.
//!
//! A stream that times out brings the first remedy at once. If the next one times out early too, the detour follows.
//!
//! To *redial* is to replace a stream that the member has opened with one that this server opens. A *pulse* is a
//! question to the member that queues behind the data. The parent module takes the samples and applies the remedies.

use std::time::Duration;

use knot_engine::{Instant, SessionId};

use crate::driver::pulse::Pulse;
use crate::driver::stream::StreamHandle;
use crate::links::StallReason;

const STALLED_AFTER: Duration = Duration::from_secs(20);
/// During a stall, moving data counts only on a stream of this age. It has outlived the TCP timeout, so its data
/// arrives.
const PROVEN_IN_STALL_AFTER: Duration = Duration::from_secs(25);
/// The same age before a stall. A new stream carries a few small frames even through a black hole.
const PROVEN_AFTER: Duration = Duration::from_secs(3);
const SMALL_SEGMENTS_FOR: Duration = Duration::from_secs(3_600);
/// Only real traffic shows whether the direct route has recovered, so each return to it risks another stall.
const DETOUR_FOR: Duration = Duration::from_secs(600);
/// For this long after a reconnect, a suspected member counts as reachable, and not as partitioned.
const REACHABLE_FOR: Duration = Duration::from_secs(12);
/// A stream that times out within this age has never carried its data.
const EARLY_TIMEOUT_WITHIN: Duration = Duration::from_secs(60);
/// A redial waits until the stream has this age. Before that, the engine would take both streams for simultaneous
/// dials, and might keep the old one.
const REDIAL_AGE: Duration = Duration::from_secs(8);
/// Redials are rare: a server behind a NAT may be unable to dial, and each attempt costs it the stream.
const REDIAL_INTERVAL: Duration = Duration::from_secs(60);

/// The progress of replication with one member, and the remedies in use.
#[derive(Debug)]
pub(super) struct Progress {
    /// The time since the data was last equal or moving.
    no_progress_for: Duration,
    /// The latest stream, which may have ended.
    stream: Option<Stream>,
    is_stalled: bool,
    pub(super) small_segments_until: Instant,
    /// Until when the pair avoids its direct route.
    pub(super) detour_until: Option<Instant>,
    /// The earliest time for the next search for a circuit.
    pub(super) search_at: Instant,
    /// The earliest time for the next redial.
    redial_at: Instant,
    /// The stream that a redial replaces, and when to close it. While it is open, the member does not dial again.
    pub(super) abandoned: Option<(StreamHandle, Instant)>,
    /// Since when the data has differed, on any stream.
    pub(super) differs_since: Option<Instant>,
    pub(super) pulse: Pulse,
    /// Since the last sample, a pulse has explained why no data moves: the cap on catch-up traffic has paused it, or a
    /// frame is still reaching the member.
    pub(super) has_sign_of_progress: bool,
    /// Since the last sample, a part of a frame has arrived.
    pub(super) is_receiving: bool,
}

#[derive(Clone, Copy, Debug)]
struct Stream {
    session: SessionId,
    is_direct: bool,
    /// When it was first sampled.
    since: Instant,
    /// Whether it began after a stall had called for small segments.
    follows_stall: bool,
    /// Whether it replaced another stream, and the data has not been equal or moving since.
    is_retry: bool,
}

/// What one second has shown about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sample {
    /// The roots are equal, or the member of a partial mesh has reported none.
    InSync,
    /// Data has moved, or there is another sign of progress.
    Moving,
    /// The roots differ or are unknown, and no data has moved.
    Still,
    /// The failure detector suspects the member.
    Suspected,
}

/// A member's active session.
#[derive(Clone, Copy)]
pub(super) struct ActiveSession {
    pub(super) session: SessionId,
    pub(super) is_direct: bool,
}

impl Progress {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            no_progress_for: Duration::ZERO,
            stream: None,
            is_stalled: false,
            small_segments_until: now,
            detour_until: None,
            search_at: now,
            redial_at: now,
            abandoned: None,
            differs_since: None,
            pulse: Pulse::default(),
            has_sign_of_progress: false,
            is_receiving: false,
        }
    }

    /// Takes the sample of the last `elapsed`, and begins or ends a stall and its remedies.
    pub(super) fn handle_sample(
        &mut self,
        sample: Sample,
        active: Option<ActiveSession>,
        elapsed: Duration,
        now: Instant,
    ) {
        self.detour_until.take_if(|until| *until <= now);
        self.abandoned.take_if(|(_, until)| *until <= now);
        self.differs_since = if sample == Sample::InSync { None } else { self.differs_since.or(Some(now)) };

        // A young stream can seem to move data, so only one that has lasted proves progress.
        let age = match active {
            Some(active) => self.track_stream(active, now),
            None => Duration::ZERO,
        };
        let proven_after = if self.is_stalled { PROVEN_IN_STALL_AFTER } else { PROVEN_AFTER };
        let is_proven = age >= proven_after;
        if sample == Sample::InSync || (sample == Sample::Moving && is_proven) {
            self.no_progress_for = Duration::ZERO;
            self.is_stalled = false;
            if is_proven && let Some(stream) = &mut self.stream {
                stream.is_retry = false;
            }
            return;
        }

        // The remedies help with neither a partition nor a full disk.
        let may_be_partitioned = sample == Sample::Suspected && !self.is_reconnecting(now);
        if may_be_partitioned || self.pulse.is_disk_full() {
            return;
        }

        self.no_progress_for += elapsed;
        if self.no_progress_for >= STALLED_AFTER {
            self.stall(now);
        }
        if sample != Sample::Moving
            && let Some(active) = active
        {
            self.review_route(active, age, now);
        }
    }

    /// Records the session if it is new, and returns its age.
    fn track_stream(&mut self, active: ActiveSession, now: Instant) -> Duration {
        if let Some(known) = self.stream
            && known.session == active.session
        {
            return now.since(known.since);
        }

        self.stream = Some(Stream {
            session: active.session,
            is_direct: active.is_direct,
            since: now,
            follows_stall: now < self.small_segments_until,
            is_retry: self.stream.is_some(),
        });
        self.pulse.handle_new_stream();
        Duration::ZERO
    }

    /// Begins or ends a detour while no data moves on a session of this `age`.
    fn review_route(&mut self, active: ActiveSession, age: Duration, now: Instant) {
        if active.is_direct && self.no_progress_for >= 2 * STALLED_AFTER {
            self.begin_detour(now);
        } else if !active.is_direct && self.is_stalled && age >= PROVEN_IN_STALL_AFTER {
            // The circuit is no better.
            self.detour_until = None;
        }
    }

    pub(super) fn handle_stream_timeout(&mut self, now: Instant) {
        match self.stream {
            // The circuit is no better.
            Some(Stream { is_direct: false, .. }) => self.detour_until = None,
            // Small segments have not helped.
            Some(Stream { follows_stall: true, since, .. }) if now.since(since) < EARLY_TIMEOUT_WITHIN => {
                self.begin_detour(now)
            }
            Some(_) | None => {}
        }
        self.stall(now);
        // A third member may carry the data. The path then needs the remedies, but replication has not stopped.
        self.is_stalled &= self.differs_since.is_some();
    }

    pub(super) fn reason(&self) -> Option<StallReason> {
        if self.pulse.is_disk_full() {
            Some(StallReason::DiskFull)
        } else if self.is_stalled {
            Some(StallReason::NoProgress)
        } else if self.pulse.has_backlog() {
            Some(StallReason::Backlog)
        } else {
            None
        }
    }

    /// The stream to replace with one of this server's own. Only the end that dials chooses the segment size, and an
    /// earlier release never chooses small ones.
    pub(super) fn take_redial(&mut self, now: Instant) -> Option<SessionId> {
        let stream = self.stream?;
        // Incoming streams have odd ids.
        let is_incoming = !stream.session.0.is_multiple_of(2);
        let is_replaceable = stream.is_direct && is_incoming && now.since(stream.since) >= REDIAL_AGE;
        let may_run_earlier_release = !self.pulse.has_answered();
        let is_due = self.is_stalled && may_run_earlier_release && self.redial_at <= now;
        if !is_replaceable || !is_due {
            return None;
        }

        self.redial_at = now + REDIAL_INTERVAL;
        Some(stream.session)
    }

    /// Whether a new stream has just replaced another, and has yet to show progress.
    pub(super) fn is_reconnecting(&self, now: Instant) -> bool {
        self.stream.is_some_and(|stream| stream.is_retry && now.since(stream.since) < REACHABLE_FOR)
    }

    fn stall(&mut self, now: Instant) {
        self.is_stalled = true;
        self.small_segments_until = now + SMALL_SEGMENTS_FOR;
    }

    pub(super) fn begin_detour(&mut self, now: Instant) {
        self.detour_until.get_or_insert(now + DETOUR_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::Sample::{InSync, Moving, Still, Suspected};
    use super::*;

    /// Streams from this number on are circuits.
    const CIRCUIT: u64 = 100;

    fn is_stalled_after(steps: &[(Sample, u64, u32)]) -> bool {
        progress_after(steps).0.is_stalled
    }

    fn has_detour_after(steps: &[(Sample, u64, u32)]) -> bool {
        progress_after(steps).0.detour_until.is_some()
    }

    /// Each step is a sample, its stream and how many seconds it repeats.
    fn progress_after(steps: &[(Sample, u64, u32)]) -> (Progress, Instant) {
        let (mut progress, mut now) = (Progress::new(Instant::ZERO), Instant::ZERO);
        for &(sample, session, seconds) in steps {
            for _ in 0..seconds {
                now = now + Duration::from_secs(1);
                progress.handle_sample(
                    sample,
                    Some(ActiveSession { session: SessionId(session), is_direct: session < CIRCUIT }),
                    Duration::from_secs(1),
                    now,
                );
            }
        }
        (progress, now)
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
    fn suspicions_count_only_while_new_streams_keep_opening() {
        let mut steps = vec![(InSync, 1, 60), (Suspected, 1, 5)];
        steps.extend((2..5).flat_map(|stream| [(Still, stream, 2), (Suspected, stream, 5)]));
        assert!(is_stalled_after(&steps));
        assert!(!is_stalled_after(&[(InSync, 1, 60), (Still, 2, 2), (Suspected, 2, 600), (Still, 3, 5)]));
    }

    #[test]
    fn a_detour_follows_small_segments_and_ends_by_itself() {
        assert!(!has_detour_after(&[(Still, 1, 39)]));
        assert!(has_detour_after(&[(Still, 1, 40), (InSync, CIRCUIT, 599)]));
        assert!(!has_detour_after(&[(Still, 1, 40), (InSync, CIRCUIT, 600)]));
        assert!(!has_detour_after(&[(Still, 1, 20), (Moving, 2, 60)]), "small segments have helped");
        assert!(!has_detour_after(&[(Still, 1, 40), (Still, CIRCUIT, 26)]), "the circuit stalls too");
        for (steps, has_detour) in [
            (&[(InSync, 1, 20)][..], false),
            (&[(Still, 1, 20), (InSync, 2, 20)], true),
            (&[(Still, 1, 20), (InSync, 2, 600)], false),
        ] {
            let (mut progress, now) = progress_after(steps);
            progress.handle_stream_timeout(now);
            assert_eq!(progress.detour_until.is_some(), has_detour, "{steps:?}");
        }
    }

    #[test]
    fn a_timeout_is_no_stall_while_the_data_is_in_sync() {
        for (sample, is_stalled) in [(InSync, false), (Moving, true)] {
            let (mut progress, now) = progress_after(&[(sample, 1, 20)]);
            progress.handle_stream_timeout(now);
            assert!(progress.is_stalled == is_stalled && now < progress.small_segments_until);
        }
    }

    #[test]
    fn a_stall_ends_with_equal_roots_or_a_stream_that_lasts() {
        assert!(!is_stalled_after(&[(Still, 1, 20), (InSync, 2, 1)]));
        assert!(is_stalled_after(&[(Still, 1, 20), (Moving, 2, 20), (Moving, 3, 20)]));
        assert!(!is_stalled_after(&[(Still, 1, 20), (Moving, 2, 26)]));
    }
}

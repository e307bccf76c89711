//! Why the engine wants to be woken.

use crate::membership;

/// The reason for a timeout, from [`Engine::poll_deadline`](super::Engine::poll_deadline).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TimeoutReason {
    /// A timer of the membership protocol.
    Membership(membership::TimerKind),
    /// Compare roots with peers, and announce those that have changed.
    RootComparison,
    /// Advance the stability rounds, trim, purge and scrub.
    Retention,
    /// Stop delaying the requests to a document that waits for its replay.
    ReplayHold,
    /// Give up a repair that makes no progress.
    StalledPull,
    /// Answer an edit whose replicas have not acknowledged it.
    Replicas,
    /// Write the member table to storage.
    SaveMembers,
    /// Close idle sessions.
    IdleSessions,
    /// Go on with a push along the broadcast tree.
    Broadcast,
    /// Give up a circuit request that has no answer.
    CircuitRequest,
    /// Check and delete the documents whose time to live has ended.
    Expiry,
    /// Go on with a repair that has waited for the cap on catch-up traffic.
    CatchUpRate,
    /// Retire the members that have been down for too long.
    Absences,
    /// Close the runs that have ended, ask peers about missing writes, and store the counts.
    Counting,
}

/// A coarser [`TimeoutReason`], from the deprecated [`Engine::poll_timeout`](super::Engine::poll_timeout).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// A timer of the membership protocol.
    Membership(membership::TimerKind),
    /// Root comparison, retention work, expiry, or the end of a replay hold.
    Roots,
    /// A stalled repair.
    Pull,
    /// An edit waiting for replicas.
    Replicas,
    /// A pending write of the member table to storage.
    Members,
    /// The idle session sweep.
    Streams,
    /// A pending push along the broadcast tree.
    Relays,
    /// An unanswered circuit request.
    Circuits,
}

impl From<TimeoutReason> for TimerKind {
    fn from(reason: TimeoutReason) -> Self {
        match reason {
            TimeoutReason::Membership(kind) => Self::Membership(kind),
            TimeoutReason::RootComparison
            | TimeoutReason::Retention
            | TimeoutReason::Counting
            | TimeoutReason::ReplayHold
            | TimeoutReason::Expiry => Self::Roots,
            TimeoutReason::StalledPull | TimeoutReason::CatchUpRate => Self::Pull,
            TimeoutReason::Replicas => Self::Replicas,
            TimeoutReason::SaveMembers | TimeoutReason::Absences => Self::Members,
            TimeoutReason::IdleSessions => Self::Streams,
            TimeoutReason::Broadcast => Self::Relays,
            TimeoutReason::CircuitRequest => Self::Circuits,
        }
    }
}

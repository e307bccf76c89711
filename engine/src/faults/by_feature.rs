//! The planted bugs of single features, and of the places where two features meet.
//!
//! A new variant would break the released [`Fault`](super::Fault), so these bugs have types that can grow.

/// Planted bugs that show only when a server or leaf returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReturnFault {
    /// Trims and purges before it has met its cluster.
    JoinerTrims,
    /// Serves requests between adopting a base and replaying its late edits.
    ReplayUnawaited,
    /// Does not record a replay in the document.
    ReplayUnrecorded,
    /// Does not purge the actor of a replayed creation.
    CreatorKept,
}

/// Planted bugs in [stored values](crate::Engine::keep_values).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueFault {
    /// Stores the previous value with a change that the content lacks, such as a peer's.
    StaleValue,
    /// Stores the value of a peer's first change without verifying it.
    UnverifiedValue,
    /// Answers a line of an import from the stored value, although an earlier line is about to replace that.
    LineOvertakes,
}

impl ValueFault {
    /// Every bug.
    pub const ALL: &[Self] = &[Self::StaleValue, Self::UnverifiedValue, Self::LineOvertakes];

    /// The command-line name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::StaleValue => "stale_value",
            Self::UnverifiedValue => "unverified_value",
            Self::LineOvertakes => "line_overtakes",
        }
    }
}

/// Planted bugs in [expiry](crate::Engine::expire_documents).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExpiryFault {
    /// Deletes a document without asking the other replicas for renewals.
    ExpiryUnchecked,
    /// Goes by its wall clock, whatever the other clocks show.
    OwnClockTrusted,
    /// Deletes documents while most replicas are unreachable.
    MinorityExpires,
}

/// Planted bugs that show only where two features meet, for the simulator's swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum PromiseFault {
    /// Drops the late edits of a document that has then expired on their server.
    ExpiredEditsDropped,
    /// Does not record an expiry as one.
    ExpiryUnmarked,
    /// Waits for seconds after a deadline.
    ExpiresLate,
    /// Beyond a full mesh, asks only its neighbours for renewals.
    NeighboursAsked,
    /// Lets a patch remove a deadline that it has not seen.
    PatchRemovesDeadline,
    /// Trims a document with a deadline early although a leaf syncs it.
    LeafHistoryTrimmed,
    /// Replays an increment without its idempotency key.
    ReplayUnkeyed,
    /// Keeps the elements that two attempts of one request have duplicated or revived.
    RepeatsKept,
    /// Forgets at a purge which late changes were replayed.
    ReplaysForgotten,
    /// Refuses every edit of a document that has merged past a limit.
    MergedFrozen,
    /// Reports that it agrees with a peer while its own edits await their replay.
    ReplayUnreported,
    /// Stores every value as free of conflicts.
    ConflictsUnlisted,
    /// Refuses to start a deleted counter again.
    RecreateIgnored,
    /// Leaves deletes out when a reader resumes the feed.
    DeletesUnfed,
    /// Takes `modified` from the change that has arrived last.
    ModifiedByArrival,
    /// Lets an online leaf edit an overdue document at once, and so undo each expiry.
    LeafOutrunsExpiry,
    /// Counts itself as a copy of every member that goes down, even if it was away.
    AbsentServerVouches,
    /// Applies an edit to the present version although it names another base.
    BaseIgnored,
}

impl PromiseFault {
    /// Every bug, with its command-line name.
    pub const NAMED: &[(&str, Self)] = &[
        ("expired_edits_dropped", Self::ExpiredEditsDropped),
        ("expiry_unmarked", Self::ExpiryUnmarked),
        ("expires_late", Self::ExpiresLate),
        ("neighbours_asked", Self::NeighboursAsked),
        ("patch_removes_deadline", Self::PatchRemovesDeadline),
        ("leaf_history_trimmed", Self::LeafHistoryTrimmed),
        ("replay_unkeyed", Self::ReplayUnkeyed),
        ("repeats_kept", Self::RepeatsKept),
        ("replays_forgotten", Self::ReplaysForgotten),
        ("merged_frozen", Self::MergedFrozen),
        ("replay_unreported", Self::ReplayUnreported),
        ("conflicts_unlisted", Self::ConflictsUnlisted),
        ("recreate_ignored", Self::RecreateIgnored),
        ("deletes_unfed", Self::DeletesUnfed),
        ("modified_by_arrival", Self::ModifiedByArrival),
        ("leaf_outruns_expiry", Self::LeafOutrunsExpiry),
        ("absent_server_vouches", Self::AbsentServerVouches),
        ("base_ignored", Self::BaseIgnored),
    ];
}

//! Planted bugs, which the simulator enables one at a time to prove that its checkers find them.
//!
//! A bug takes effect only if the crate is built with the feature `planted` and the bug is passed to
//! [`Engine::new`](crate::Engine::new).
//!
//! In this crate, a `Fault` is such a bug, not an injected failure such as a crash. The description of each says what
//! the buggy engine does. To see its code, search for its name in a `planted!` line.

use std::fmt;

use crate::documents::JSON_NODES_MAX;
use crate::identity::NodeId;
use crate::wire::WIRE_VERSION;

/// Plants a bug, like a fail point in TiKV. Deleting the line leaves the correct code.
///
/// ```text
/// planted!(self.faults, GoneKept, return);             // evaluates an expression: return, continue, assign, call
/// planted!(self.faults, ProbeKept if is_late, return); // the same, under a condition
/// planted!(self.faults, SumKept, let kept = true);     // shadows a variable; `let mut` works too
/// ```
///
/// Without the feature `planted` the condition is the constant `false`: the line is type-checked but generates no code.
macro_rules! planted {
    ($faults:expr, $fault:ident $(if $guard:expr)?, let mut $name:ident = $value:expr) => {
        $crate::faults::planted!($faults, $fault $(if $guard)?, let $name = $value);
        let mut $name = $name;
    };
    ($faults:expr, $fault:ident $(if $guard:expr)?, let $name:ident = $value:expr) => {
        let $name =
            if cfg!(feature = "planted") && $faults.contains($crate::faults::all::$fault) $(&& $guard)? {
                $value
            } else {
                $name
            };
    };
    ($faults:expr, $fault:ident $(if $guard:expr)?, $effect:expr) => {
        if cfg!(feature = "planted") && $faults.contains($crate::faults::all::$fault) $(&& $guard)? {
            $effect;
        }
    };
}
pub(crate) use planted;

/// The names that [`planted`] accepts.
pub(crate) mod all {
    pub(crate) use super::ExpiryFault::*;
    pub(crate) use super::Fault::*;
    pub(crate) use super::PromiseFault::*;
    pub(crate) use super::ReturnFault::*;
    pub(crate) use super::ValueFault::*;
}

/// The subsystem of a planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Area {
    /// Failure detection, gossip, connections and circuits.
    Membership,
    /// Sending new changes, and counting acknowledgements.
    Push,
    /// Comparing roots and fetching differences.
    Repair,
    /// Validating, caching and editing documents.
    Documents,
    /// The order of syncing, acknowledging and sending.
    Persistence,
    /// Tombstones, trimming and purging.
    Deletes,
    /// Actors, incarnations, fencing and eviction.
    Identity,
    /// The limits of queues.
    Backpressure,
}

impl Area {
    /// In the order in which [`Fault::ALL`] groups its bugs.
    pub const ALL: [Self; 8] = [
        Self::Membership,
        Self::Push,
        Self::Repair,
        Self::Documents,
        Self::Persistence,
        Self::Deletes,
        Self::Identity,
        Self::Backpressure,
    ];

    /// The command-line name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Membership => "membership",
            Self::Push => "push",
            Self::Repair => "repair",
            Self::Documents => "documents",
            Self::Persistence => "persistence",
            Self::Deletes => "deletes",
            Self::Identity => "identity",
            Self::Backpressure => "backpressure",
        }
    }
}

macro_rules! faults {
    ($($area:ident { $($(#[doc = $text:literal])+ $fault:ident = $name:literal,)+ })+) => {
        /// A bug that the simulator can plant.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Fault {
            $($($(#[doc = $text])+ $fault,)+)+
        }

        impl Fault {
            /// Every bug, grouped by area.
            pub const ALL: &[Self] = &[$($(Self::$fault,)+)+];

            /// The command-line name.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$fault => $name,)+)+
                }
            }

            /// The subsystem that contains the bug.
            #[must_use]
            pub const fn area(self) -> Area {
                match self {
                    $($(Self::$fault => Area::$area,)+)+
                }
            }

            /// A one-line description.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $($(Self::$fault => concat!($($text),+).trim_ascii(),)+)+
                }
            }

            /// The earlier name of [`Self::description`].
            #[deprecated = "use `description`"]
            #[must_use]
            pub const fn says(self) -> &'static str {
                self.description()
            }
        }
    };
}

faults! {
    Membership {
        /// Ignores refutations when a suspicion expires.
        SuspicionUnchecked = "suspicion_unchecked",
        /// Suspects a member heard during indirect probing.
        SilenceUnexcused = "silence_unexcused",
        /// Reuses an earlier incarnation's suspicion.
        SuspicionCarriedOver = "suspicion_carried_over",
        /// Extends a suspicion repeatedly.
        SuspicionDrawnOut = "suspicion_drawn_out",
        /// Ignores accusations of its current incarnation.
        AccusationIgnored = "accusation_ignored",
        /// Never repeats a refutation.
        DenialNotRepeated = "denial_not_repeated",
        /// Compares boots before incarnations.
        BootOutranks = "boot_outranks",
        /// Never clears an unanswered probe.
        ProbeKept = "probe_kept",
        /// Never clears a member's restored flag.
        RestoredKept = "restored_kept",
        /// Ignores members that rejoin.
        LeftIsFinal = "left_is_final",
        /// Ignores address changes.
        AddressKept = "address_kept",
        /// Keeps link state across a peer's restart.
        LinkOutlivesBoot = "link_outlives_boot",
        /// Applies a previous run's failure report.
        ContestOutlivesBoot = "contest_outlives_boot",
        /// Stops reconnecting after nine failures.
        ConnectGivesUp = "connect_gives_up",
        /// Never requests a circuit.
        CircuitUnsought = "circuit_unsought",
        /// Tries only one carrier.
        CircuitAskedOnce = "circuit_asked_once",
        /// Keeps circuits of closed sessions.
        CircuitKept = "circuit_kept",
        /// Never returns to a direct route.
        BetterUnsought = "better_unsought",
        /// Skips the member table's last bucket.
        BucketSkipped = "bucket_skipped",
        /// Never gossips.
        NewsUntold = "news_untold",
        /// Skips each probe round's last member.
        RoundCutShort = "round_cut_short",
        /// Never saves the member table.
        MembersUnsaved = "members_unsaved",
        /// Never reaps departed members.
        GoneKept = "gone_kept",
        /// Relearns reaped members.
        ForgottenTaken = "forgotten_taken",
        /// Reports a stale wall clock.
        ClockStandsStill = "clock_stands_still",
    }
    Push {
        /// Pushes before persisting.
        PushBeforePersist = "push_before_persist",
        /// Acknowledges a relay before persisting.
        RelayBeforePersist = "relay_before_persist",
        /// Counts sending as an acknowledgement.
        HeldOnSend = "held_on_send",
        /// Counts any root as an acknowledgement.
        InStepUnseen = "in_step_unseen",
        /// Pushes outside the scope.
        ScopeIgnored = "scope_ignored",
        /// Acknowledges a duplicate before persisting.
        HeldWhenKnown = "held_when_known",
        /// Acknowledges despite a full disk.
        HeldWhenRefused = "held_when_refused",
        /// Acknowledges orphans.
        OrphanHeld = "orphan_held",
        /// Never acknowledges resolved orphans.
        AdoptedUntold = "adopted_untold",
        /// Acknowledges dropped changes.
        RoomlessHeld = "roomless_held",
        /// Counts itself as a peer.
        CountsItself = "counts_itself",
        /// Reports a timeout as replicated.
        TimeoutCountsAsHeld = "timeout_counts_as_held",
        /// Never acknowledges pushes.
        HeldUnsaid = "held_unsaid",
        /// Never relays.
        RelayNotTaken = "relay_not_taken",
        /// Loses a deadline shared between edits.
        SharedDeadlineLost = "shared_deadline_lost",
    }
    Repair {
        /// Skips a split's last range, in news too.
        SplitOffByOne = "split_off_by_one",
        /// Stops after the first window.
        WindowTruncated = "window_truncated",
        /// Never advances a range's cursor.
        CursorNotAdvanced = "cursor_not_advanced",
        /// Compares only document counts.
        RootCountOnly = "root_count_only",
        /// Fingerprints only the first head.
        FirstHeadOnly = "first_head_only",
        /// Keeps a stale fingerprint after a merge.
        SumKept = "sum_kept",
        /// Fetches nothing if any head matches.
        AnyHeadKnown = "any_head_known",
        /// Serves nothing if any head matches.
        AnyHeadServed = "any_head_served",
        /// Sets no timer for a differing root.
        RootWakeLost = "root_wake_lost",
        /// Never corrects a peer's stale root.
        OvertakenRootKept = "overtaken_root_kept",
        /// Never expires a pull.
        ExpiredPullKept = "expired_pull_kept",
        /// Never repairs during writes.
        RepairWaitsForCalm = "repair_waits_for_calm",
        /// Drops deferred root announcements.
        UntoldForgotten = "untold_forgotten",
    }
    Documents {
        /// Accepts invalid document names.
        NameUnchecked = "name_unchecked",
        /// Admits changes with missing dependencies.
        GapAccepted = "gap_accepted",
        /// Gives each replica its own genesis.
        GenesisUnshared = "genesis_unshared",
        /// Loses changes received during a load.
        ArrivedDuringLoad = "arrived_during_load",
        /// Loses changes received during a trial.
        ArrivedDuringTrial = "arrived_during_trial",
        /// Accepts stale verdicts.
        StaleVerdict = "stale_verdict",
        /// Wakes no waiters after a verdict.
        VerdictWakesNobody = "verdict_wakes_nobody",
        /// Wakes no waiters after persisting.
        PersistWakesNobody = "persist_wakes_nobody",
        /// Ignores pending writes in preconditions.
        PreconditionOnIndex = "precondition_on_index",
        /// Keeps refused writes in memory.
        RefusedKept = "refused_kept",
        /// Evicts documents with pending writes.
        EvictsPending = "evicts_pending",
        /// Ignores the gate's rejections.
        GateOpen = "gate_open",
        /// Resolves duplicate sequence numbers by arrival.
        FirstComeStands = "first_come_stands",
        /// Shows displaced changes.
        DisplacedShown = "displaced_shown",
        /// Releases changes without validation.
        ReleaseUnjudged = "release_unjudged",
        /// Validates only the first released change.
        ReleaseCutShort = "release_cut_short",
        /// Omits dropped changes from heads.
        DropForgets = "drop_forgets",
        /// Accepts other zones' documents.
        ForeignTaken = "foreign_taken",
        /// Leaves heads unsorted.
        HeadsUnsorted = "heads_unsorted",
        /// Ignores `If-Match`.
        IfMatchIgnored = "if_match_ignored",
        /// Builds versions from incomplete history.
        VersionGuessed = "version_guessed",
        /// Skips a JSON Patch's last operation.
        PatchCutShort = "patch_cut_short",
    }
    Persistence {
        /// Acknowledges edits before persisting.
        AckBeforePersist = "ack_before_persist",
        /// Marks one extra batch durable.
        NextBatchCounted = "next_batch_counted",
        /// Skips the rewrite after a crash.
        DirtyTailTrusted = "dirty_tail_trusted",
        /// Serves reads of unsynced writes.
        ReadUnsynced = "read_unsynced",
        /// Sends before persisting its start count.
        SpeaksEarly = "speaks_early",
        /// Treats failed writes as durable.
        FailureIgnored = "failure_ignored",
        /// Keeps the epoch after a full disk.
        EpochKept = "epoch_kept",
        /// Ignores pending writes when numbering changes.
        OrderFromIndex = "order_from_index",
        /// Resets the feed sequence on restart.
        SequenceRestarts = "sequence_restarts",
    }
    Deletes {
        /// Drops deletes during repair.
        TombstoneDropped = "tombstone_dropped",
        /// Lets a returning member resurrect documents.
        StaleReturnee = "stale_returnee",
        /// Lets deletes beat concurrent edits.
        DeleteBeatsEdit = "delete_beats_edit",
        /// Decides deletion by arrival order.
        DeletedByArrival = "deleted_by_arrival",
        /// Loses tombstones on restart.
        TombstoneNotRecovered = "tombstone_not_recovered",
        /// Omits tombstones from differences.
        TombstoneNotListed = "tombstone_not_listed",
        /// Ignores tombstones' heads in fingerprints.
        TombstoneNotSummed = "tombstone_not_summed",
        /// Never repairs deleted documents.
        DeletedNotRepaired = "deleted_not_repaired",
        /// Serves deleted documents from the cache.
        DeletedStillShown = "deleted_still_shown",
        /// Never clears the revived flag.
        RevivedKept = "revived_kept",
        /// Ends stability rounds one member early.
        TrimmedEarly = "trimmed_early",
        /// Trims without waiting for failed members.
        DownMemberForgotten = "down_member_forgotten",
        /// Treats changes as stable immediately.
        LateChangeBeforeCut = "late_change_before_cut",
        /// Trims operations that retained changes reference.
        ListTombstoneDropped = "list_tombstone_dropped",
        /// Purges without recording actors.
        PurgeForgotten = "purge_forgotten",
        /// Discards unplaced edits.
        UnplacedDropped = "unplaced_dropped",
    }
    Identity {
        /// Reuses actors across restarts.
        ActorReused = "actor_reused",
        /// Shares one actor per collection.
        ActorShared = "actor_shared",
        /// Reuses an actor after a refused write.
        GenerationKept = "generation_kept",
        /// Keeps its incarnation on restart.
        IncarnationNotRaised = "incarnation_not_raised",
        /// Refutes with too low an incarnation.
        RefutesOwn = "refutes_own",
        /// Fences itself without confirming a duplicate.
        FencedAtOnce = "fenced_at_once",
        /// Treats unknown frames as malformed.
        UnknownRefused = "unknown_refused",
        /// Ignores a duplicate process.
        DoubleIgnored = "double_ignored",
        /// Accepts edits while fenced.
        FencedTakesEdits = "fenced_takes_edits",
        /// Never persists an adopted cluster id.
        AdoptionUnkept = "adoption_unkept",
        /// Lets evicted nodes reconnect.
        EvictedLetIn = "evicted_let_in",
        /// Mistakes a restart for a duplicate session.
        RestartUnnoticed = "restart_unnoticed",
    }
    Backpressure {
        /// Ignores the orphan limit.
        OrphansUnbounded = "orphans_unbounded",
        /// Leaks evicted orphans' byte quota.
        OrphanBytesKept = "orphan_bytes_kept",
        /// Ignores the pending write limit.
        PersistUnbounded = "persist_unbounded",
        /// Leaks read slots.
        WaitersLeak = "waiters_leak",
        /// Leaks version slots.
        VersionsLeak = "versions_leak",
        /// Leaks pushed changes' byte quota.
        IncomingLeak = "incoming_leak",
        /// Loses waiting reads on a full disk.
        ReadsLostWhenFull = "reads_lost_when_full",
        /// Ignores the fetch limit.
        FetchesUnbounded = "fetches_unbounded",
        /// Leaks repair response slots.
        ServesLeak = "serves_leak",
        /// Leaks failed connection attempts.
        AttemptsLeak = "attempts_leak",
    }
}

impl Fault {
    /// The bug with this command-line name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|fault| fault.name() == name)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Planted bugs that show only when a server or leaf returns. A new variant would break the released [`Fault`], so
/// later bugs have types of their own.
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
    /// Stores the previous value with a peer's change.
    StaleValue,
    /// Stores the value of a peer's first change without verifying it.
    UnverifiedValue,
}

impl ValueFault {
    /// Every bug.
    pub const ALL: &[Self] = &[Self::StaleValue, Self::UnverifiedValue];

    /// The command-line name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::StaleValue => "stale_value",
            Self::UnverifiedValue => "unverified_value",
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
    /// Keeps the elements that two attempts of one request have doubled or revived.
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

/// The planted bugs that are enabled; none by default.
///
/// This type also carries the simulator's overrides, such as a lower limit on the size of documents. Bugs and overrides
/// take effect only with the feature `planted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// One bit for each bug. The bits of [`Fault`] come before the bits of the other enums.
    bugs: [u64; WORDS],
    nodes_max: Option<u16>,
    slice_increments: Option<u8>,
    mixes_forms: bool,
    prepares_all: bool,
    mixes_versions: bool,
}

const WORDS: usize = 3;

impl Faults {
    pub(crate) const NONE: Self = Self {
        bugs: [0; WORDS],
        nodes_max: None,
        slice_increments: None,
        mixes_forms: false,
        prepares_all: false,
        mixes_versions: false,
    };

    /// Lowers [`JSON_NODES_MAX`] for edits, so that small documents reach it.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_nodes_max(self, nodes_max: Option<u16>) -> Self {
        Self { nodes_max, ..self }
    }

    /// Lowers the number of increments after which a replay pauses.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_slice_increments(self, slice_increments: Option<u8>) -> Self {
        Self { slice_increments, ..self }
    }

    /// Makes about half of the nodes ignore images, and judge all changes in jobs.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_mixed_forms(self, mixes_forms: bool) -> Self {
        Self { mixes_forms, ..self }
    }

    /// Treats every document as a large one: a job prepares each edit and read, and its state is pruned early.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_all_prepared(self, prepares_all: bool) -> Self {
        Self { prepares_all, ..self }
    }

    /// Makes about a third of the nodes speak the first version of the wire format, which has no hints.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_mixed_versions(self, mixes_versions: bool) -> Self {
        Self { mixes_versions, ..self }
    }

    /// Adds the bugs of another set.
    #[doc(hidden)]
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { bugs: std::array::from_fn(|word| self.bugs[word] | other.bugs[word]), ..self }
    }

    pub(crate) fn nodes_max(self) -> usize {
        match self.nodes_max {
            Some(nodes_max) if cfg!(feature = "planted") => usize::from(nodes_max),
            Some(_) | None => JSON_NODES_MAX,
        }
    }

    pub(crate) fn slice_increments(self) -> Option<usize> {
        if cfg!(feature = "planted") { self.slice_increments.map(usize::from) } else { None }
    }

    pub(crate) const fn avoids_shortcuts(self, node: NodeId) -> bool {
        cfg!(feature = "planted") && self.mixes_forms && node.0[0] % 2 == 1
    }

    pub(crate) fn wire_version(self, node: NodeId) -> u16 {
        if !cfg!(feature = "planted") {
            return WIRE_VERSION;
        }

        let plays_earlier_release = self.mixes_versions && node.0[1].is_multiple_of(3);
        if plays_earlier_release { 1 } else { WIRE_VERSION }
    }

    pub(crate) const fn prepares_all(self) -> bool {
        cfg!(feature = "planted") && self.prepares_all
    }

    /// Whether the bug is in the set. It takes effect only with the feature `planted`.
    #[must_use]
    pub const fn has(self, fault: Fault) -> bool {
        self.bugs[fault as usize / 64] & (1 << (fault as usize % 64)) != 0
    }

    pub(crate) fn contains(self, fault: impl Into<Self>) -> bool {
        self.bugs.into_iter().zip(fault.into().bugs).any(|(ours, asked)| ours & asked != 0)
    }

    const fn only(bit: usize) -> Self {
        let mut bugs = [0; WORDS];
        bugs[bit / 64] = 1 << (bit % 64);
        Self { bugs, ..Self::NONE }
    }
}

impl From<Fault> for Faults {
    fn from(fault: Fault) -> Self {
        Self::only(fault as usize)
    }
}

impl From<ReturnFault> for Faults {
    fn from(fault: ReturnFault) -> Self {
        Self::only(Fault::ALL.len() + fault as usize)
    }
}

impl From<ValueFault> for Faults {
    fn from(fault: ValueFault) -> Self {
        Self::only(FIRST_VALUE_FAULT + fault as usize)
    }
}

impl From<ExpiryFault> for Faults {
    fn from(fault: ExpiryFault) -> Self {
        Self::only(FIRST_EXPIRY_FAULT + fault as usize)
    }
}

impl From<PromiseFault> for Faults {
    fn from(fault: PromiseFault) -> Self {
        Self::only(FIRST_PROMISE_FAULT + fault as usize)
    }
}

const FIRST_VALUE_FAULT: usize = Fault::ALL.len() + ReturnFault::CreatorKept as usize + 1;
const FIRST_EXPIRY_FAULT: usize = FIRST_VALUE_FAULT + ValueFault::ALL.len();
const FIRST_PROMISE_FAULT: usize = FIRST_EXPIRY_FAULT + ExpiryFault::MinorityExpires as usize + 1;
const _: () = assert!(FIRST_PROMISE_FAULT + PromiseFault::NAMED.len() <= 64 * WORDS);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planted_bugs_run_on_the_current_protocol() {
        for fault in Fault::ALL {
            assert_eq!(Faults::from(*fault).wire_version(NodeId([0; 16])), WIRE_VERSION, "{fault}");
        }
    }
}

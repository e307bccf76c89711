//! The planted bugs of the core protocols, grouped by subsystem.
//!
//! [`Fault`] is released and exhaustive, so it can gain no variant. Add a new bug to [`by_feature`](super::by_feature).

use std::fmt;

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

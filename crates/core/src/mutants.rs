//! Planted bugs. They prove that the simulator, the model and the power-cut tests would find such mistakes.
//!
//! Each bug is a switch at the line of code that prevents the mistake. The switches are thread-local, so many
//! simulations can run at the same time. Without the test-only feature `mutants` they are compiled to `false`.

/// Defines [`Mutant`], and for each suite of tests a list of the bugs that it has to find.
macro_rules! mutants {
    (
        $($(#[$of_suite:meta])* $suite:ident { $($(#[$of_bug:meta])* $bug:ident,)* })*
        _ { $($(#[$of_other:meta])* $other:ident,)* }
    ) => {
        /// A planted bug.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Mutant {
            $($($(#[$of_bug])* $bug,)*)*
            $($(#[$of_other])* $other,)*
        }

        impl Mutant {
            $($(#[$of_suite])* pub const $suite: [Mutant; [$(Mutant::$bug),*].len()] = [$(Mutant::$bug),*];)*
        }
    };
}

mutants! {
    /// The bugs of the executor, which the simulator has to find while leaders change.
    EXECUTOR {
        /// A transaction doesn't confirm that its intents were all there at one moment.
        IntentsUnconfirmed,
        /// A repeat goes to the set that has its key now, which lacks the receipt of its first attempt.
        RepeatGoesHome,
        /// A first attempt is carried out by another set than the one that its repeat will ask.
        MovedWindowAccepted,
        /// A relay that has lost its link to the leader says that nothing was done.
        LostRelayUndone,
        /// A write whose entry may still be committed says that nothing was done.
        UncommittedWriteUndone,
        /// A program whose replacement may still be committed runs again.
        UncommittedBatchRunsAgain,
        /// Two attempts of one write are judged in one batch.
        AttemptsShareBatch,
        /// Locks and programs get stamps that ignore the set's clock.
        ReservedStampsIgnoreSet,
        /// A write that one owner refuses says that nothing was done, although it is in the log.
        DoubtForgotten,
        /// A set takes a replacement that follows a peek in the set which the key has left.
        BasisOutlivesStay,
        /// A write that has waited for a latch goes to the set that has got its key meanwhile.
        LatchOutlivesMove,
        /// A node that leaves takes a write alone.
        LeaverDefers,
        /// One owner takes a conditional write alone.
        ConditionDeferred,
        /// One owner takes a repeat alone.
        RepeatGoesAlone,
        /// A read that finds an intent returns its old content.
        IntentInspectedAsOld,
        /// A read says that a decision is missing, and doesn't keep its attempt from committing.
        MissingDecisionUnfenced,
        /// An intent whose decision can't be read counts as aborted.
        UnreadDecisionAborts,
        /// A hold whose lease is over restores the old content, although its attempt may have committed.
        SilentAttemptAborts,
        /// A write goes to the next owner as a first attempt when the link to its coordinator breaks.
        LostWriteForwardedAgain,
        /// A repeat that fails tells its client that nothing was done.
        RepeatSaysNothingDone,
    }
    /// The bugs that the simulator of the upgrade has to find.
    UPGRADE {
        /// A node that waits for the upgrade proposes other changes of the ring.
        WaitingNodeChangesRing,
        /// The upgrade goes on without a member that no operator has named.
        UpgradeSkipsMembers,
        /// It goes on although the participants lack a majority of some segment.
        MergeOfMinority,
        /// It ends a Dual with the next table.
        UpgradeCompletesDual,
        /// A report about an earlier merge counts for the present one.
        LogsBeginAfterEarlierMerge,
        /// A participant doesn't read from one of the others.
        MergeSkipsSource,
        /// A participant sends records that aren't durable.
        MergeServedUnsynced,
        /// A participant that has lost records goes on with the same merge.
        MergeOutlivesDamage,
        /// A participant that has done its part pulls again after a restart.
        MergeRepeatedAfterRestart,
        /// A participant reports before its part is durable.
        MergeReportedUnsynced,
        /// The first logs begin with the lowest clock and time.
        FirstLogsLackMarks,
        /// A member that has not taken part keeps its records.
        UnmergedRecordsKept,
        /// It keeps the logs of a merge that was given up.
        AbandonedLogsKept,
        /// A merge doesn't copy tombstones.
        TombstonesNotPulled,
        /// Owners that compare their segments never find a difference.
        DifferencesOverlooked,
        /// A node copies a lost segment from one owner too few.
        HealedFromTooFew,
        /// A node serves a lost segment again before its copy is durable.
        HealedUnsynced,
        /// A segment whose fingerprints take several requests is copied with the last one only.
        OnlyLastPartsPulled,
    }
    /// The bugs that the simulator has to find.
    SIMULATED {
        /// A replica gives a scan a page of another epoch.
        UnfencedReads,
        /// A Dual ends before the new owners have gathered their segments.
        ReadNewBeforeSynced,
        /// An installed layout is not made durable.
        LayoutNotDurable,
        /// Votes are not made durable.
        VotesNotDurable,
        /// A voter does not keep its promises.
        PromiseForgotten,
        /// A proposer ignores values that were accepted before.
        AcceptedIgnored,
        /// A proposer counts the first accept as a majority.
        WonWithoutMajority,
        /// A member is removed if only one voter considers it down.
        RemovedByOne,
        /// A voter votes on layouts of past epochs.
        VotesForPastEpochs,
        /// A member follows a forced removal although its own ring has a majority.
        MajorityGivesWay,
        /// The ring after a forced removal uses the same epochs as the old ring.
        LineagesShareEpochs,
        /// Segments that have too few owners after a forced removal get no new ones.
        RowsLeftShort,
        /// A scan at QUORUM uses the page of only one owner.
        PageOfOne,
        /// A scan merges pages of two epochs.
        PagesOfTwoEpochs,
        /// The time that a member was down counts from the first time that it was, although it has been up since.
        OutagesAddedUp,
        /// A new claimant decides before it has heard how far a change is.
        ClaimantUninformed,
        /// A leave ends before the leaving node has offered its deferred writes.
        LeaverNotAwaited,
        /// All changes of a batch of programs have the same stamp.
        StampShared,
        /// The requests of a sequence don't wait for each other.
        SequenceIgnored,
    }

    /// The bugs that the simulator has to find while a client watches keys.
    WATCHES {
        /// A watch relies on one owner too few, so that a quorum can do without all of them.
        OneFeedTooFew,
        /// The marker of a watch moves past hints that are not done.
        MarkerTooEarly,
        /// A watch reports a delete from a hint, without a read.
        HintShown,
        /// A watch goes on after a gap in an owner's log, without a listing.
        GapOverlooked,
        /// A watch doesn't read a key again when its value expires.
        ExpiryUnwatched,
    }

    /// The bugs that the simulator has to find with scans that skip empty segments.
    SURVEYS {
        /// A scan at QUORUM skips a segment that one owner calls empty.
        EmptyByOne,
        /// A segment stays empty in a bitmap when its first record is stored.
        BitmapMissesCopies,
        /// A replica calls a segment empty that it has lost.
        LostSegmentEmpty,
        /// A replica keeps its bitmaps when it gets other slots.
        BitmapOfOtherSlots,
    }

    /// The bugs that the simulator has to find with clients that share a watch.
    SHARED_WATCHES {
        /// A subscriber joins a watch as if it had the same values.
        JoinedWithoutComparing,
        /// A subscriber that has missed changes gets the marker of its watch.
        MarkerAheadOfSubscriber,
        /// A subscriber that has missed changes is synced with its watch.
        SyncedWhileBehind,
    }

    /// The bugs that the simulator has to find in rings of which some or all members keep no data.
    WITHOUT_DATA {
        /// A ring that keeps data changes its owners without waiting for the old ones.
        OldOwnersSkipped,
        /// A ring that keeps no data waits for old owners that are dead.
        OldOwnersAwaited,
        /// A member that sends no report counts as keeping no data.
        SilenceMeansNoData,
        /// A ring that keeps no data takes a node in before that has said whether it keeps any.
        JoinerNotHeard,
    }

    /// The bugs that the simulator has to find when disks lose their records.
    ROTTING {
        /// A node answers scans from a segment that it has lost.
        LostSegmentCounted,
        /// A restarted node forgets which segments it has lost.
        LossForgotten,
    }

    /// The bugs that the simulator has to find while clients send transactions.
    TRANSACTIONS {
        /// A transaction writes its decision without a lock, so a read of the decision doesn't abort it.
        DecisionUnlocked,
        /// A key that a transaction only reads is released before its other keys are locked.
        ReleasedBeforeAllLocks,
        /// A transaction commits although it has lost the lock of a key that it only reads.
        ReadKeysUnchecked,
        /// A scan at QUORUM takes an intent for its old content.
        IntentScannedAsOld,
        /// An orchestrator aborts after a commit whose outcome is unknown.
        UnknownCommitTakenAsAbort,
        /// An orchestrator deletes its decision before the intents are replaced.
        DecisionDeletedEarly,
        /// An orchestrator deletes its decision although it has failed to replace an intent.
        RefusedIntentLeftAlone,
        /// All members of a batch give their changes the version of the lock.
        BatchSharesStamp,
        /// The member that changes a key last names its own stamp, although the record gets that of the lock.
        BatchNamesUnstoredVersion,
        /// A member whose condition fails keeps the changes of its earlier items.
        FailedMemberChanges,
        /// A member that changes nothing is answered before its batch commits.
        ReaderAnsweredBeforeCommit,
        /// A member whose deadline has passed hears that nothing was done, and stays in its batch.
        LateMemberStays,
        /// A member stays in its batch although an earlier one of its sequence has left.
        SuccessorStaysInBatch,
        /// A batch takes a transaction that also waits for a request outside the batch.
        BatchTakesAnySuccessor,
        /// A program that has missed keys commits.
        FurtherKeysUnlocked,
        /// A key that was locked without its value is not locked again when a program needs that.
        FurtherValueUnread,
        /// A transaction that only reads doesn't ask for the value of a key that has changed.
        SnapshotForgetsValue,
        /// A transaction that only reads trusts its first pass.
        SnapshotReadsOnce,
        /// An orchestrator says that nothing was done because it finds no decision, which a sweep may have deleted.
        MissingDecisionTakenAsAbort,
        /// Two reads that find no record count as equal, although the ring has collected in between.
        SnapshotIgnoresCollection,
    }

    /// The bugs that the simulator has to find while it takes backups.
    BACKUPS {
        /// A snapshot counts that was taken after other barriers were lifted.
        LateBarrierCounted,
        /// A node takes a snapshot at another epoch than that of the backup.
        SnapshotAtAnyEpoch,
        /// A snapshot has a segment that its node has lost.
        LostSegmentSaved,
        /// The snapshot of one owner is enough.
        SnapshotOfOneOwner,
        /// A backup reads the records that a node has now.
        LiveRecordsSaved,
        /// A backup takes the records of the first owner, although another has newer ones.
        FirstCopySaved,
        /// A backup takes an intent for its old content.
        IntentSavedAsOld,
        /// A backup takes an intent for its new content.
        IntentSavedAsNew,
        /// The digest of one owner counts as agreed.
        DigestOfOneOwner,
        /// Each new part replaces the old one at once.
        PublishedPartByPart,
        /// A backup reuses a part without the values that had expired by a clock which was ahead.
        PartOfFastClockReused,
        /// A backup reads the snapshots that a node of another ring has taken.
        SnapshotsOfOtherRingSaved,
        /// A backup replaces that of another ring.
        FolderOfOtherRingReplaced,
        /// A backup begins a new folder although its peers are of two rings.
        PeerOfOtherRingIgnored,
        /// A restore into another ring replaces each value whose version is lower than the saved one.
        VersionsOfTwoRingsCompared,
        /// A restore trusts the time of a backup although that is in the future.
        FutureBackupTrusted,
        /// A restore overlooks that a member with a slow clock gives low versions.
        SlowClockOverlooked,
        /// A restore takes a backup whose clocks were ahead for a later one.
        FastBackupTakenAsLater,
        /// A plain restore merges its backup into a ring that has changed.
        ChangedRingRestored,
    }

    /// The bugs of groups.
    GROUPS {
        /// A manager writes its step although the state of the group has changed.
        StepUnconditional,
        /// A manager counts a lease from when it first saw it, and not from its last renewal.
        RenewalOverlooked,
        /// A manager ends a lease after exactly its length, although the worker's clock may be slower.
        DriftIgnored,
        /// A revoked claim is freed before its holder has released it.
        ReleaseNotAwaited,
        /// A renewal releases a claim that its worker had not heard of yet.
        UnseenClaimReleased,
        /// A claim's key keeps its token while the shard has no holder.
        FreedClaimKept,
        /// A worker ends the lease of an earlier one of its name.
        NameTakenOver,
        /// A worker keeps its lease although it never releases a revoked shard.
        HandoverUnlimited,
        /// A shard that a worker gives back is not revoked, so its handover has no limit.
        ReturnUnlimited,
        /// A shard that keeps failing stays with its worker.
        FailingShardStays,
        /// The shares stay as failures have left them.
        NotBalancedAfterFailures,
        /// A drained worker is active again after it has lost its lease.
        DrainForgotten,
        /// A group is removed although workers have leases.
        RemovedWithWorkers,
        /// A group that is made again begins with the ring's time, although its tokens were ahead of that.
        RemovalForgetsRevision,
        /// The lease of a worker that exceeds its handover is ended, and not waited out.
        EvictedAtOnce,
        /// A worker counts its lease from when the answer arrives.
        LeaseFromAnswer,
        /// A worker takes each answer for a renewal.
        RefusalTakenAsRenewal,
        /// A worker begins a shard after its lease has ended.
        StartedWithoutLease,
        /// A worker begins a shard again that it has released.
        TokenBegunTwice,
        /// A worker gets a new lease while work under its last one has not ended.
        RenewedWhileStuck,
        /// A transaction commits although its own number is stored.
        EqualNumberCommits,
        /// A transaction commits although a higher number is stored.
        LowerNumberCommits,
        /// A transaction that has failed leaves its number to the next one.
        NumberUsedAgain,
        /// The removal of a group leaves the numbers of its shards.
        RemovalKeepsNumbers,
    }

    /// The bugs that the stories of groups between distant nodes have to find.
    DISTANT_GROUPS {
        /// A step shrinks for the time of its round trips, which a smaller one takes, too.
        StepShrunkInVain,
        /// A step keeps its size although its claims make it slow.
        StepNeverShrunk,
        /// One step revokes all claims that have to move.
        RevokedAtOnce,
        /// Claims move in the order of their shards, so those of one holder may wait for all others.
        MovedInOrder,
        /// A worker without a lease waits for its answer only as long as one that has a lease.
        JoinCutShort,
        /// A manager on a slow ring is silent until it has stored a renewal.
        RenewalNotAcknowledged,
        /// A worker leaves its node after half of its lease, although that has just acknowledged the renewal again.
        LateAcknowledgementIgnored,
        /// A manager keeps its workers although it is too slow for their leases.
        AcknowledgedAtAnyPace,
        /// On a slow ring, a manager writes although a lease at another node ends sooner.
        StepNeverDeferred,
        /// A late renewal waits for a step that also changes the table.
        ChangesNeverPostponed,
        /// A manager without workers takes a step while the next one of a distant manager is under way.
        IdleManagerCompetes,
    }

    /// The bugs that show when one clock is wrong.
    CLOCKS {
        /// A value has expired if the coordinator's own clock says so.
        ExpiredByOwnClock,
        /// A time to live starts at the time of the coordinator's own clock.
        TtlFromOwnClock,
        /// A late message makes a member's clock look slow.
        LateClocksBelieved,
        /// A node does not save the time by which values have expired.
        ExpiryNotDurable,
        /// A node ignores the lower bound of the ring's time that other members send.
        BoundNotAdopted,
        /// A node sends the upper bound of the ring's time instead of the lower one.
        UpperBoundSent,
    }

    /// The bugs that show when the machines of a ring wake from a suspension.
    SUSPENSIONS {
        /// A node whose wall clock has jumped ahead still trusts what it remembers of the other clocks.
        SuspensionUnnoticed,
        /// It takes a message from before the jump for news.
        LateClocksAfterSuspension,
        /// A node that starts ignores the step of the clocks that the other members know.
        RestartTakesStep,
    }

    /// The bugs that show when the disk engine is compared with the one in memory.
    COMPARED_ENGINES {
        /// The disk engine defers the read of a record that may be newer than the write.
        LoserDeferred,
        /// The disk engine flushes a memtable before its deferred reads are done.
        FlushedUnsettled,
        /// Deferred reads don't correct the checkpoints that wait for their flush.
        CheckpointsUnsettled,
        /// Digests still cover records whose read is deferred.
        DigestsUnsettled,
        /// A flush leaves the older copies of its records in the cache.
        CachedRecordKept,
    }

    /// The bugs that only show on a disk that loses unsynced data.
    SYNCS {
        /// The disk engine flushes a memtable before the values are durable whose places it has.
        EngineSealedUnsynced,
        /// The disk engine deletes a file of its journal before the changes are durable that made it unneeded.
        EngineDeletedUnsynced,
        /// The disk engine reports a sync without doing it.
        EngineSyncSkipped,
        /// The folders that a new disk engine creates are not synced.
        EngineFoldersNotSynced,
        /// The vault renames a file whose bytes are not synced.
        VaultFileNotSynced,
        /// The vault does not sync the folder after a rename.
        VaultFolderNotSynced,
        /// The committer sends answers without a sync.
        AnsweredUnsynced,
    }

    /// The bugs that the simulator's scenes of overload have to find.
    OVERLOAD {
        /// All requests have the same cost.
        CostIgnoresBytes,
        /// Requests that have failed count as work that was done.
        FailuresRaiseLimit,
        /// The limit follows the last span alone.
        RateNotAveraged,
        /// No request begins above the limit, even if its flow is within its fair part.
        FairPartsIgnored,
        /// Each connection gets the turns of a whole client.
        ConnectionsCountAsClients,
        /// After a refusal, a client's next request waits behind all others again.
        RefusalLosesTurn,
        /// The span is the same at any distance.
        DistanceIgnored,
        /// The second round trip of a forwarded request counts as time in a queue.
        ForwardingIgnored,
        /// The limit follows the average even while requests wait and the ring is idle.
        NoSlowStart,
        /// A node with a long span never lowers its limit to measure again.
        NeverProbes,
        /// A request that has waited begins even if its time is too short.
        BeginsTooLate,
        /// A client without other requests waits for its turn like all others.
        IdleClientsWait,
        /// A request stays in the queue when its caller has gone.
        AbandonedKept,
        /// All transactions for a busy key begin by themselves, and wait at its coordinator.
        ContentionIgnored,
        /// Reads have no allowance.
        NoAllowance,
        /// A read that has found a large value asks again without waiting for its turn.
        RetriesBeginAtOnce,
        /// An account may take half of the node's memory.
        AccountsUnlimited,
        /// A waiter for memory holds up those of other accounts, too.
        WaitersHoldUpOtherAccounts,
        /// Transactions wait only in the fair queue and for busy keys.
        PoolsIgnored,
    }

    /// The bugs that the simulated waiters of locks have to find.
    WAITERS {
        /// A waiter that asks again gets a new ticket.
        TicketIgnored,
        /// A waiter loses its place between two of its requests.
        PlaceNotKept,
        /// A free key is kept for each waiter that has been answered, however many come.
        AbsentWaitersAddUp,
        /// A turn lasts until its put arrives.
        TurnNeverEnds,
        /// After a queue was lost, the first waiter that returns has its turn.
        NewQueueOpensAtOnce,
        /// A put that doesn't wait takes the key during the turn of a waiter.
        NewcomerGoesFirst,
        /// The time that a put has waited includes its commit.
        WaitOverstated,
        /// A waiter keeps its place after its client has gone.
        GoneWaiterStays,
        /// A wait stays at its node although the key has another coordinator.
        WaitStaysAtFormerCoordinator,
        /// A call waits for longer than the time to live of its put.
        WaitOutlastsTtl,
    }
    /// The bugs that the simulated publishers and subscribers have to find.
    PUBSUB {
        /// A node delivers the messages of a push again.
        RepeatedPushDelivered,
        /// A node keeps its subscribers although it lacks a message of a gap.
        GapIgnored,
        /// The same if a later push skips that message.
        SkippedMessagesUnnoticed,
        /// A message is acknowledged before a majority knows the gaps of the members that lack it.
        AcknowledgedBeforeGapIsKnown,
        /// Only the publisher's node tells a member of its gap.
        GapNotPassedOn,
        /// A node that is cut off keeps its subscribers.
        CutOffUnnoticed,
        /// A node confirms a subscription without contact with a majority.
        ConfirmedWithoutContact,
        /// A new member counts the answers of nodes that don't know it.
        StrangerHasContact,
        /// A publisher's node counts the answers of nodes that have a newer layout.
        NewerLayoutCounts,
        /// A message is acknowledged although no majority has it.
        AcknowledgedByMinority,
        /// A message is acknowledged as soon as a majority has it.
        OnlyMajorityAwaited,
        /// Each message waits for a member that is late.
        LateMemberAwaited,
        /// A node with subscribers skips the messages that are under way.
        SkippedBesideSubscribers,
        /// Publishers run ahead of a member until the memory for its messages is used up.
        BurstUnpaced,
        /// Publishers also wait for a late member that has no subscribers.
        PacedByEveryMember,
        /// A burst stops until the push to a member that hangs has timed out.
        HangingMemberStopsBurst,
        /// A push has the same size for a busy member as for any other one.
        PushesOfOneSize,
        /// A member that still answers gets no messages that are older than the timeout.
        BacklogDropped,
        /// A node disconnects its subscribers while the messages of its gap still arrive.
        ArrivingGapOverdue,
    }
    /// The bugs that the simulated Sentinels have to find.
    SENTINELS {
        /// Each Sentinel uses only its own checks.
        FailuresNotShared,
        /// A Sentinel that is cut off notes failures of all others.
        CutOffSentinelBlamesOthers,
        /// A Sentinel announces only the names that it was asked for itself.
        NamesNotShared,
        /// A member fails although a majority reaches it.
        BrokenLinkSwitches,
        /// A member fails as soon as it is a little further away than the others.
        AnyDistanceSwitches,
        /// A node that is cut off closes its connections only once.
        ClientsSentAwayOnce,
        /// Sentinels send heartbeats for ever, although the ring has no clients.
        IdleSentinelGoesOn,
    }
    /// The bugs that the simulation of [trees](crate::tree) has to find.
    TREES {
        /// A root is written although its pages were not stored.
        RootWithoutPages,
        /// A new tree gets no anchor.
        TreeUnanchored,
        /// A rename doesn't add the new key to the anchor.
        RenameUnanchored,
        /// A rename doesn't write an anchor that has the new key already.
        KnownKeyNotRegistered,
        /// A rename leaves only its own keys in the anchor, even if it has lost their locks.
        AnchorReplaced,
        /// A sweep reads the keys of an anchor without locking them.
        SweepUnfenced,
        /// A sweep lists the pages after its fence.
        ListedAfterFence,
        /// A fence holds even if the anchor has changed.
        FenceIgnoresAnchor,
        /// A sweep removes keys from an anchor that has changed since its fence.
        AnchorPrunedBlindly,
        /// No sweep looks for pages that were stored after their anchor was deleted.
        PagesWithoutAnchorKept,
        /// A sweep trusts an anchor that is lost, or older than a forced removal.
        AnchorsNotRebuilt,
        /// An anchor that a rename creates again counts as complete.
        RenewedAnchorTrusted,
        /// A sweep keeps only the pages of a tree's first root.
        SecondRootIgnored,
        /// A fence doesn't delete a root that has expired.
        ExpiredRootKept,
        /// A key without a value counts as deleted, although it may have expired by only one clock.
        AbsenceUnconfirmed,
        /// A tree with an incomplete anchor is dead as soon as one rebuild finds no root.
        DeadAfterOneRebuild,
        /// A new anchor doesn't put its tree on the list of work.
        NewAnchorUnnoticed,
    }
    /// The bugs that the simulation of blocked consumers has to find.
    BLOCKING {
        /// A try that finds nothing counts although its key has changed since it began.
        ChangeDuringTryForgotten,
        /// A waiter that leaves wakes no other one.
        TurnNotPassedOn,
        /// A new waiter sleeps without a try although its key may have elements.
        NewcomerSleeps,
        /// A change wakes all waiters of its key.
        PushWakesAll,
        /// The youngest waiter is woken first.
        YoungestWoken,
        /// A new waiter tries although older ones sleep.
        NewcomerOvertakes,
        /// A new waiter tries although the watch shows that its key is empty.
        NewcomerAlwaysTries,
        /// Each success wakes only one waiter, however many there were in a row.
        SuccessWakesOne,
        /// A change wakes only the oldest of the waiters that read.
        OneReaderWoken,
        /// A watch that fails wakes no waiter.
        FailedWatchIgnored,
        /// A watch ends after its time without waiters, although one has come since.
        UsedWatchEnds,
    }
    /// The bugs of the replicated log, which its simulator or one of its scenes has to find.
    LOG {
        /// A follower acknowledges entries that are not on its disk.
        AckBeforeSync,
        /// A follower applies entries as they arrive.
        UncommittedApplied,
        /// A follower takes the entries of a deposed leader.
        LowerTermAccepted,
        /// A follower keeps entries that the leader's history contradicts.
        ContradictedEntriesKept,
        /// A leader commits an entry of an earlier term because a majority has it.
        EarlierTermCommitted,
        /// A leader drops history that a lagging owner needs to judge its tail.
        HistoryTrimmedEarly,
        /// An entry counts as committed when a later term has committed its index.
        ReplyOutlivesTerm,
        /// A candidate adopts the longest log, whatever its last term is.
        LongestLogAdopted,
        /// An owner sends its promise before that is on disk.
        PromiseBeforeSync,
        /// A candidate leads before its own promise is on disk.
        LeadsWithoutOwnPromise,
        /// A candidate counts a promise that was made for the log that it had before a crash.
        PromiseOfEarlierStart,
        /// A new leader serves reads before it has committed an entry.
        ServesBeforeFirstCommit,
        /// A replica that skips drops the committed entries of its tail.
        SkipDropsTail,
        /// A replica that skips keeps its old head.
        SkipKeepsHead,
        /// A replica that skips keeps its old history.
        SkipKeepsHistory,
        /// A replica doesn't apply its tail for a proof.
        ProofIgnored,
        /// A replica applies its tail up to the index of a proof, without comparing the terms.
        ProofUnchecked,
        /// A replica drops the entries that a proof contradicts.
        ProofDropsTail,
        /// A replica follows a log that contradicts what it has committed.
        OutdatedLogFollowed,
        /// A read shares a round that was sent before it arrived.
        EarlierRoundShared,
        /// A replica numbers its rounds alike at each start.
        RoundsBeginAgain,
        /// A leader answers a follower's read without a round, also in a set of four or more.
        TwoAreAlwaysMajority,
        /// A follower reads before it has applied the leader's commit index.
        ReadBeforeApply,
        /// A follower reads before it has the leader's tail. A write with an unknown outcome may take effect
        /// afterwards.
        ReadIgnoresTail,
        /// The log of a replica that has lost the end of its journal counts in a takeover like any other.
        LossTrusted,
        /// A replica that has lost the end of its journal stays in its term.
        LossKeepsTerm,
        /// A candidate leads with the logs of a damaged majority and of an owner that may be behind.
        DamagedMajorityHealsFromAnyLog,
        /// A leader accepts commands however many are uncommitted.
        TailUnbounded,
        /// A leader sends entries to a follower however many are unacknowledged.
        InFlightUnbounded,
        /// A read waits at a follower whose disk hangs, until that has caught up.
        BehindFollowerKeepsReads,
        /// A leader keeps probing a follower that is down.
        UnreachableProbed,
        /// A leader whose requests are stuck doesn't confirm its term.
        DeposedLeaderWaits,
        /// An owner agrees to a takeover although the leader is healthy.
        EveryPreVoteGranted,
        /// An owner that refuses a pre-vote doesn't find out whether the leader still runs.
        VoterAsksNoLeader,
        /// A leader whose disk is stalled doesn't hand over.
        StalledLeaderStays,
        /// A stalled leader always hands over to the first owner that seems healthier.
        HandoverToFirstOwner,
        /// A leader that reaches no majority doesn't hand over.
        IsolatedLeaderStays,
        /// A replica whose tail stays uncommitted doesn't wake its set.
        TailWakesNobody,
    }
    /// The bugs that the simulator of the replica sets has to find.
    SETS {
        /// A leader evaluates by an incomplete copy, and fetches nothing.
        IncompleteCopyTrusted,
        /// A read at one owner misses a write that all owners have acknowledged.
        ReadAloneSkipsTail,
        /// A replacement counts although its peek was in an earlier term.
        BasisOutlivesTerm,
        /// A replacement counts although its key has got another record.
        BasisOutlivesRecord,
        /// A replacement counts although the value has expired since its peek.
        BasisOutlivesValue,
        /// A replacement counts although its key may have been written, deleted and forgotten.
        BasisIgnoresFloor,
        /// A replacement is made although one of its writes has a receipt.
        ReplacementIgnoresReceipts,
        /// A peek doesn't wait for an earlier replacement of its key.
        PeekOvertakesReplacement,
        /// A reply shows a record of the tail before that is committed.
        TailShownUncommitted,
        /// A read shows the committed record, although the tail has a newer one for its key.
        ReadSkipsTail,
        /// A page of a scan doesn't show which keys have a record in a tail.
        PageIgnoresTail,
        /// A page of a scan doesn't show the deferred writes of its node.
        PageIgnoresDeferred,
        /// A scan at QUORUM takes an uncommitted record for a committed one.
        UncommittedUnlocked,
        /// A replica that has restarted doesn't know what its tails have.
        TailsEmptyAtStart,
        /// In a ReadNew, a scan, a count or a backup needs a majority of only one set.
        ScanOfOneSet,
        /// A scan takes an intent in a tail for a committed one.
        UncommittedIntentShown,
        /// A segment stays empty in a bitmap when its first record is appended.
        BitmapMissesAppends,
        /// A new bitmap calls a segment empty that has a record in a tail.
        BitmapIgnoresTail,
        /// A replica counts the keys of a segment that has a record in a tail.
        CountIgnoresTail,
        /// A copy that the sets have lost answers scans, counts, watches and backups.
        LostCopyScanned,
        /// A snapshot counts although its node has installed a layout behind the barrier.
        BrokenBarrierCounted,
        /// A replica tells watches nothing of the records that it appends.
        AppendGivesNoHint,
        /// The same for those that it copies.
        CopyGivesNoHint,
        /// The same for those that it forgets.
        PurgeGivesNoHint,
        /// A listing for a watch lacks the records in the tails.
        ListingIgnoresTail,
        /// A snapshot counts for a segment that had a record in a tail.
        SnapshotIgnoresTail,
        /// A snapshot counts for a segment that the sets have changed behind the barrier.
        ChangeBehindBarrierCounted,
        /// A leader replies without an entry and without a round.
        TermUnconfirmed,
        /// A reply shows that a value has expired, and no entry has that time.
        ExpiryUnlogged,
        /// A replica evaluates by its own clock, although the log has a later time.
        TimeOfOwnClock,
        /// A set keeps a time that is far ahead of the corrected clocks.
        TimeNeverReset,
        /// A write is evaluated although its receipt may have been dropped.
        HorizonIgnored,
        /// A write gets a stamp that is not above its floor.
        StampBelowFloor,
        /// A repeat that changes nothing leaves no receipt.
        UnmetRepeatUnlogged,
        /// A first attempt never looks for the receipt of its repeat.
        FirstAttemptUnchecked,
        /// A leader looks for a receipt in an incomplete copy.
        IncompleteReceiptsTrusted,
        /// A repeat gets a receipt of the tail before that is committed.
        UncommittedReceiptShown,
        /// A leader keeps the index of receipts that it had in an earlier term.
        IndexOutlivesTerm,
        /// A repeat is sent on to the new set, which lacks its receipt.
        RepeatFollowsMove,
        /// A replica that skips still counts its segments as complete.
        SkipStaysComplete,
        /// A replica that skips still counts its receipts as complete.
        SkipKeepsReceiptsComplete,
        /// A copy goes on after a further skip, and doesn't begin again.
        CopySurvivesSkip,
        /// The first page of a source counts for the whole range that was asked.
        PageEndsCopy,
        /// A fetch ends with one answer too few.
        FetchFromMinority,
        /// A fetch ends only with the answer of a complete owner.
        FetchNeedsCompleteOwner,
        /// A page counts as far as its longest answer reaches.
        FurthestAnswerCounts,
        /// An owner answers as complete, although it is behind the asker.
        LaggingSourceIsComplete,
        /// A replica stores fetched records of entries that it has not applied.
        FetchRunsAhead,
        /// A restarted node takes the answers to the fetches of its earlier start.
        FetchIdsBeginAgain,
        /// A node handles messages of a layout that it has not installed.
        NewerLayoutIgnored,
        /// A set serves a segment that it has yet to adopt.
        ServedBeforeAdopt,
        /// A set adopts a segment before its release is committed.
        UncommittedReleaseAdopted,
        /// An adopt doesn't raise the clock to that of the old set.
        AdoptedWithoutClock,
        /// An adopt doesn't raise the time to that of the old set.
        AdoptedWithoutTime,
        /// A fetch doesn't make the old owners apply their tails.
        AdoptedWithoutProof,
        /// A fetch asks only the new set, before the layout is Stable.
        NewSetAlone,
        /// A copy stays complete at an adopt, although it has not followed the old log to its end.
        CompleteWithoutRelease,
        /// A copy counts as having followed the old log, although it has ignored some entries of that.
        LateReleaseCounts,
        /// A node applies the old set's records after the layout is Stable.
        OldLogAfterStable,
        /// A node reports a copy as complete before that is on disk.
        CompleteBeforeSync,
        /// A set without a leader isn't woken for its release.
        OldSetSleeps,
        /// A set without a leader isn't woken for its adopt.
        NewSetSleeps,
        /// The reports of a majority are enough to raise a floor.
        FloorOfMajority,
        /// A floor forgets expired values, and no entry has that time.
        FloorAheadOfTime,
        /// Tombstones stay while the clock of their set is ahead of the time.
        FloorWaitsForTime,
        /// An owner reports an incomplete copy for a floor.
        IncompleteCopyReported,
        /// An owner reports a segment for a floor, although a new owner is copying it.
        MovingSegmentReported,
        /// An owner reports its copies for a floor before they are on disk.
        CoverageBeforeSync,
        /// A copy that damage has taken counts in fetches.
        LostCopyAnswers,
        /// A lost copy applies entries again that it had applied before the damage.
        LostCopyReplays,
        /// A lost copy heals at a commit index that is below entries which it had acknowledged.
        HealsBeforeNewTerm,
        /// A copy takes a damaged value from the first owner that answers.
        DamagedValueCopied,
        /// A copy also stores the records that are behind the end of its page.
        StoredBeyondPage,
        /// A leader takes damaged receipts for none.
        DamagedReceiptsIgnored,
        /// A lost copy heals while the old set's log may still bring entries from before the damage.
        HealsBeforeOldSet,
        /// A copy that was only made ahead counts as lost after damage.
        PlannedCopyLost,
        /// A fetch goes on although the asker's floor has risen.
        FetchOutlivesFloor,
        /// An owner answers a fetch although it has a higher floor than the asker.
        PurgedSourceAnswers,
        /// An owner redirects requests, and doesn't tell the leader of its term.
        RedirectsCircle,
        /// An owner acknowledges a deferred write before that is on disk.
        DeferredBeforeSync,
        /// A deferred write doesn't count the record in its owner's tail as an earlier one.
        DeferredIgnoresTail,
        /// A deferred write uses the clock of a set that has yet to adopt its key.
        DeferredBeforeAdopt,
        /// An offer replaces any record with a lower version.
        OfferTrustsClocks,
        /// An offer is taken for a key without a record, although a later tombstone may be forgotten.
        OfferIgnoresFloor,
        /// An owner reports a segment for a floor before it has offered its deferred writes.
        ReportedBeforeOffer,
        /// A leader takes new values while it has free space itself.
        LeaderCountsOwnSpace,
        /// A full follower gets entries although the others are a majority.
        FullOwnerGetsEntries,
        /// A full follower gets no entries although the majority needs it.
        FullOwnerNeverCounts,
        /// A full node copies values.
        FullOwnerCopies,
        /// A follower shows tombstones that it has stored ahead of their entries.
        ReclaimedShown,
        /// A full node frees no expired values.
        ExpiredValuesKept,
        /// A full owner doesn't complete its copy of a segment that is moving.
        FullOwnerBlocksMove,
        /// An owner with hardly any space doesn't even compare that copy.
        ExhaustedOwnerBlocksMove,
        /// It compares that copy only once.
        ExhaustedOwnerComparesOnce,
        /// A leader that has no space to fetch a key keeps the lead.
        ExhaustedLeaderWaitsForKey,
        /// An even set that loses a dead owner gets no tie-breaker.
        TieUnbroken,
        /// Either half of a set with a tie-breaker commits by itself.
        AnyHalfCommits,
        /// A fetch takes the half of a set that lacks the tie-breaker for enough.
        FetchIgnoresTie,
        /// The tie-breaker of two commits alone, although it has lost its copy.
        LostCopyBreaksTie,
        /// An owner doesn't say that it has lost its copy.
        LostCopyIsSilent,
        /// A fetch that has met a damaged value waits for all owners that are down.
        DownOwnerAwaited,
        /// It waits for none, although the Dual takes the segment from one.
        DownGiverSkipped,
        /// An owner that stays doesn't ask for good copies of its damaged values.
        DamagedValuesUnchecked,
        /// It reports its check before the good copies are on disk.
        CheckedBeforeSync,
        /// A recovery ignores the tails of the former logs.
        FormerTailsDropped,
        /// A recovery applies the tails of all former logs, also entries that the best one contradicts.
        FormerTailsMerged,
        /// A recovery copies only from as many owners as any other fetch.
        RecoveredFromMajority,
        /// A set begins after a forced removal with a clock and a time of its own.
        RecoveredWithoutClock,
        /// A copy counts in scans before it is recovered.
        UnrecoveredCopyScanned,
        /// A Dual waits for a copy from a set that can recover only with a tie-breaker.
        UnrecoveredTieBlocksDual,
        /// A recovery ends although the copies of its owners differ.
        RecoveredCopiesDiffer,
        /// A leader hands over without waiting for its tail.
        HandoverLeavesTail,
        /// An owner asks for the lead although it is incomplete.
        IncompleteOwnerAsksLead,
        /// Each set has the whole budget for its tail and its buffer.
        BudgetUnshared,
        /// A node deletes all segments that it has given up in one step.
        UnusedSlotsDroppedAtOnce,
        /// A node deletes the segments that it has given up before a majority has reported the same layout.
        DeletesUnagreed,
        /// A leader believes a follower that claims entries which don't exist.
        AckBeyondLogTrusted,
        /// An owner with hardly any space keeps the lead among full ones.
        ExhaustedOwnerLeads,
        /// A fetch without answers doesn't wake its set.
        StuckFetchWakesNoLeader,
        /// A leader's versions don't tell its terms apart.
        VersionsRepeat,
        /// An offer replaces an earlier offer, whatever write that has replaced.
        OfferPassesThroughOffer,
        /// A store keeps the entries that its log has dropped.
        TruncatedEntriesStored,
        /// A scan at QUORUM shows a record that only a minority of the owners has.
        UnconfirmedRecordListed,
    }
    // Each of these has a test of its own.
    _ {
        /// `synced` of another Dual counts for this one.
        SyncedOfAnotherDual,
        /// A scan returns records beyond the end of its shortest page.
        ShortPagesTrusted,
        /// A sweep deletes a decision because a scan shows no intent.
        SweptByScanAlone,
        /// A participant sends records before it has installed the layout of the merge.
        SnapshotBeforeInstall,
        /// A node sends a segment that it has lost to other nodes.
        LostSegmentSent,
        /// A transaction whose program runs for long keeps its room in its pool and in the fair queue.
        LongProgramKeepsRoom,
        /// A read may not overdraw while its own connection keeps replies back for it.
        OwnRepliesBlockOverdraft,
        /// A subscriber gets the result of a read that began before it joined.
        ReadFromBeforeJoining,
        /// A watch skips a deleted key although only one owner has listed its tombstone.
        TombstoneOfOneTrusted,
        /// In a ReadNew, a watch needs only the new owners, which may lack the writes of the old set's log.
        WatchIgnoresOldSet,
        /// The last request of a flow begins first.
        QueueReorders,
        /// A node never finds that it is cut off, so it carries out what its clients have given up meanwhile.
        CutUnnoticed,
        /// An owner keeps the lead, although another one reaches a quorum far sooner.
        SlowOwnerCoordinates,
        /// A node publishes its last round trip instead of the shortest recent one.
        LoadCountsAsDistance,
        /// A copy counts as good although no probe reaches it.
        BrokenLinkIgnored,
        /// A link whose queue of large records overflows counts as working while its probes pass.
        OverflowIgnored,
        /// The voter with the lowest id is the claimant, although its proposals don't pass its links.
        IsolatedMemberClaims,
        /// A member gets new segments, although no records pass its links.
        IsolatedMemberGathers,
        /// A node counts as silent while its bytes arrive.
        MovingBytesIgnored,
        /// A node whose link has broken while it was down gets no ping, and so stays silent.
        CutNodeNeverPinged,
        /// A follower doesn't watch a leader that has just stopped writing.
        QuietLeaderUnwatched,
        /// An origin goes on sending to the leader that it knows, although their link is broken.
        BrokenLinkTriedFirst,
        /// Timeouts don't follow the round trips of the ring.
        TimesAreFixed,
        /// The ring removes a member by itself although no other one can take its copies.
        RemovedUnreplaced,
        /// A link counts as broken or slow although most links of its node lag.
        LoadBreaksLinks,
        /// The same as soon as one of the queues has drained.
        LoadForgottenAtOnce,
        /// A node ignores the bound of the ring's time in the replies of owners.
        PauseUnnoticed,
        /// A write succeeds although its time to live has started too early.
        EarlyExpiryAcknowledged,
        /// A repeat succeeds although the time to live of the first attempt has started too early.
        RepeatIgnoresEarlyExpiry,
        /// The only owner of a key starts a time to live without a reply from another member.
        NoWitness,
        /// The only owner of a key acknowledges a time to live although it has heard no other clock.
        UnknownTimeTrusted,
        /// The ring's time takes a step of all clocks at once.
        StepEndsTimesToLive,
        /// The time of a lone node stands still after its clock was set back.
        TimeStandsStill,
        /// A node joins although no member has called it.
        JoinerNotCalled,
        /// Any node that answers at the address of a new one counts for that.
        JoinersIdNotChecked,
        /// With fewer than three replicas, a node joins although some members can't call it.
        MajorityOfCallersSuffices,
        /// A new node joins first, and has its predecessor removed afterwards.
        ReplacedInTwoSteps,
        /// A new node with `--expect` is ready while members are down.
        MissingMembersIgnored,
        /// A node on disk leaves although only members in memory get its segments.
        LastDiskLeaves,
        /// A change that has filled a node is tried again without more space.
        LimitIgnored,
        /// The next request of a sequence begins while the one before it is put off.
        PutOffLosesItsPlace,
        /// The few commands of a short pipeline of Redis don't wait for each other.
        FewStepsUnordered,
        /// A command of a long pipeline doesn't wait for the earlier writes of lower stages.
        StagesIgnored,
        /// A lost value replaces a good copy of the same version.
        LostValueWins,
        /// A node leaves before the owners that stay have checked their copies.
        KeptCopiesUnchecked,
        /// A node that heals deletes its damaged files before the other owners have answered.
        DamagedFilesDeletedEarly,
        /// The damaged files go as soon as the sets have noted the loss.
        HealedAtFirstSync,
        /// An orchestrator believes a decision that says "aborted", although its commit may have been collected before.
        AbortTrustedPastCollection,
        /// A backup reuses a part with an intent.
        DigestKeptWithIntent,
        /// A backup reads a decision again for each intent.
        DecisionReadEachTime,
        /// A resumed export reads the decisions again that its first run has followed.
        DecisionsForgottenOnResume,
        /// An export keeps the keys of snapshots that are gone, and adds those of new ones.
        ExportOfTwoMoments,
        /// A transaction keeps a key for which an older one waits.
        YoungerKeepsKeys,
        /// A batch waits for a lock that only some of its members need.
        SlowKeyHoldsBatch,
        /// If the lock of one key fails, all members of its batch do.
        FailedKeyFailsBatch,
        /// A program gets further keys that its client may not use.
        FurtherKeysUnchecked,
        /// After further locks, a batch is judged by the time of its first run.
        FurtherKeysJudgedByFirstTime,
        /// After a repeat was sent, a result of the first attempt counts without a receipt.
        FirstAttemptBelieved,
        /// An owner commits all writes in the order of their arrival.
        SmallWritesWaitInLine,
    }
}

impl Mutant {
    /// The bugs that it combines. Some bugs only have an effect together, because one guard hides that another is
    /// missing.
    pub const fn parts(self) -> &'static [Mutant] {
        match self {
            Mutant::ReleasedBeforeAllLocks => &[Mutant::ReadKeysUnchecked],
            _ => &[],
        }
    }
}

#[cfg(feature = "mutants")]
mod switch {
    use super::Mutant;
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Plants a bug in this thread, or removes it.
    pub fn plant(mutant: Option<Mutant>) {
        PLANTED.set(mutant);
    }

    /// Whether the bug is planted in this thread.
    pub fn planted(mutant: Mutant) -> bool {
        PLANTED.get().is_some_and(|planted| planted == mutant || planted.parts().contains(&mutant))
    }
}

#[cfg(feature = "mutants")]
pub use switch::{plant, planted};

/// Whether the bug is planted in this thread: never, in a build without `mutants`.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn planted(_: Mutant) -> bool {
    false
}

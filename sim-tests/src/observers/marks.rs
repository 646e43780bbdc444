//! Marks: rare situations that have to occur in some run. A mark is "hit" when its situation
//! occurs. A mark that no run hits shows a gap in what the simulation tests.
//!
//! Examples are a leader that crashes between a write and its sync, or a node that adopts the
//! membership of a peer. CI fails unless all marks are hit. The doc comment of each mark is also
//! its description in the reports of the simulator.

use std::fmt;

use crate::rules::described_enum;

described_enum! {
    /// A rare situation.
    #[non_exhaustive]
    pub enum CoverageMark;

    /// a leader was elected
    LeaderElected,
    /// a leader stepped down
    SteppedDown,
    /// a pre-vote failed
    PreVoteFailed,
    /// a candidate lost its election
    ElectionLost,
    /// a leader crashed before its own entries were synced
    LeaderCrashedBeforeSync,
    /// a candidate crashed
    CandidateCrashed,
    /// a process crashed while it read its disk
    CrashInRecovery,
    /// a process crashed while it wrote its new membership
    CrashInForming,
    /// a process crashed while its state was restored from a snapshot
    CrashInRestore,
    /// a process crashed while it wrote a snapshot
    CrashInSnapshot,
    /// a process crashed in the middle of a storage call
    CrashInStorageCall,
    /// a new node adopted the membership of a peer
    PeerMembershipAdopted,
    /// a new node joined an existing cluster
    NodeJoined,
    /// a new node was admitted in place of a member that had lost its disk
    ReplacementAdmitted,
    /// a removed node was added again with its data
    AddedWithOldData,
    /// a leader refused to admit a node
    AdmissionRefused,
    /// an operator changed the membership
    MembershipChanged,
    /// a change of the membership was refused, or did not succeed
    MembershipChangeFailed,
    /// after the faults, all changes of the membership ended and all members caught up
    MembershipSettledAfterFaults,
    /// a starting node found a snapshot
    RecoveredFromSnapshot,
    /// a starting node found damaged data
    DamageFound,
    /// a disk failed and its process exited
    StorageFailed,
    /// the log had no space
    DiskFull,
    /// the log had space again
    DiskFreeAgain,
    /// a snapshot sent by the leader could not be installed
    SnapshotInstallFailed,
    /// several writes shared one sync
    GroupCommit,
    /// a node took a snapshot of its own state
    SnapshotTaken,
    /// a snapshot could not be written
    SnapshotFailed,
    /// a state was restored from a snapshot
    StateRestored,
    /// a frame was refused by the codec
    FrameRefused,
    /// a message for another node or cluster arrived
    ForeignMessage,
    /// a message was duplicated
    MessageDuplicated,
    /// a transfer of leadership succeeded
    TransferDone,
    /// a transfer of leadership failed
    TransferFailed,
    /// a follower's log was truncated
    LogTruncated,
    /// a snapshot sent by the leader was installed
    SnapshotInstalled,
    /// a request was forwarded
    RequestForwarded,
    /// a request was forwarded twice
    ForwardedTwice,
    /// a request was forwarded to another cluster
    ForwardedToCluster,
    /// a client was redirected to another cluster
    ClientRedirected,
    /// a client repeated a write of unknown outcome
    WriteRetried,
    /// a forwarding connection broke
    ForwardBroken,
    /// a call waited for a leader
    WaitedForLeader,
    /// a write ended as not applied
    WriteNotApplied,
    /// a write ended with an unknown outcome
    WriteUnknown,
    /// a proposal was replaced by an entry of another term
    ProposalDisplaced,
    /// a snapshot covered a proposal that was waiting for its outcome
    ProposalCoveredBySnapshot,
    /// a deadline passed while a request was under way
    DeadlinePassed,
    /// a write was refused for lack of space
    RefusedNoSpace,
    /// a request was refused because too many were open
    RefusedBusy,
    /// a linearizable read was served by a follower
    FollowerRead,
    /// a connection of a client was refused
    ConnectionRefused,
    /// an answer to a client was lost
    AnswerLost,
    /// a second process could not open the data directory
    SecondProcessRefused,
    /// a swapped disk was refused
    SwappedDiskRefused,
    /// a file of another node was refused
    OtherNodesFileRefused,
    /// a file of another cluster was refused
    OtherClustersFileRefused,
    /// a file written by a newer version of the program was refused
    NewerFileRefused,
    /// a file with valid checksums that contradicts itself was refused
    InconsistentFileRefused,
    /// a starting node ignored a wrong snapshot
    IgnoredWrongSnapshot,
    /// a node started again with a wiped disk
    RestartedAfterWipe,
    /// a condition of a write did not hold
    ConditionFailed,
    /// a cluster served again after the faults
    ServedAfterFaults,
    /// a leader transferred its leadership before it stopped
    TransferredBeforeStop,
    /// a client asked for the next page of a list
    ListContinued,
    /// a link had no room for a message
    LinkFull,
    /// the log was synced while the disk had no space for snapshots
    LogSyncedWithoutSnapshotSpace,
    /// a cluster's liveness was checked in a calm period between faults
    LivenessCheckedBetweenFaults,
    /// a message arrived more than a minute after it was sent
    ArrivedAfterAMinute,
    /// a vote arrived after the candidate had restarted
    VoteArrivedAfterRestart,
    /// a message of a leader arrived after its process had ended
    MessageOfDeadLeader,
    /// a log was truncated while several writes were under way
    TruncatedDuringWrites,
    /// a vote took longer than an election timeout
    SlowVote,
    /// a follower received an entry larger than its own entry size limit
    EntryBeyondOwnLimit,
    /// a message had an implausibly high term
    AbsurdTermArrived,

    // The simulated world records the marks above. `MarkDetector` derives the next group of marks
    // from the events of a run.
    /// a leader crashed after a sync, before its replica learned of the sync
    LeaderCrashedAfterSync,
    /// a follower crashed after its sync and before it acknowledged
    FollowerCrashedAfterSync,
    /// a node crashed before its vote was synced
    CrashedBeforeVoteSync,
    /// a node crashed while it received a snapshot
    CrashedWhileReceivingSnapshot,
    /// a leader's disk failed
    LeaderDiskFailed,
    /// a follower's disk failed
    FollowerDiskFailed,
    /// a restarted node found fewer entries than it had written
    UnsyncedEntriesLost,
    /// a restarted node found more entries than it had synced
    UnsyncedEntriesKept,
    /// synced entries were truncated
    SyncedEntriesTruncated,
    /// a former leader's log was truncated
    FormerLeaderTruncated,
    /// one write both truncated the log and appended new entries
    TruncatedAndAppended,
    /// a candidate with an older log asked for a vote
    OlderLogAskedForVote,
    /// a pre-vote was refused because the candidate's log was older
    PreVoteRefusedByLog,
    /// a pre-vote was refused because there was a leader
    PreVoteRefusedByLeader,
    /// a vote was refused because the node had voted for another candidate
    VoteAlreadyGiven,
    /// two candidates campaigned in the same term
    SplitVote,
    /// a leader was elected while another node still considered itself the leader
    TwoLeadersAtOnce,
    /// a leader was replaced while it was paused
    PausedLeaderReplaced,
    /// a leader stepped down because it had not heard from a quorum
    LeaderLostItsQuorum,
    /// a leader heard of a later term
    LeaderDeposed,
    /// a node became the leader again in a later term
    LeaderReelected,
    /// a message of an older term arrived
    OlderTermArrived,
    /// an append was refused: the log was too short
    AppendRefusedLogTooShort,
    /// an append was refused: the log had a conflicting entry
    AppendRefusedConflict,
    /// an append repeated entries that the log already had
    AppendRepeated,
    /// an append had a commit index beyond its own last entry
    CommitAheadOfAppend,
    /// entries of older terms were committed together with an entry of the leader's own term
    OlderTermCommitted,
    /// an entry was committed before the leader's own disk had it
    CommittedAheadOfLeaderDisk,
    /// an entry was applied before the node's own disk had it
    AppliedAheadOfDisk,
    /// the answer to a heartbeat acknowledged entries that were not acknowledged before
    AcknowledgedByHeartbeat,
    /// entries were acknowledged that were never sent
    UnsentEntriesAcknowledged,
    /// an append contradicted a committed entry
    CommittedEntryContradicted,
    /// a second node claimed to lead a term
    SecondLeaderClaimed,
    /// a snapshot chunk arrived twice
    ChunkRepeated,
    /// a snapshot arrived that was no longer needed
    ObsoleteSnapshotArrived,
    /// a learner was caught up by a snapshot
    LearnerCaughtUp,
    /// a node was told to campaign immediately
    ToldToCampaign,
    /// a read was answered after another leader was elected
    ReadOutlivedLeader,
    /// a write was acknowledged after another leader was elected
    WriteOutlivedLeader,

    // The marks below are about slots that move between clusters.
    /// a leader crashed or was paused at a step of a move
    FaultDuringMove,
    /// a request between clusters arrived twice
    InterClusterRequestDuplicated,
    /// after the faults, all moves ended
    MovesEnded,
    /// slots moved to another cluster
    SlotsMoved,
    /// a slot came back to its first owner
    SlotMovedBack,
    /// a lease moved with its slot
    LeaseMoved,
    /// a key changed while its slot was copied
    ChangedWhileCopied,
    /// one leader began a move, and a later leader completed it
    MoveOutlivedLeader,
    /// a piece of a move was ignored, because it came twice or too late
    MovePieceIgnored,
    /// a piece of a move waited for the speed limit
    MoveThrottled,
    /// a new shard map cancelled a move
    MoveCancelledByMap,
    /// a move was cancelled because its slots were frozen for too long
    FrozenTooLong,
    /// a lease prevented slots from moving
    MoveCancelledByLease,
    /// a destination that had all data learned that the move was cancelled
    ReadyImportDiscarded,
    /// a write was proposed before its slot was frozen or released, and applied afterwards
    WriteOvertakenByMove,
    /// a request waited for the end of a move
    RequestWaitedForMove,
    /// a retried write got its saved answer from the cluster to which its slot had moved
    SavedAnswerFoundAfterMove,
    /// a state was restored from a snapshot that was taken during a move
    RestoredDuringMove,
    /// a watch followed its key to another cluster
    WatchFollowedKey,
    /// a cluster was added to the shard map
    ClusterAdded,
    /// a cluster was removed from the shard map
    ClusterRemoved,
    /// another cluster became the coordinator of the shard map
    CoordinatorChanged,

    // The marks below are about old and new programs, and the level of a cluster.
    /// an upgrade could not be finished, because a member was too old
    MemberTooOld,
    /// an upgrade could not be finished, because a member did not answer
    MemberSilent,
    /// a process crashed while it prepared a level
    CrashInPreparingLevel,
    /// a node joined while the other members prepared a level
    JoinedDuringSurvey,
    /// a joining node prepared the level of its cluster
    JoiningNodePrepared,
    /// a joining node was too old for the level of its cluster
    JoiningNodeTooOld,
    /// an older program refused a directory that was prepared for a higher level
    PreparedDirectoryRefused,
    /// an older program came back after a level was prepared, and before it was raised
    DowngradedBetweenSteps,
    /// slots moved between clusters at different levels
    MovedBetweenLevels,

    // The marks below are about data below the floor.
    /// a node waited for the members before it opened its old log
    StartHeldBack,
    /// a node stood aside while an older release answered
    StoodAsideForOlderRelease,
    /// a request waited below the floor
    RequestWaitedBelowFloor,
    /// a node below the floor replaced the tail of its log
    OldTailReplaced,
    /// old data did not rise while a member was away
    RiseWaitedForMember,
    /// a process crashed at a step of the rise to the floor
    CrashInRise,
    /// old data rose to the highest level without an operator
    OldDataRose,
    /// a new cluster rose to the floor without one of its founders
    RoseWithoutFounder,

    // The marks below are about the driver of a cluster.
    /// a node that had formed a second cluster was fenced
    NodeFenced,
    /// a leader found a member at a new address
    NewAddressFound,

    // The marks below are about sequences of faults.
    /// a partition left a leader a majority of only the old or only the new voters
    OldAndNewVotersSplit,
    /// a voter was elected during the change that removes it
    DepartingVoterElected,
    /// the power failed right after a recovery
    PowerLossAfterRecovery,

    // The mark below is about the background work of leaders.
    /// a leader proposed a command that it had decided on in an earlier term
    ProposedInLaterTerm,

    // The marks below are about backups of several clusters.
    /// a set of backups was taken while slots were being copied
    BackupDuringMove,
    /// a set of backups was refused, because a cluster had resumed too early
    BackupResumedEarly,

    // The marks below are about small disks and quotas.
    /// a node found its way out of a disk that another program had filled
    LeftFilledDisk,
    /// a node started on a disk without free space
    StartedOnFullDisk,
    /// a follower had no room for the leader's entries or snapshot
    FollowerLackedRoom,
    /// a disk was so full that only large deletes were accepted
    SmallDeletesRefused,
    /// a disk was filled at a step of a move
    FilledDuringMove,
    /// the quota refused a write
    QuotaRefusedWrite,
    /// a node without a leader sent a request through another member
    RequestRelayed,
    /// the quota refused a piece of a move
    QuotaRefusedPiece,

    // The marks below are about values in files.
    /// values were converted that had been written before the files
    ValuesConverted,
    /// an upload came to its end after its chunks were dropped
    UploadLackedChunks,
    /// a piece of a move reached the log in chunks
    PieceUploaded,
    /// a transaction ordered values that are in files
    ValuesRanked,
    /// a value changed after the leader had ranked it
    RankingOutdated,
    /// a move failed, because only one of its clusters kept values in files
    MoveBetweenLayoutsFailed,
    /// a process crashed while it packed the values of a snapshot
    CrashInPacking,
    /// a process crashed while it merged or removed packs, or packed fetched values
    CrashInTendingPacks,
    /// a process crashed before it had fetched all values
    CrashInFetching,
    /// a node got another leader before it had fetched all values
    LeaderChangedInFetching,
    /// a damaged value was repaired
    ValueRepaired,
    /// a disk with packs was full
    FullDiskWithPacks,
    /// the packs were checked after the faults
    ValuesSettled,
    /// the scrubber found damage
    ScrubberFoundDamage,
    /// a node repaired its log without its peers
    RepairedAlone,
    /// a node repaired its log from its peers
    RepairedFromPeers,
    /// a damaged node fetched a snapshot
    RepairFetchedSnapshot,
    /// a damaged node fetched the values of a snapshot
    RepairFetchedValues,
    /// a damaged node answered another
    DamagedNodeAnswered,
    /// a process crashed in a repair
    CrashInRepair,
    /// all disks of a cluster were damaged at once
    RotEverywhere,
    /// a heartbeat revealed an old copy of a disk
    RollbackNoticedByHeartbeat,
    /// the table of a peer revealed an old copy of a disk
    RollbackNoticedByTable,
    /// an old copy of a sole voter took writes
    OldCopyTookWrites,
    /// a damaged node revealed an old copy of a disk
    DamagedWitnessAnswered,
    /// the only witness against an old copy had lost its table
    WitnessLostTable,
    /// an old copy was named in a recovery
    RecoveredBesideOldCopy,
    /// a second cluster with a log stayed fenced after a restart
    FencedAfterRestart,
    /// a replica was outvoted
    ReplicaOutvoted,
    /// all members healed from the last copy of a value
    HealedFromLastCopy,
    /// a member caught up without a value that its peers had lost
    CaughtUpWithoutValue,

    // The marks below are about the code of the state machine.
    /// a snapshot was installed while entries were being applied
    SnapshotOvertookApply,
    /// the source of a snapshot had a flaw
    SnapshotSourceFailed,
    /// a leader whose state machine hung gave way
    HungLeaderGaveWay,
    /// the voter with the highest priority got the lead
    PreferredNodeLeads,
    /// a leader that an operator chose kept the lead from a higher priority
    ChosenLeaderHeld,
    /// the voter with the highest priority crashed whenever it led
    PreferredNodeFlapped,

    // The marks below are about locks and reservations.
    /// the node of a call that waited for a lock stopped
    WaiterLostNode,
    /// a call gave up after another with the same lease had won
    GaveUpBesideHolder,
    /// a contender tried again to delete its key
    WithdrawalRetried,
    /// a change of the members waited until a new leader knew all reservations
    ChangeAwaitedReservations,
    /// an invited node joined
    ClaimedAfterInvitation,
    /// a reservation moved while its node was invited
    MovedDuringInvitation,
    /// a member was to be removed before it had claimed its reservation
    RemovedBeforeClaim,

    // New marks come last, because programs can see their numbers.
    /// an upload waited for its turn
    UploadWaitedForTurn,
    /// a member caught up without a lost value whose key was deleted, with a saved answer
    CaughtUpWithoutDeletedValue,
    /// a segment of the log became a pack
    SegmentBecamePack,
    /// a start refused a late volume or another node's folder
    WrongFolderRefused,
    /// a node stopped because one of its folders was exchanged
    WrongFolderNoticed,
    /// a node stopped because a second process had its directory
    SecondProcessNoticed,
    /// a full disk refused an overwrite
    OverwriteRefused,
    /// a log with the last copy of a value was repaired on a nearly full disk
    RepairMetLastCopy,
    /// a segment or a pack with the last copy of a value became obsolete
    RemovalMetLastCopy,
    /// a value rotted in a segment that was about to become a pack
    LinkingMetRot,
    /// a value was written again after its copy had rotted
    RottenValueWrittenAgain,
    /// a node started while another program had taken the inodes
    StartedWithoutInodes,
    /// a cluster found one of another store at the address of a member
    OtherStoreRefused,
    /// the id of a lease was refused in a cluster that the lease had left
    DepartedLeaseIdRefused,
    /// a request followed a lease from a cluster that it had only passed through
    LeaseFollowedFromSecondHome,
    /// several clusters were lost at once, and forgotten
    SeveralClustersForgotten,
    /// a cluster restarted empty, and was forgotten
    EmptiedClusterForgotten,
    /// a request was refused by a change of the rights that was not acknowledged when it began
    RightEndedDuringRequest,
    /// a lease with a key of another team was refused, and then revoked without that key
    LeaseOfOthersRefused,
    /// a restored cluster that reached no other one refused a client
    RestoredClusterAwaitedRights,
    /// all clusters were restored, from backups with different rights
    RestoredClustersAgreedOnRights,
    /// a cluster that had rights of its own was added to a store
    NewClusterGaveUpRights,
    /// a submitted command was sent again after a refusal
    SubmissionRetried,
    /// a submitted command was sent again because another entry had taken its place
    SubmissionReplaced,
    /// a submitted command was applied before the leader had named its position
    AppliedBeforeAnswer,
    /// a submitted command was in the log, and its outcome stayed unknown
    AppendedSubmissionUnknown,
    /// a read had to wait for a leader
    ReadWaitedForLeader,
    /// a stale read began without a leader
    StaleReadWithoutLeader,
    /// a state resumed from its database
    DatabaseResumed,
    /// a database was older than the snapshot, and was restored
    DatabaseOutdated,
    /// a client won a lock again after it had resigned
    LockWonAgain,
    /// a copy of a volume was mounted after its node had run on
    OutdatedVolumeMounted,
    /// a cluster was not forgotten while another one was cut off
    ForgetRefusedInDoubt,
    /// a cluster was restored after a drain had begun, and was attached
    RestoredClusterAttached,
    /// a call for a lock gave up while an earlier one with its lease was waiting
    GaveUpBesideWaiter,
    /// a key's new owner allowed an undo of what its former owner had done
    UndoOfDepartedKey,
    /// a key's new owner knew of a later change, which an undo would have overwritten
    UndoStoppedByNewOwner,
    /// a pinned slot stayed in a cluster whose weight fell
    PinnedSlotStayed,
    /// a list of a sharded store was compared with that of a store without shards
    ShardedListCompared,
    /// a range delete of a sharded store was compared with that of a store without shards
    ShardedDeleteCompared,
    /// a write overtook an undo just before its transaction
    UndoOvertaken,
    /// a watch from before the arrival of its keys was refused
    WatchBeforeMoveRefused,
    /// a cluster returned after its backup had been attached elsewhere, and took no write
    ReplacedClusterTookNoWrite,

    // The marks below are about slow nodes.
    /// a leader with delayed links handed over
    DelayedLeaderLeft,
    /// a leader with a throttled processor handed over
    ThrottledLeaderLeft,
    /// a leader with lossy links handed over
    LossyLeaderLeft,
    /// a slow leader of three voters handed over
    SlowLeaderOfThreeLeft,
    /// a slow leader of five voters handed over
    SlowLeaderOfFiveLeft,
    /// a leader stayed while all voters were slow
    EquallySlowLeaderStayed,
    /// a leader stayed through a pause, a slow disk, much work and a bad link
    HardlySlowLeaderStayed,
    /// a slow leader that an operator chose stayed
    ChosenSlowLeaderStayed,
    /// a slow leader with the highest priority stayed
    PreferredSlowLeaderStayed,
    /// slowness followed the lead, which moved again after a wait
    SlownessFollowedLead,
    /// a slow leader waited for longer because others had handed over
    SlowLeaderInheritedWait,
    /// a leader whose large messages were lost was replaced
    BlockedLeaderLeft,
    /// a leader stayed although a large entry took long on narrow links
    NarrowLeaderStayed,
    /// a leader whose transport reported a stall was replaced, although much was in flight
    StalledLeaderLeft,
    /// a leader with a dead link stayed while it was fast, and handed over once it was slow
    SlowLeaderWithDeadLinkLeft,
    /// a slow leader stayed because the others had no majority without it
    SlowLeaderOfDeadFollowersStayed,

    // The marks below are about whose data a cluster has.
    /// a replacement kept its place against a coordinator that returned with maps which nobody had seen
    ReplacementOutlastedUnseenMaps,
    /// a restored cluster that had been given up booted again after a second one had served
    FalseStartStayedOut,
    /// a forgotten coordinator without slots returned, and took the map of its heir
    ForgottenCoordinatorYielded,
    /// an attach died while it sent promises or maps
    AttachDied,
    /// an attach took effect although it had found no present member
    AttachFoundNoMember,
    /// a term began while a member had a ready import
    AttachMetReadyImport,
    /// a node that had formed a cluster alone was given peers, and reported that they were another cluster
    PeersWereAnotherCluster,

    // The mark below is about the library.
    /// a command of an ended term reached its node when that led again
    CommandMetLaterTerm,
}

/// A bit set of the marks that one or more runs have hit.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct CoverageMarks([u64; CoverageMark::ALL.len().div_ceil(64)]);

impl CoverageMarks {
    /// Notes that the situation occurred.
    pub fn hit(&mut self, mark: CoverageMark) {
        self.0[mark as usize / 64] |= 1 << (mark as usize % 64);
    }

    /// Whether the situation occurred.
    pub fn contains(self, mark: CoverageMark) -> bool {
        self.0[mark as usize / 64] >> (mark as usize % 64) & 1 == 1
    }

    /// Adds the marks of another set.
    pub fn merge(&mut self, other: CoverageMarks) {
        self.0.iter_mut().zip(other.0).for_each(|(ours, theirs)| *ours |= theirs);
    }

    /// The marks that were not hit.
    pub fn missing(self) -> Vec<CoverageMark> {
        CoverageMark::ALL.iter().copied().filter(|mark| !self.contains(*mark)).collect()
    }
}

impl fmt::Debug for CoverageMarks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} marks",
            CoverageMark::ALL.len() - self.missing().len(),
            CoverageMark::ALL.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_fit_into_the_set_and_have_descriptions() {
        for mark in CoverageMark::ALL {
            let (mut one, mut marks) = (CoverageMarks::default(), CoverageMarks::default());
            one.hit(*mark);
            marks.merge(one);
            assert!(marks.contains(*mark));
            assert_eq!(marks.missing().len(), CoverageMark::ALL.len() - 1);
        }
        assert_eq!(CoverageMark::LeaderElected.description(), "a leader was elected");
    }
}

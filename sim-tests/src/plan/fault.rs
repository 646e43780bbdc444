//! All faults that a plan can contain. A fault with a duration is reverted when its time is over.

use std::time::Duration;

pub use raft_core::storage::simulated_disk::{BitRot, FileKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::text::duration;
use super::{Cluster, FillMoment, Machine, MachineSet, MapChange, MoveRole, MoveStep, Program};

/// The machine that a fault affects: a fixed one, or one that is chosen by its role at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The leader of the highest term. Without a leader, the fault has no effect.
    #[default]
    Leader,
    /// The leader of the given cluster, in a plan with several clusters.
    LeaderOf(Cluster),
    /// The n-th machine that is not the leader, counted from 0. Larger numbers wrap around.
    Follower(u8),
    /// A fixed machine.
    #[serde(untagged)]
    Machine(Machine),
}

/// Something that goes wrong.
///
/// These fields mean the same in all faults:
///
/// - `target`: the machine that the fault affects
/// - `lasts`: after this time the fault is reverted. If several faults of one kind overlap on a
///   machine, the strongest fault applies for as long as it lasts.
/// - `down`: after this time the process is started again. That start may fail if the disk is
///   damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case", deny_unknown_fields)]
#[expect(missing_docs, reason = "the fields that many faults have are explained once, above")]
#[non_exhaustive]
pub enum Fault {
    /// These links have a different quality for a while. If several such faults overlap, the newest
    /// applies.
    Links {
        links: Links,
        quality: LinkQuality,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// These links are cut for a while.
    Cut {
        links: Links,
        #[serde(with = "duration")]
        lasts: Duration,
        /// The interval at which the links alternate between cut and working; 0 if they stay cut.
        #[serde(rename = "flaps", default, with = "duration")]
        flap_interval: Duration,
    },
    /// Every connection of the machine breaks: all frames in flight to and from it are lost.
    Reset { target: Target },
    /// The process crashes, possibly in the middle of a storage call.
    Crash {
        target: Target,
        #[serde(with = "duration")]
        down: Duration,
        /// How many more disk operations the running storage calls finish before the crash.
        after_disk_ops: u8,
        loss: CrashLoss,
    },
    /// An operator shuts the process down and starts it again later.
    Stop {
        target: Target,
        #[serde(with = "duration")]
        down: Duration,
    },
    /// The process is paused: it does nothing, its timers fire late, and its current disk calls
    /// end only after the pause.
    Pause {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// The process crashes and is started again with an empty disk.
    Wipe {
        target: Target,
        #[serde(with = "duration")]
        down: Duration,
    },
    /// Two processes crash and are started again with each other's disk. Each has to refuse the
    /// wrong disk. Later the disks are swapped back.
    Swap {
        one: Machine,
        other: Machine,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// A second process tries to start on the disk of a running one. It has to be refused, and must
    /// not change anything.
    SecondProcess { target: Target },
    /// One operation of the disk fails.
    DiskError {
        target: Target,
        error: DiskError,
        /// How many operations succeed before one fails. Only operations that match `error` count,
        /// for example only reads for [`DiskError::Read`].
        after: u32,
    },
    /// The disk has no space for a while: creating, renaming and growing files fails.
    FullDisk {
        target: Target,
        /// Which files can still be written:
        ///
        /// - `snapshot`: only snapshots.
        /// - `wal` or `meta`: all files except snapshots.
        /// - `None`: no file.
        #[serde(rename = "room_for", default, skip_serializing_if = "Option::is_none")]
        exempt_file_kind: Option<FileKind>,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// Every storage call takes longer for a while.
    SlowDisk {
        target: Target,
        /// How much longer each call takes.
        #[serde(rename = "by", with = "duration")]
        extra_delay: Duration,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// Bit rot: stored data is corrupted. The disk's random generator chooses which of the used
    /// bytes are damaged.
    Rot {
        target: Target,
        rot: BitRot,
        /// The kind of file that is damaged.
        file: FileKind,
    },
    /// From now on the monotonic clock of the machine drifts. (No node reads a wall clock.)
    Drift {
        target: Target,
        /// The drift in parts per million, from -100 000 to 100 000.
        ppm: i32,
    },
    /// Timers of the machine fire late for a while.
    LateTimers {
        target: Target,
        /// The longest delay.
        #[serde(rename = "by", with = "duration")]
        extra_delay: Duration,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// An operator asks a node to transfer its leadership. The node refuses if it does not lead.
    Transfer {
        #[serde(default)]
        target: Target,
        /// The machine that should become the leader. If `None`, the current leader chooses one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<Machine>,
    },
    /// An operator asks a node to take a snapshot.
    Snapshot { target: Target },
    /// For a while, the node carries out requests of clients, but the answers are lost.
    LostAnswers {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// Waits until the target reaches `moment`, and then injects `effect` once. The fault waits no
    /// longer than `lasts`. While it waits, `target` follows role changes: `leader` always means
    /// the current leader.
    Triggered {
        target: Target,
        moment: Moment,
        #[serde(with = "duration")]
        lasts: Duration,
        effect: TriggeredFault,
    },
    /// A node of another cluster mistakes the target for one of its peers. For a while, each normal
    /// message to the target is followed by a message from that foreign node (see
    /// `world/foreign_peer.rs`).
    ForeignPeer {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// A peer of the same cluster breaks the protocol. For a while, most messages to the target are
    /// followed by a message that no correct node would send (see `world/byzantine_peer.rs`).
    ByzantinePeer {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// The process crashes, and a file of its directory is replaced by a wrong one with valid
    /// checksums. At its next start, the node has to refuse the file. For some snapshots, it has to
    /// ignore the file instead. Later the original file is restored.
    WrongFile {
        target: Target,
        /// The kind of file.
        file: FileKind,
        /// Where the wrong file comes from.
        origin: WrongFileOrigin,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// The process is started again with a wrong list of peers, and later with the right one.
    WrongPeerList {
        target: Target,
        error: PeerListError,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// An operator changes the membership of the cluster to which the target belongs. The cluster
    /// might refuse the change.
    Membership { target: Target, change: MembershipAction },
    /// An operator changes the shard map, so that slots (groups of keys) move between the clusters.
    ShardMap { change: MapChange },
    /// Waits until any slot move reaches `step`, and then injects `effect` once, on the leader of
    /// the cluster that has `role` in that move. The fault waits no longer than `lasts`.
    DuringMove {
        step: MoveStep,
        role: MoveRole,
        #[serde(with = "duration")]
        lasts: Duration,
        effect: TriggeredFault,
    },
    /// An operator installs another program, and restarts the process if one runs. If the program
    /// refuses a directory that is prepared for a higher level, the machine gets the newest one.
    Program {
        target: Target,
        program: Program,
        #[serde(with = "duration")]
        down: Duration,
    },
    /// An operator asks a node to raise the level of its cluster. The cluster might refuse that.
    FinishUpgrade { target: Target },
    /// Another program takes the free space of a disk that has a size, and gives it back after
    /// `stays`. The fault waits for its moment for as long as it `lasts`.
    FillDisk {
        when: FillMoment,
        #[serde(with = "duration")]
        lasts: Duration,
        #[serde(with = "duration")]
        stays: Duration,
        /// Whether the program also takes what the node frees.
        keeps_filling: bool,
        /// Whether it takes the inodes instead of the bytes.
        #[serde(default)]
        takes_inodes: bool,
    },
    /// A pack of values gets a flipped bit or some zeroes, or is cut short.
    RotPack { target: Target },
    /// Each job of the state machine takes `call_time`. In a plan with this fault, all nodes call
    /// their state machines on a thread of its own.
    SlowState {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
        #[serde(with = "duration")]
        call_time: Duration,
    },
    /// The sources of new snapshots fail at some piece.
    BadSnapshots {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// When the cluster has recovered from all other faults, it stops, and every disk is damaged.
    /// Everything keeps one good copy, so the cluster has to recover again.
    RotEverywhere {},
    /// Runs after the final checks, in a single cluster that has to recover.
    Drill { drill: Drill },
    /// A disk is copied. The copy takes its place in a drill, once the fault has ended.
    RollBack {
        target: Target,
        #[serde(with = "duration")]
        lasts: Duration,
    },
    /// Waits until the target, a leader, has appended `entry` and not committed it.
    DuringChange {
        target: Target,
        entry: ChangeEntry,
        #[serde(with = "duration")]
        lasts: Duration,
        effect: ChangeFault,
    },
}

/// A process state so brief that a fault scheduled by time would rarely hit it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Moment {
    /// The process reads its disk after a start.
    Recovering,
    /// It writes the membership of its new cluster.
    Forming,
    /// It asks for votes.
    Campaigning,
    /// It has just been elected and has not synced its first entry.
    JustElected,
    /// Its disk has synced a write, but the replica does not know it yet.
    Synced,
    /// It has voted, but the vote is not synced.
    Voting,
    /// Its state is being restored from a snapshot.
    Restoring,
    /// It writes a snapshot of its own state.
    Snapshotting,
    /// It is receiving a snapshot from the leader, and the first chunk has arrived.
    Receiving,
    /// It sends a snapshot to a follower, and has sent the first chunk.
    Sending,
    /// It is the leader, and has an uncommitted entry that begins or ends a change of the voters.
    ChangingVoters,
    /// The process records in META that it has prepared a level.
    PreparingLevel,
    /// It runs the newest program, in a plan with a floor.
    Rising(RiseMoment),
    /// It writes to its log.
    Writing,
    /// It packs the values of a snapshot, and has done this many steps.
    Packing(u8),
    /// It removes or merges packs, or packs fetched values, and has done this many steps.
    TendingPacks(u8),
    /// It takes values from a peer.
    Fetching,
    /// It reads values for a peer.
    SendingValues,
    /// It has started since the fault began to wait, and has run for this long.
    Restarted(#[serde(with = "duration")] Duration),
}

/// What happens when a [`Fault::Triggered`] or [`Fault::DuringMove`] fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum TriggeredFault {
    /// As [`Fault::Crash`]. In half of the cases, only some of the messages that the process has
    /// just sent arrive.
    Crash {
        /// How long until the process is started again.
        #[serde(with = "duration")]
        down: Duration,
        /// How many more disk operations complete before the crash.
        after_disk_ops: u8,
        /// What happens to data that was not synced.
        loss: CrashLoss,
    },
    /// A snapshot on the disk is damaged.
    Rot(BitRot),
    /// As [`Fault::Pause`], for this long.
    Pause(#[serde(with = "duration")] Duration),
}

/// A story of `world/events/drills`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Drill {
    /// An old copy from a time when its node was the only voter.
    LoneCopy,
    /// An old copy that lacks only the last few entries.
    RecentCopy,
    /// A member forms a cluster of its own by mistake.
    SecondCluster,
    /// A value has one good copy left.
    LastCopy,
    /// A member needs a snapshot, one of whose values its peers have lost.
    LostValue,
    /// The only good copy of a value is one that the members are about to give up.
    Removal,
    /// State machines hang.
    HungState,
    /// Some voters are preferred as the leader, during the faults too.
    Priority,
    /// Replicas differ. No drill follows this one.
    Comparison,
    /// Clients contend for a lock. This and the next are stories of `kv/drills`.
    Locks,
    /// An operator reserves places for members.
    Reservations,
    /// A member's folder or directory is another one for a while.
    Folders,
    /// Two sharded stores run side by side. A story of `kv/drills`.
    Stores,
    /// Rights are given and taken, in this cluster and in a sharded store. A story of `kv/drills`.
    Rights,
    /// Nodes are slow. They avoid slow leaders, during the faults too.
    SlowNode,
}

/// One of the two entries that change the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeEntry {
    /// The membership with the old and the new voters.
    Joint,
    /// The membership with only the new voters.
    Final,
}

/// What happens when a [`Fault::DuringChange`] fires, and for how long. A partition also ends
/// with its fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeFault {
    /// A partition leaves the leader a bare majority of the old voters, with few new ones.
    KeepOldVoters(#[serde(with = "duration")] Duration),
    /// A partition leaves the leader a bare majority of the new voters, with few old ones.
    KeepNewVoters(#[serde(with = "duration")] Duration),
    /// The leader crashes, and its last messages reach only the voters that depart.
    Crash(#[serde(with = "duration")] Duration),
}

/// A step on the way to the floor. [`Moment::PreparingLevel`] comes before `Prepared`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RiseMoment {
    /// The process has not opened its log yet.
    Waiting,
    /// It has learned of a leader, or has become that.
    Replaying,
    /// As the leader, it asks the members.
    Asking,
    /// It has not applied the entry that confirms an old shard map.
    Confirming,
    /// Its directory is prepared.
    Prepared,
    /// It has not synced the raise.
    Appended,
    /// It has synced the raise, and not applied it.
    Synced,
    /// It has applied the raise.
    Risen,
}

/// What is wrong with a list of peers. These errors are used only in clusters of three machines or
/// more. In a cluster of two, a node whose only peer is missing from its list would rightly form a
/// cluster of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerListError {
    /// One peer is missing.
    Missing,
    /// The list has an additional peer that does not exist.
    Unknown,
    /// The list also contains the node itself, which is allowed.
    Itself,
    /// The list names the right peers, but by aliases of their addresses, which is allowed.
    Alias,
}

/// What an operator does to change a membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MembershipAction {
    /// Starts the node on an empty disk with `--join`, or adds back a removed node that is still
    /// running. The node becomes a voter. Nothing happens if it is already a member.
    Join,
    /// Like `Join`, but with `--learner`: the node becomes a read replica, which never votes.
    #[serde(rename = "join-as-reader")]
    JoinAsReadReplica,
    /// Promotes a read replica to a voter.
    Promote,
    /// Removes the node. Its process keeps running.
    Remove,
    /// Restarts the node under a new address, which is an alias of its old one.
    Readdress,
}

/// What a crash does to data that was not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CrashLoss {
    /// Nothing is lost: only the process died.
    Nothing,
    /// Each sector and each file name is kept or lost at random.
    #[serde(rename = "some")]
    RandomSectors,
    /// As `RandomSectors`, but sectors may also be torn or contain garbage. Recovery cannot tell
    /// this from bit rot, so the node is allowed to refuse to start.
    Garbage,
}

/// A set of directed links between machines. Clients do not use these links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Links {
    /// All links.
    All,
    /// The links to and from a machine.
    Around(Target),
    /// The links from a machine.
    Out(Target),
    /// The links to a machine.
    Into(Target),
    /// The link from the first machine to the second.
    #[serde(rename = "from")]
    OneWay(Machine, Machine),
    /// The links between these machines and the others.
    Split(MachineSet),
    /// Arranges the machines in a ring, and selects all links except those between neighbours.
    #[serde(rename = "not-ring")]
    AllExceptRing,
    /// Divides the machines into two halves, and selects the links between the halves. The links to
    /// and from the given machine are left out, so that machine still reaches both halves.
    Bridge(Machine),
}

/// How links behave. Probabilities are in parts per million of all messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LinkQuality {
    /// The probability that a message is lost.
    pub loss_ppm: u32,
    /// The probability that a message arrives twice.
    pub duplicate_ppm: u32,
    /// The longest delay of a duplicate. Half of the duplicates arrive soon after the original, the
    /// rest at any time up to this limit: perhaps minutes later, when the sender or the receiver
    /// has restarted.
    #[serde(with = "duration")]
    pub duplicate_delay_max: Duration,
    /// The shortest delay.
    #[serde(with = "duration")]
    pub delay_min: Duration,
    /// The longest delay. Messages may overtake each other.
    #[serde(with = "duration")]
    pub delay_max: Duration,
    /// The probability that a message takes up to five seconds longer.
    pub stall_ppm: u32,
    /// The probability that a frame has a flipped bit or is truncated.
    pub corrupt_ppm: u32,
    /// The bandwidth for appends, snapshots and their answers, which share one queue. 0 means no
    /// limit. Other messages have a connection of their own, as in the daemon.
    pub bytes_per_second: u64,
    /// The capacity of that queue in bytes. A message that does not fit is lost, but an empty queue
    /// accepts any message.
    pub queue_bytes_max: u64,
}

/// How an operation of a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskError {
    /// A read fails.
    Read,
    /// A write fails.
    Write,
    /// A write stores only part of its data, and then fails.
    ShortWrite,
    /// A sync fails, but the disk treats the unsynced data as written. Later syncs succeed without
    /// writing that data, so the next crash loses it.
    Sync,
}

/// Where a wrong file comes from. Its checksums are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WrongFileOrigin {
    /// The disk of another machine, as if an operator had restored the wrong backup.
    Machine(Machine),
    /// A node of another cluster.
    AnotherCluster,
    /// A later version of the program.
    NewerProgram,
    /// A program with a bug: parts of the file contradict each other.
    #[serde(rename = "nonsense")]
    BuggyProgram,
}

impl Fault {
    /// The machine that the fault affects, if it affects a single one. `None` for a fault that waits
    /// for its moment and chooses its machine then, and for faults of links.
    pub fn target(&self) -> Option<Target> {
        let target = self.field("target").filter(|_| !self.waits_for_trigger());
        target.and_then(|it| Target::deserialize(it).ok())
    }

    /// The duration of the fault; `None` if the fault is never reverted.
    pub fn lasts(&self) -> Option<Duration> {
        self.field("lasts").and_then(|it| duration::deserialize(it).ok())
    }

    /// Whether the fault waits for its moment, instead of striking at its time.
    pub(crate) fn waits_for_trigger(&self) -> bool {
        matches!(
            self,
            Fault::Triggered { .. }
                | Fault::DuringMove { .. }
                | Fault::FillDisk { .. }
                | Fault::DuringChange { .. }
        )
    }

    /// The value of a field in the fault's JSON form, if this kind of fault has the field. This
    /// method and [`Fault::with_edited_values`] work on JSON so that they need no code for each
    /// kind of fault.
    fn field(&self, name: &str) -> Option<Value> {
        self.to_json().get_mut(name).map(Value::take)
    }

    /// A copy of the fault in which `edit` has been applied to each leaf value of its JSON form.
    pub(super) fn with_edited_values(&self, mut edit: impl FnMut(&mut Value)) -> Fault {
        fn edit_leaves(value: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
            match value {
                Value::Object(fields) => fields.values_mut().for_each(|it| edit_leaves(it, edit)),
                Value::Array(items) => items.iter_mut().for_each(|it| edit_leaves(it, edit)),
                value => edit(value),
            }
        }
        let mut json = self.to_json();
        edit_leaves(&mut json, &mut edit);
        Fault::deserialize(json).expect("the edited JSON is still a valid fault")
    }

    fn to_json(self) -> Value {
        serde_json::to_value(self).expect("every fault can be serialized")
    }
}

impl LinkQuality {
    /// A healthy local network: 0.1 to 0.5 ms, and nothing is lost.
    pub const GOOD: LinkQuality = LinkQuality {
        loss_ppm: 0,
        duplicate_ppm: 0,
        duplicate_delay_max: Duration::ZERO,
        delay_min: Duration::from_micros(100),
        delay_max: Duration::from_micros(500),
        stall_ppm: 0,
        corrupt_ppm: 0,
        bytes_per_second: 0,
        queue_bytes_max: 0,
    };
}

impl Default for LinkQuality {
    fn default() -> LinkQuality {
        LinkQuality::GOOD
    }
}

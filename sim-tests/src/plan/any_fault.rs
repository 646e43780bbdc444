//! The faults of a [`Script`](super::Script): those of a plan, and the added ones. New kinds of
//! faults belong into [`AddedFault`].

use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::text::duration;
use super::{Fault, FillMoment, Program, Target, TriggeredFault};

/// A fault of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum AnyFault {
    Basic(Fault),
    Added(AddedFault),
}

/// A fault that only a script can contain. The fields mean the same as in [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case", deny_unknown_fields)]
pub enum AddedFault {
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
    /// Each job of the state machine takes `call_time`. In a script with this fault, all nodes call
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
    /// As [`Fault::Triggered`].
    Triggered {
        target: Target,
        moment: AddedMoment,
        #[serde(with = "duration")]
        lasts: Duration,
        effect: TriggeredFault,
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

/// A story of `world/events/drills`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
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

/// What happens when an [`AddedFault::DuringChange`] fires, and for how long. A partition also ends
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

/// A [`Moment`](super::Moment) that only a script can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddedMoment {
    /// The process records in META that it has prepared a level.
    PreparingLevel,
    /// It runs the newest program, in a script with a floor.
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

/// A step on the way to the floor. [`AddedMoment::PreparingLevel`] comes before `Prepared`.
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

impl AnyFault {
    pub(crate) fn basic(&self) -> Option<&Fault> {
        match self {
            AnyFault::Basic(fault) => Some(fault),
            AnyFault::Added(_) => None,
        }
    }

    /// Whether the fault waits for its moment, instead of striking at its time.
    pub(crate) fn waits_for_trigger(&self) -> bool {
        matches!(
            self,
            AnyFault::Basic(Fault::Triggered { .. } | Fault::DuringMove { .. })
                | AnyFault::Added(
                    AddedFault::Triggered { .. }
                        | AddedFault::FillDisk { .. }
                        | AddedFault::DuringChange { .. }
                )
        )
    }

    /// See [`Fault::target`].
    pub(crate) fn target(&self) -> Option<Target> {
        let target = self.field("target").filter(|_| !self.waits_for_trigger());
        target.and_then(|it| Target::deserialize(it).ok())
    }

    /// See [`Fault::lasts`].
    pub(crate) fn lasts(&self) -> Option<Duration> {
        self.field("lasts").and_then(|it| duration::deserialize(it).ok())
    }

    /// The value of a field in the fault's JSON form, if this kind of fault has the field. This
    /// method and [`AnyFault::with_edited_values`] work on JSON so that they need no code for each
    /// kind of fault.
    fn field(&self, name: &str) -> Option<Value> {
        self.to_json().get_mut(name).map(Value::take)
    }

    /// A copy of the fault in which `edit` has been applied to each leaf value of its JSON form.
    pub(super) fn with_edited_values(&self, mut edit: impl FnMut(&mut Value)) -> AnyFault {
        fn edit_leaves(value: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
            match value {
                Value::Object(fields) => fields.values_mut().for_each(|it| edit_leaves(it, edit)),
                Value::Array(items) => items.iter_mut().for_each(|it| edit_leaves(it, edit)),
                value => edit(value),
            }
        }
        let mut json = self.to_json();
        edit_leaves(&mut json, &mut edit);
        AnyFault::deserialize(json).expect("the edited JSON is still a valid fault")
    }

    fn to_json(self) -> Value {
        serde_json::to_value(self).expect("every fault can be serialized")
    }
}

impl From<Fault> for AnyFault {
    fn from(fault: Fault) -> AnyFault {
        AnyFault::Basic(fault)
    }
}

impl From<AddedFault> for AnyFault {
    fn from(fault: AddedFault) -> AnyFault {
        AnyFault::Added(fault)
    }
}

/// Not derived, because the error would not say what is wrong.
impl<'de> Deserialize<'de> for AnyFault {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<AnyFault, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let basic_error = match Fault::deserialize(&json) {
            Ok(fault) => return Ok(fault.into()),
            Err(why) => why.to_string(),
        };
        AddedFault::deserialize(&json).map(AnyFault::Added).map_err(|added_error| {
            let unknown_kind =
                format!("unknown variant `{}`", json["fault"].as_str().unwrap_or(""));
            let added_error = added_error.to_string();
            let is_added_kind =
                basic_error.starts_with(&unknown_kind) && !added_error.starts_with(&unknown_kind);
            D::Error::custom(if is_added_kind { added_error } else { basic_error })
        })
    }
}

//! The methods of [`World`](super::World) that handle the events in the simulator's queue, one file
//! for each subject.
//!
//! ```text
//! start -> forming -> raft <-> storage -> stop     the life of a process
//! packets                                          everything sent between machines
//! clients, calls                                   requests, at the client and in a node
//! proposals                                        commands that take one entry or several
//! embedded                                         `submit` and `read`, as the library runs them
//! values, value_checks                             the threads for values in files, and their rules
//! user_code                                        slow state machines, and snapshots that fail
//! cluster                                          the requests of `raft_core::cluster`
//! membership                                       changes of the membership, new disks
//! repair, rot_everywhere, rollback                 damaged disks, and old copies of them
//! levels                                           old and new programs, upgrades
//! floor                                            the newest program on data below its floor
//! priority                                         preferred leaders
//! space                                            small disks, and the way out of full ones
//! sharding                                         which cluster owns which keys
//! upkeep                                           commands that leaders propose on their own
//! tasks                                            how leaders and operators move keys
//! faults, triggers, change_faults                  injects the faults planned for the run
//! checks_between_faults                            checks that clusters recover between faults
//! final_checks                                     the end of the faults, and the checks after it
//! drills                                           machines that run on wrong data, at the very end
//! ```

mod calls;
mod change_faults;
mod checks_between_faults;
mod clients;
mod cluster;
mod drills;
mod embedded;
mod faults;
mod final_checks;
mod floor;
mod forming;
mod levels;
mod membership;
mod packets;
mod priority;
mod proposals;
mod raft;
mod repair;
mod rollback;
mod rot_everywhere;
mod sharding;
mod space;
mod start;
mod stop;
mod storage;
mod tasks;
mod triggers;
mod upkeep;
mod user_code;
mod value_checks;
mod values;

pub(super) use checks_between_faults::{CalmPeriod, LeaderlessPeriod};
pub(crate) use drills::testbed::*;
pub(super) use final_checks::RecoveryCheck;
pub(super) use space::Filler;

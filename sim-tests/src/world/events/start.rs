//! The start of a simulated process: it opens its data directory, and runs a Raft node if the
//! directory belongs to a cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raft_core::cluster::{Driver, Input, Settings};
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder};
use raft_core::consensus::event::RoleName;
use raft_core::internal::bootstrap::{PeerSpec, default_formation_delay};
use raft_core::internal::{FIRST_STATE_FILE, Setup, SnapshotFileReader, keep_first_state, trust};
use raft_core::state_machine::StateMachine;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, META_FILE};
use raft_core::storage::{FileRemover, Founding, Storage};
use raft_core::types::{Index, LogPosition, Term, Time};
use raft_core::write::RecoveredState;

use crate::app::App;
use crate::app::observed::ObservedState;
use crate::checkers::invariants::durability;
use crate::checkers::invariants::quarantine::Quarantine;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::{Drill, Machine, PeerListError};
use crate::rules::Rule;
use crate::world::World;
use crate::world::embedded::Embedded;
use crate::world::host::{
    FormingProcess, Inbox, LogThread, Process, ProposedCluster, RunningNode, StartFlags,
    ValueThread,
};
use crate::world::node_config::{
    ALIAS_PREFIX, identity, node_id_for, raft_config, storage_options,
};
use crate::world::queue::ProcessEvent;
use crate::world::survey::Rise;

/// On average, one start in this many runs storage recovery twice and compares the results.
const RECOVER_TWICE_ONE_IN: u64 = 6;

impl<A: App> World<A> {
    /// Starts the machine's process, which begins to read its disk. Does nothing if the process is
    /// already up, or if the machine is a spare that no operator has added to a cluster yet.
    pub(in crate::world) fn start(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        if host.is_up() || host.start_flags == StartFlags::UnusedSpare {
            return;
        }
        host.incarnation += 1;
        host.process = Process::Opening;
        let duration =
            host.rng.log_uniform_duration(Duration::from_micros(500), Duration::from_millis(20));
        self.schedule_for_process(machine, duration, ProcessEvent::DiskOpened);
    }

    /// Called when the process has read its data directory. If the directory belongs to a cluster,
    /// starts the node. Otherwise the process begins to look for its peers.
    pub(in crate::world) fn finish_opening(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let meta_before = host.has_older_program().then(|| host.disk.contents(META_FILE)).flatten();
        let dir = match host.open_dir(machine, node_id_for(machine, host.wipe_count)) {
            Ok(dir) => dir,
            Err(error @ StorageError::NewerFormat { .. }) if host.has_older_program() => {
                return self.on_directory_too_new(machine, &error, meta_before);
            }
            Err(error) => return self.exit_process(machine, Exit::from_storage_error(&error)),
        };
        host.id = dir.meta().node_id;
        let (id, me) = (host.id, identity(machine, host.id, host.has_alias));
        let driver = Driver::new(me, self.driver_settings(machine), self.local_time(machine))
            .with_election_timeout(self.plan.settings.election_timeout_min);
        self.hosts[machine].driver = Some(Box::new(driver));
        if dir.meta().cluster.is_some() {
            return self.run_node_or_wait(machine, dir);
        }
        if let Err(error) = self.prepare_floor(&dir) {
            return self.exit_process(machine, Exit::from_storage_error(&error));
        }
        let proposed_cluster = ProposedCluster::default();
        let forming = FormingProcess { dir, decision: None, proposed_cluster, stray: None };
        self.hosts[machine].process = Process::Forming(Box::new(forming));
        self.emit_on_machine(machine, MachineEvent::Started { node: id, recovered: None });
        self.step_driver(machine, Input::Wake);
    }

    fn driver_settings(&mut self, machine: Machine) -> Settings {
        let has_first_state = self.forms_with_first_state();
        let is_only_founder = self.other_initial_members(machine).next().is_none();
        let (host, mut settings) = (&mut self.hosts[machine], Settings::default());
        settings.has_first_state = has_first_state;
        settings.damaged_dir = host.replaces_damaged_disk.then(|| "data".to_owned());
        match host.start_flags {
            StartFlags::Join { is_voter } => {
                settings.join =
                    to_peer_specs(self.plan.peers(machine).map(Machine::address).collect());
                settings.wants_to_vote = is_voter;
            }
            // Without a delay, the node forms its cluster as if the others were down.
            StartFlags::Alone if host.rng.coin() => {}
            StartFlags::Alone => {
                settings.formation_delay =
                    default_formation_delay(self.plan.settings.election_timeout_min)
            }
            _ if is_only_founder => {}
            StartFlags::Peers | StartFlags::UnusedSpare => settings.peers = self.peer_list(machine),
        }
        settings
    }

    /// Starts a node on a data directory that belongs to a cluster.
    pub(super) fn run_node(&mut self, machine: Machine, dir: DataDir, rise: Rise) {
        let id = dir.meta().node_id;
        let seed = self.hosts[machine].rng.bits();
        let had_no_space = dir.disk().free_bytes() == Some(0);
        let founding = match Founding::load(&**dir.disk()) {
            Ok(founding) => founding,
            Err(error) => return self.exit_process(machine, Exit::from_storage_error(&error)),
        };
        let (local_time, cluster) = (
            self.local_time(machine),
            dir.meta().cluster.expect("the directory belongs to a cluster"),
        );
        let driver = self.hosts[machine].driver.as_mut().expect("the directory is open");
        driver.set_cluster(local_time, cluster, founding);
        let lacks_only_inodes = self.lacks_only_inodes(machine);
        let (mut storage, mut recovered) = match self.recover(machine, &dir) {
            Ok(opened) => opened,
            Err(error @ StorageError::NoSpace { .. }) if lacks_only_inodes => {
                return self
                    .record_violation(Rule::I22, format!("{machine} cannot start: {error}"));
            }
            Err(error) => return self.repair_or_exit(machine, dir, error),
        };
        let host = &mut self.hosts[machine];
        // A fault may have put a wrong file on the disk, such as a file of another cluster.
        // Recovery has succeeded, which is correct only if the node can safely ignore that file.
        if let Some(wrong_file) = host.disk.wrong_file() {
            if let Err(violation) = durability::check_start_with_wrong_file(machine, wrong_file) {
                return self.record_violation(violation.rule, violation.details);
            }
            self.marks.hit(CoverageMark::IgnoredWrongSnapshot);
        }
        let snapshot_store = storage.snapshots().clone();
        let settings = self.plan.settings_of(machine);
        let levels = dir.level_mark().report();
        let mut state = ObservedState::<A>::up_to_level(levels.level_max());
        if self.has_first_state() {
            // After damage, the operator follows the advice of the refusal.
            if recovered.snapshot.is_none() && !recovered.entries.is_empty() {
                let _ = dir.disk().remove(FIRST_STATE_FILE);
            } else {
                state = ObservedState::of(A::wrong_first_state());
            }
            if let Err(error) = keep_first_state((&mut storage, &mut recovered), state.inner()) {
                return self.exit_after_first_write(machine, error);
            }
        }
        let recovered_copy = recovered.clone();
        if let Some(Err(why)) = self.database_at_start(machine).map(|it| state.keep_in(it)) {
            return self
                .record_violation(Rule::I14, format!("{machine} cannot load its state: {why}"));
        }
        if let Some((store, settings)) = state.value_store().zip(self.plan.values) {
            store.set_pack_bytes(settings.pack_bytes);
            store.set_cache_bytes(settings.cache_bytes);
        }
        let uploader = self.plan.values.and_then(|it| A::uploader(state.inner(), &self.plan, it));
        let host = &self.hosts[machine];
        let has_table = host.disk.contents(trust::ACKED_FILE).is_some();
        let setup = Setup {
            config: raft_config(&settings, id, seed),
            waiting_max: settings.waiting_max as usize,
            defers_state_calls: self.has_apply_threads(),
            log_bytes_max: self.plan.log_bytes_max().filter(|_| !A::IS_EMBEDDED),
            watches_space: self.plan.space.is_limited(),
        };
        let (mut replica, log_writer) =
            match setup.assemble((storage, recovered), state, local_time) {
                Ok(assembled) => assembled,
                Err(error) => return self.exit_process(machine, Exit::from_storage_error(&error)),
            };
        if let Some(why) = replica.state_failure() {
            return self.record_violation(Rule::I14, format!("{machine} cannot start: {why}"));
        }
        if replica.state().applied_position().is_some_and(|it| it != LogPosition::ORIGIN) {
            self.marks.hit(match replica.applied() {
                Index::ZERO => CoverageMark::DatabaseOutdated,
                _ => CoverageMark::DatabaseResumed,
            });
        }
        let quarantine = has_table.then(|| Quarantine::begin(id, replica.raft()));
        replica.set_prepared_level(levels.prepared());
        replica.stand_aside(rise.stands_aside);
        self.leader_priority_at_start(machine).inspect(|it| replica.set_leader_priority(*it));
        if self.takes_part_in(Drill::SlowNode, machine) {
            replica.avoid_slow_leaders();
        }
        replica.set_tracing(self.is_traced);
        let mut limiter = None;
        if self.plan.space.is_limited() {
            let quota_bytes = self.plan.space.quota_bytes.unwrap_or(u64::MAX);
            limiter = A::limiter(replica.state().inner(), &self.plan, quota_bytes);
        }
        if had_no_space {
            self.marks.hit(CoverageMark::StartedOnFullDisk);
        }
        if lacks_only_inodes {
            self.marks.hit(CoverageMark::StartedWithoutInodes);
        }
        let running = RunningNode {
            replica,
            cluster,
            quarantine,
            scrubber: self.new_scrubber(machine, &snapshot_store, &dir),
            dir,
            log_writer,
            decoder: FrameDecoder::new(FRAME_BYTES_MAX),
            inbox: Inbox::default(),
            embedded: Embedded::new(settings.waiting_max as usize),
            late_proposals: Vec::new(),
            past_steps: Vec::new(),
            started_at: self.now,
            busy_until: self.now,
            is_pass_scheduled: false,
            wake_at: Time::NEVER,
            log_thread: LogThread::default(),
            segment_job: None,
            removal_job: None,
            reserve_job: None,
            limiter,
            was_disk_full: false,
            uploader,
            uploads: BTreeMap::new(),
            waiting_uploads: BTreeMap::new(),
            value_reader: ValueThread::default(),
            value_writer: ValueThread::default(),
            held_view: None,
            file_remover: FileRemover::default(),
            snapshot_file_reader: SnapshotFileReader::new(snapshot_store.clone()),
            snapshot_store,
            snapshot_job: None,
            state_job: None,
            read_jobs: VecDeque::new(),
            last_request_id: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            changes_at_barrier: BTreeMap::new(),
            surveys: BTreeMap::new(),
            rise,
            waiting_for_leader: Vec::new(),
            last_failed_relay: self.hosts[machine].id,
            leader: None,
            role: RoleName::Follower,
            last_seen_membership: ((LogPosition::ORIGIN, Term(0)), false),
            downtime_after_stop: None,
            stop_deadline: None,
        };
        self.hosts[machine].process = Process::Running(Box::new(running));
        self.schedule_driver(machine);
        if recovered_copy.snapshot.is_some() {
            self.marks.hit(CoverageMark::RecoveredFromSnapshot);
        }
        self.emit_on_machine(
            machine,
            MachineEvent::Started { node: id, recovered: Some(&recovered_copy) },
        );
        self.run_log_thread(machine);
        self.run_pass(machine);
    }

    /// Runs storage recovery, which reads the log and the snapshots.
    fn recover(
        &mut self,
        machine: Machine,
        dir: &DataDir,
    ) -> Result<(Storage, RecoveredState), StorageError> {
        let host = &mut self.hosts[machine];
        let seed = host.rng.bits();
        let open = |seed| {
            let options = storage_options(&self.plan.settings, seed);
            Storage::open(Arc::clone(dir.disk()), dir.meta(), options)
        };
        let mut opened = open(seed);
        // Sometimes simulate a crash right after recovery: a second recovery must find the same
        // data as the first.
        let first_recovery = match &opened {
            Ok((_, first)) if host.rng.below(RECOVER_TWICE_ONE_IN) == 0 => Some(first.clone()),
            _ => None,
        };
        if first_recovery.is_some() {
            drop(opened);
            // Use a different seed, as a new process would. The seed determines the checksum salts
            // of new log segments.
            opened = open(seed ^ 1);
        }
        if let (Ok((_, second)), Some(first)) = (&opened, first_recovery)
            && let Err(violation) =
                durability::check_second_recovery(dir.meta().node_id, &first, second)
        {
            self.record_violation(violation.rule, violation.details);
        }
        opened
    }

    /// The `--peers` with which an operator starts the process. A fault may add a mistake to the
    /// list.
    fn peer_list(&self, machine: Machine) -> Vec<PeerSpec> {
        let mut peers: Vec<String> =
            self.other_initial_members(machine).map(Machine::address).collect();
        match self.hosts[machine].faults.peer_list_error {
            None => {}
            // An empty list would mean a cluster of one.
            Some(PeerListError::Missing) if peers.len() == 1 => peers = vec![machine.address()],
            Some(PeerListError::Missing) => drop(peers.pop()),
            Some(PeerListError::Unknown) => peers.push(Machine(u8::MAX - 1).address()),
            Some(PeerListError::Itself) => peers.push(machine.address()),
            Some(PeerListError::Alias) => {
                peers.iter_mut().for_each(|peer| peer.insert_str(0, ALIAS_PREFIX));
            }
        }
        to_peer_specs(peers)
    }

    /// The initial members of this machine's cluster, except the machine itself.
    fn other_initial_members(&self, machine: Machine) -> impl Iterator<Item = Machine> + use<A> {
        let members = self.plan.initial_members_of(self.plan.cluster_of(machine));
        members.filter(move |other| *other != machine)
    }
}

fn to_peer_specs(addresses: Vec<String>) -> Vec<PeerSpec> {
    addresses.into_iter().map(|address| PeerSpec { name: None, address }).collect()
}

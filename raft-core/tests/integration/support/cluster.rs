//! A simulated cluster in one thread: the same replicas as in the daemon, their storage on
//! simulated disks, and a network. Messages are delivered, disks sync and time passes only when the
//! caller asks. After every step, the invariants of the core and the safety properties of the whole
//! cluster are checked.
//!
//! The *work* of a replica is the output of its steps: writes, messages, answers and background
//! jobs. A test can *hold* (postpone) messages and each kind of work; see `Hold`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_core::config::Config;
use raft_core::consensus::event::{ReadRefusal, RoleName, Status, TransferFailure};
use raft_core::internal::invariants;
use raft_core::message::{Message, Side};
use raft_core::proposals::Outcome;
use raft_core::replica::{Input, MembershipFailure, Replica, SnapshotFailure, Work};
use raft_core::types::{
    AdminRequestId, Entry, Index, LogPosition, NodeId, Payload, ProposalId, ReadId, Time,
};
use raft_core::write::SnapshotMeta;

use super::app::App;
use super::node::{Hold, Job, Node};
use super::print;
use super::safety::SafetyChecker;
use super::storage::DiskModel;
use super::wire::{InTransit, MessagePattern, codec_round_trip};

/// If messages are still exchanged after this many rounds (see `run_round`) without time passing,
/// the test fails.
const ROUNDS_MAX: usize = 5000;

/// The cluster. It also records the answers to all requests, in maps keyed by request number.
pub struct Cluster {
    pub now: Time,
    pub nodes: BTreeMap<NodeId, Node>,
    /// Messages in transit, in the order in which they were sent.
    pub in_transit: Vec<InTransit>,
    /// Links that lose all messages, as (from, to).
    pub cut_links: BTreeSet<(NodeId, NodeId)>,
    /// How long messages take on these links, as (from, to). On all others they take no time.
    pub delays: BTreeMap<(NodeId, NodeId), Duration>,
    /// The messages on those links, by the time at which they arrive and their number.
    delayed: BTreeMap<(Time, u64), Message>,
    /// Patterns of messages that `settle` and `run` do not deliver.
    pub held_patterns: Vec<MessagePattern>,
    pub safety: SafetyChecker,
    /// The lines of the transcript (a readable record of all events) that were not printed yet.
    pub transcript: Vec<String>,
    /// Whether to write a transcript.
    pub keeps_transcript: bool,
    /// Whether the transcript shows heartbeats.
    pub shows_heartbeats: bool,
    /// Whether the transcript shows writes to disk.
    pub shows_writes: bool,
    /// The settings of new nodes, except `id` and `seed`.
    pub config: Config,
    pub proposal_outcomes: BTreeMap<u64, Outcome<usize>>,
    pub read_results: BTreeMap<u64, Result<Index, ReadRefusal>>,
    /// For each read, the number of commands that the node had applied when it answered.
    pub command_count_at_read: BTreeMap<u64, usize>,
    pub snapshot_results: BTreeMap<u64, Result<SnapshotMeta, SnapshotFailure>>,
    pub transfer_results: BTreeMap<u64, Result<NodeId, TransferFailure>>,
    pub membership_results: BTreeMap<u64, Result<LogPosition, MembershipFailure>>,
    /// The commands of the proposals that have no answer yet.
    pending_commands: BTreeMap<u64, Bytes>,
    /// For each read, the commit index when the read began. The read must not see an older state.
    committed_at_read_start: BTreeMap<u64, Index>,
    messages_sent: u64,
    /// The number of requests so far, which is also the number of the latest request.
    request_count: u64,
}

impl Cluster {
    /// A cluster without nodes. New nodes get these settings.
    pub fn new(config: Config) -> Cluster {
        Cluster {
            now: Time::default(),
            nodes: BTreeMap::new(),
            in_transit: Vec::new(),
            cut_links: BTreeSet::new(),
            delays: BTreeMap::new(),
            delayed: BTreeMap::new(),
            held_patterns: Vec::new(),
            safety: SafetyChecker::default(),
            transcript: Vec::new(),
            keeps_transcript: true,
            shows_heartbeats: false,
            shows_writes: false,
            config,
            proposal_outcomes: BTreeMap::new(),
            read_results: BTreeMap::new(),
            command_count_at_read: BTreeMap::new(),
            snapshot_results: BTreeMap::new(),
            transfer_results: BTreeMap::new(),
            membership_results: BTreeMap::new(),
            pending_commands: BTreeMap::new(),
            committed_at_read_start: BTreeMap::new(),
            messages_sent: 0,
            request_count: 0,
        }
    }

    /// Adds a node with this state and snapshot on its disk, and starts it.
    pub fn add_node(
        &mut self,
        id: NodeId,
        disk_model: DiskModel,
        snapshot: Option<(SnapshotMeta, Bytes)>,
    ) {
        let config = Config { id, seed: id.0, ..self.config.clone() };
        let node = Node::new(config, disk_model, snapshot);
        self.safety.add_node(id, &node.synced_model);
        self.nodes.insert(id, node);
        self.start(id);
    }

    pub fn start(&mut self, id: NodeId) {
        let (now, keeps_transcript) = (self.now, self.keeps_transcript);
        self.node(id).start(now, keeps_transcript);
        self.carry_out_work(id);
    }

    /// The machine loses power: everything that is not synced is lost. Also clears all holds.
    pub fn crash(&mut self, id: NodeId) {
        self.node(id).crash(0);
        self.node(id).holds.clear();
    }

    pub fn isolate(&mut self, id: NodeId) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.cut_links.extend([(id, other), (other, id)]);
        }
    }

    /// Delays the links of a node, each way.
    pub fn delay(&mut self, id: NodeId, delay: Duration) {
        for other in self.ids() {
            self.delays.extend([((id, other), delay), ((other, id), delay)]);
        }
    }

    /// Passes an input to a replica. Then carries out the resulting work, unless the test postpones
    /// it with `Hold::Effects`.
    pub fn step(&mut self, id: NodeId, input: Input) {
        let (now, committed) = (self.now, self.safety.commit_index());
        let node = self.node(id);
        let Some(replica) = node.replica.as_mut() else { return };
        let before = invariants::CoreState::of(replica.raft());
        replica.step(now, input);
        invariants::assert_invariants(replica.raft());
        invariants::assert_valid_step(&before, replica.raft());
        if !node.holds.contains(&Hold::Effects) {
            return self.carry_out_work(id);
        }
        node.has_work_of_several_steps = true;
        // If this step has made a leader commit new entries, save the leader's status. The safety
        // checker needs that status, but runs only when the held work is carried out. The leader
        // might have stepped down by then.
        let status = replica.raft().status();
        if node.status_at_commit.is_none() && status.role == RoleName::Leader {
            node.status_at_commit = Some(status).filter(|status| committed < status.committed);
        }
    }

    /// Takes the work of a replica, checks it, and passes it to the disk, the network and the
    /// clients.
    pub fn carry_out_work(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("a node of this cluster");
        let Some(replica) = node.replica.as_mut() else { return };
        let (applied_before, commands_before) = (replica.applied(), replica.state().commands.len());
        let mut work = replica.take_work();
        invariants::assert_invariants(replica.raft());
        let (status, has_ended) = (replica.raft().status(), replica.has_ended());
        if self.keeps_transcript {
            // Skip the decision notes about sent messages: `send` prints the messages, because it
            // knows which of them are lost.
            let is_message =
                |text: &str| text.split_once(' ').is_some_and(|(_, rest)| rest.starts_with("-> "));
            let notes = work.decision_notes.iter().filter(|note| !is_message(&note.text));
            self.transcript.extend(notes.map(|note| note.text.clone()));
        }
        if let Some(write) = &work.write {
            if self.keeps_transcript && self.shows_writes {
                self.transcript.push(format!("{id} writes {}", print::write(write)));
            }
            self.safety.check_write(id, write, &node.model_after_sync);
            node.queue_write(write);
        }
        let messages = std::mem::take(&mut work.send);
        self.send(&status, messages);
        self.check_status(&status);
        self.check_applied(id, applied_before, commands_before);
        self.dispatch_work(id, work);
        let node = self.node(id);
        if node.unsynced_writes.is_empty() && !has_ended {
            let (core_end, disk_end) =
                ((status.last_entry, status.durable), node.synced_model.last);
            let ends_agree = core_end == (disk_end, disk_end.index);
            assert!(
                ends_agree,
                "{id}: the log ends at {core_end:?} in the core, but at {disk_end} on disk"
            );
        }
    }

    fn check_status(&mut self, status: &Status) {
        let status_at_commit = self.node(status.id).status_at_commit.take();
        let status_at_commit = status_at_commit.as_ref().unwrap_or(status);
        let nodes = &self.nodes;
        self.safety.check_status(
            status,
            status_at_commit,
            &nodes[&status.id].model_after_sync,
            &|position| {
                let has_entry = |node: &Node| node.synced_model.contains_entry(position);
                nodes.iter().filter(|(_, node)| has_entry(node)).map(|(id, _)| *id).collect()
            },
        );
    }

    /// Checks that the state machine got exactly the committed commands. Before this step, the node
    /// had applied the log up to `applied_before`, and had `commands_before` commands.
    fn check_applied(&mut self, id: NodeId, applied_before: Index, commands_before: usize) {
        let replica = self.replica(id);
        let applied_indexes = applied_before.0 + 1..=replica.applied().0;
        let entries: Vec<Entry> =
            applied_indexes.map(|index| self.safety.check_applied(id, Index(index))).collect();
        let command = |entry: &Entry| match &entry.payload {
            Payload::Command(command) => Some((entry.position, command.clone())),
            Payload::Noop | Payload::Membership(_) => None,
        };
        let committed: Vec<_> = entries.iter().filter_map(command).collect();
        let new_commands = &replica.state().commands[commands_before..];
        assert_eq!(new_commands, committed, "State Machine Safety: {id}");
        if self.keeps_transcript && !entries.is_empty() {
            let entries: Vec<String> = entries.iter().map(print::entry).collect();
            self.transcript.push(format!("{id} applies {}", entries.join(", ")));
        }
    }

    fn send(&mut self, sender: &Status, messages: Vec<Message>) {
        let has_work_of_several_steps =
            std::mem::take(&mut self.node(sender.id).has_work_of_several_steps);
        for message in messages {
            // Check that the sender has synced what the message promises, with one exception. If
            // the test has held the sender's work for several steps, the work may contain messages
            // from an earlier term. Those are correct, but the disk may no longer match them.
            if !has_work_of_several_steps || sender.term <= message.term {
                let is_same_term = message.term == sender.term;
                assert!(is_same_term, "{} sends a message of an earlier term", sender.id);
                let node = &self.nodes[&message.from];
                self.safety.check_message(&message, &node.synced_model, &node.model_after_sync);
                self.check_acknowledgement(&message);
            }
            let is_lost = self.cut_links.contains(&(message.from, message.to));
            let is_heartbeat = message.body.kind().starts_with("heartbeat")
                || message.body.side().is_some_and(Side::is_probe_or_echo);
            if self.keeps_transcript && (!is_heartbeat || self.shows_heartbeats) {
                let remark = if is_lost { " (lost)" } else { "" };
                self.transcript.push(format!("{}{remark}", print::message(&message)));
            }
            if !is_lost {
                self.messages_sent += 1;
                let message = codec_round_trip(&message);
                let number = self.messages_sent;
                match self.delays.get(&(message.from, message.to)) {
                    Some(delay) => drop(self.delayed.insert((self.now + *delay, number), message)),
                    None => self.in_transit.push(InTransit { number, message }),
                }
            }
        }
    }

    /// If the message is an acknowledgement to the leader of its term, checks it against that
    /// leader's log.
    fn check_acknowledgement(&self, message: &Message) {
        let Some(leader) = self.nodes.get(&message.to) else { return };
        let is_leader_of_term = leader.replica.as_ref().is_some_and(|replica| {
            let raft = replica.raft();
            raft.role_name() == RoleName::Leader && raft.term() == message.term
        });
        if is_leader_of_term {
            let follower = &self.nodes[&message.from].synced_model;
            self.safety.check_acknowledgement(message, follower, &leader.model_after_sync);
        }
    }

    /// Passes jobs to the node, and stores the answers to clients and operators.
    fn dispatch_work(&mut self, id: NodeId, work: Work<usize>) {
        let node = self.nodes.get_mut(&id).expect("a node of this cluster");
        let command_count =
            node.replica.as_ref().map_or(0, |replica| replica.state().commands.len());
        node.snapshots_installed += u64::from(
            command_count > 0
                && work.restore_piece_request.as_ref().is_some_and(|it| it.number == 0),
        );
        node.jobs.extend(work.follower_chunk_requests.into_iter().map(Job::Chunk));
        node.jobs.extend(work.restore_piece_request.map(Job::Piece));
        node.jobs.extend(work.snapshot_job.map(Job::Snapshot));
        node.restore_error = node.restore_error.take().or(work.restore_error);
        let mut lines = Vec::new();
        for (ProposalId(number), outcome) in work.proposal_outcomes {
            let command =
                self.pending_commands.remove(&number).expect("a request was answered twice");
            self.safety.check_answer(id, &command, &outcome);
            lines.push(format!("{id} {}", print::outcome(&command, &outcome)));
            self.proposal_outcomes.insert(number, outcome);
        }
        for (ReadId(number), read) in work.read_results {
            let index_min =
                self.committed_at_read_start.remove(&number).expect("a request was answered twice");
            let is_stale = read.is_ok_and(|index| index < index_min);
            assert!(!is_stale, "{id} reads at {read:?}, but {index_min} was committed before");
            lines.push(format!("{id} {}", print::read_result(number, &read)));
            self.command_count_at_read.insert(number, command_count);
            self.read_results.insert(number, read);
        }
        for (AdminRequestId(number), result) in work.snapshot_results {
            lines.push(format!("{id} {}", print::snapshot_result(&result)));
            assert!(
                self.snapshot_results.insert(number, result).is_none(),
                "a request was answered twice"
            );
        }
        for (AdminRequestId(number), result) in work.transfer_results {
            lines.push(format!("{id} {}", print::transfer_result(&result)));
            assert!(
                self.transfer_results.insert(number, result).is_none(),
                "a request was answered twice"
            );
        }
        for (AdminRequestId(number), result) in work.membership_results {
            lines.push(format!("{id} {}", print::membership_result(&result)));
            let earlier_result = self.membership_results.insert(number, result);
            assert!(earlier_result.is_none(), "a request was answered twice");
        }
        if self.keeps_transcript {
            self.transcript.append(&mut lines);
        }
    }

    /// Runs a node's jobs and syncs its writes, except for what the test postpones. Returns whether
    /// anything was done.
    pub fn run_pending(&mut self, id: NodeId) -> bool {
        let mut made_progress = false;
        for _ in 0..self.node(id).jobs.len() {
            let Some(job) = self.node(id).jobs.pop_front() else { break };
            if self.node(id).holds.contains(&job.hold_kind()) {
                self.node(id).jobs.push_back(job);
            } else {
                self.run_job(id, job);
                made_progress = true;
            }
        }
        if !self.node(id).holds.contains(&Hold::Sync) {
            made_progress |= self.sync(id, usize::MAX);
        }
        made_progress
    }

    /// Runs the oldest job, even if it is held.
    pub fn run_oldest_job(&mut self, id: NodeId) {
        if let Some(job) = self.node(id).jobs.pop_front() {
            self.run_job(id, job);
        }
    }

    fn run_job(&mut self, id: NodeId, job: Job) {
        let job_result = self.node(id).run_job(job);
        self.step(id, job_result);
    }

    /// Syncs the oldest `count` waiting writes as one batch. Returns whether there were any.
    pub fn sync(&mut self, id: NodeId, count: usize) -> bool {
        let inputs = self.node(id).sync(count);
        let has_synced = !inputs.is_empty();
        inputs.into_iter().for_each(|input| self.step(id, input));
        has_synced
    }

    /// Removes the message with this number from `in_transit`, and returns it.
    pub fn take_message(&mut self, number: u64) -> Option<Message> {
        let at = self.in_transit.iter().position(|in_transit| in_transit.number == number)?;
        Some(self.in_transit.remove(at).message)
    }

    /// Passes a message to its receiver, if the link and the receiver are up.
    pub fn receive(&mut self, message: Message) {
        if self.is_up(message.to) && !self.cut_links.contains(&(message.from, message.to)) {
            self.step(message.to, Input::Receive(message));
        }
    }

    /// Delivers messages, runs jobs and syncs disks until there is nothing left to do at this time.
    pub fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            if !self.run_round() {
                return;
            }
        }
        panic!("messages are still exchanged after {ROUNDS_MAX} rounds without time passing");
    }

    /// Runs all nodes once, and delivers all messages that are not held. Returns whether anything
    /// happened.
    fn run_round(&mut self) -> bool {
        let mut made_progress = false;
        for id in self.ids() {
            made_progress |= self.run_pending(id);
            made_progress |= self.apply_next(id);
        }
        let is_not_held = |in_transit: &&InTransit| {
            !self.held_patterns.iter().any(|held| held.matches(&in_transit.message))
        };
        let numbers: Vec<u64> = self
            .in_transit
            .iter()
            .filter(is_not_held)
            .map(|in_transit| in_transit.number)
            .collect();
        for number in numbers {
            if let Some(message) = self.take_message(number) {
                self.receive(message);
                made_progress = true;
            }
        }
        made_progress
    }

    /// Lets time pass and wakes replicas at their deadlines, without delivering messages.
    pub fn advance_without_delivery(&mut self, duration: Duration) {
        self.advance_time(duration, |_| {});
    }

    /// Lets time pass, and delivers and syncs everything without delay.
    pub fn run(&mut self, duration: Duration) {
        self.settle();
        self.advance_time(duration, Cluster::settle);
    }

    /// Advances the clock from deadline to deadline, and calls `after_wake` after each wake-up.
    fn advance_time(&mut self, duration: Duration, after_wake: fn(&mut Cluster)) {
        let end = self.now + duration;
        while let Some(next) = self.next_deadline().filter(|next| *next <= end) {
            self.now = self.now.max(next);
            while let Some(due) = self.delayed.first_entry().filter(|it| it.key().0 <= self.now) {
                let ((_, number), message) = due.remove_entry();
                self.in_transit.push(InTransit { number, message });
            }
            for id in self.ids() {
                self.wake_if_due(id);
            }
            after_wake(self);
        }
        self.now = end;
    }

    fn next_deadline(&self) -> Option<Time> {
        let is_not_held = |node: &&Node| !node.holds.contains(&Hold::Effects);
        let replicas =
            self.nodes.values().filter(is_not_held).filter_map(|node| node.replica.as_ref());
        replicas.map(Replica::deadline).chain(self.delayed.keys().next().map(|it| it.0)).min()
    }

    /// Wakes a replica until its deadline is in the future.
    fn wake_if_due(&mut self, id: NodeId) {
        for _ in 0..ROUNDS_MAX {
            let node = &self.nodes[&id];
            let is_due =
                node.replica.as_ref().is_some_and(|replica| replica.deadline() <= self.now);
            if !is_due || node.holds.contains(&Hold::Effects) {
                return;
            }
            self.step(id, Input::Wake);
        }
        panic!("the deadline of {id} never moves into the future");
    }

    /// Lets a node apply its next batch of committed entries. Returns whether it could apply any.
    fn apply_next(&mut self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        let Some(replica) = &node.replica else { return false };
        let is_blocked = replica.is_restoring() || replica.has_ended();
        if is_blocked
            || node.holds.contains(&Hold::Effects)
            || replica.raft().log().committed() <= replica.applied()
        {
            return false;
        }
        self.step(id, Input::Wake);
        true
    }

    /// Proposes a command to this node. Returns the request number, the key in `proposal_outcomes`.
    pub fn propose(&mut self, id: NodeId, command: impl Into<Bytes>, deadline: Time) -> u64 {
        self.request_count += 1;
        let (number, command) = (self.request_count, command.into());
        if self.is_up(id) {
            self.pending_commands.insert(number, command.clone());
            self.step(id, Input::Propose { id: ProposalId(number), command, deadline });
        }
        number
    }

    /// Starts a read on this node. Returns the request number, the key in `read_results`.
    pub fn read(&mut self, id: NodeId, deadline: Time) -> u64 {
        self.request_count += 1;
        let number = self.request_count;
        if self.is_up(id) {
            self.committed_at_read_start.insert(number, self.safety.commit_index());
            self.step(id, Input::Read { id: ReadId(number), deadline });
        }
        number
    }

    /// Sends an administrative request to this node, as an operator would. Returns the request
    /// number.
    pub fn admin_request(
        &mut self,
        id: NodeId,
        make_input: impl FnOnce(AdminRequestId) -> Input,
    ) -> u64 {
        self.request_count += 1;
        self.step(id, make_input(AdminRequestId(self.request_count)));
        self.request_count
    }

    pub fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("there is no {id}"))
    }

    pub fn replica(&self, id: NodeId) -> &Replica<App> {
        self.nodes[&id].replica.as_ref().unwrap_or_else(|| panic!("{id} is down"))
    }

    pub fn is_up(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.replica.is_some())
    }

    pub fn status(&self, id: NodeId) -> Status {
        self.replica(id).raft().status()
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Of the running nodes that consider themselves the leader, the one with the highest term.
    pub fn leader(&self) -> Option<NodeId> {
        let running = self.nodes.values().filter_map(|node| node.replica.as_ref());
        let leaders =
            running.map(Replica::raft).filter(|raft| raft.role_name() == RoleName::Leader);
        leaders.max_by_key(|raft| raft.term()).map(|raft| raft.status().id)
    }

    /// Lets time pass until there is a leader that is ready (has committed an entry of its term)
    /// and is not cut off from all other nodes.
    pub fn wait_for_leader(&mut self) -> NodeId {
        for _ in 0..500 {
            let leader = self.leader().filter(|id| {
                let cut_link_count = self.cut_links.iter().filter(|(from, _)| from == id).count();
                let is_isolated = 0 < cut_link_count && cut_link_count + 1 == self.nodes.len();
                !is_isolated && self.status(*id).is_ready_leader
            });
            if let Some(leader) = leader {
                return leader;
            }
            self.run(Duration::from_millis(10));
        }
        panic!("no leader within five seconds");
    }

    /// The commands a node has applied, as one line.
    pub fn applied_commands_text(&self, id: NodeId) -> String {
        let commands = self.replica(id).state().commands.iter();
        commands.map(|(_, command)| print::command(command)).collect::<Vec<_>>().join(" ")
    }
}

//! Old copies of disks. No algorithm is safe with one that goes unnoticed, so such a node is kept out of
//! Raft: it gets its messages, but only its notices are sent. It has to end at the first evidence, and
//! to stay silent until enough peers have answered. If it notices nothing, an operator does.

use std::time::Duration;

use bytes::BytesMut;
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::integrity::Notice;
use raft_core::message::{Body, Message};
use raft_core::replica::{Input, Replica};
use raft_core::storage::meta::DataDir;
use raft_core::storage::trust;

use super::faults::MAINTENANCE_DOWNTIME;
use crate::app::App;
use crate::app::observed::ObservedState;
use crate::observers::marks::AddedMark;
use crate::observers::trace::Exit;
use crate::plan::{CrashLoss, Machine};
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::{Process, RolledBackNode};
use crate::world::packet::Packet;
use crate::world::queue::ProcessEvent;

const OPERATOR_DELAY: Duration = Duration::from_secs(3);

impl<A: App> World<A> {
    pub(super) fn copy_disk(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        host.old_copy = (host.running().is_some() && host.disk.wrong_file().is_none())
            .then(|| (host.disk.durable_image(), host.wipe_count));
    }

    pub(super) fn roll_back(&mut self, machine: Machine) {
        let may_lose_disk = self.plan.recoverable
            && self.has_member_data(machine)
            && self.is_damage_allowed(machine);
        let host = &mut self.hosts[machine];
        let Some((copy, wipe_count)) = host.old_copy.take() else { return };
        if !may_lose_disk
            || wipe_count != host.wipe_count
            || host.running().is_none()
            || host.disk.wrong_file().is_some()
        {
            return;
        }
        self.crash(machine, 0, CrashLoss::Nothing);
        let host = &mut self.hosts[machine];
        host.disk.wipe();
        for path in copy.paths() {
            host.disk.put_file(&path, &copy.contents(&path).expect("the file is listed"));
        }
        host.disk.set_old_copy(true);
        host.is_disk_damaged = true;
        self.schedule_start(machine, MAINTENANCE_DOWNTIME);
    }

    pub(super) fn run_old_copy(
        &mut self,
        machine: Machine,
        dir: DataDir,
        replica: Replica<ObservedState<A>>,
        has_table: bool,
    ) {
        let has_peers = 1 < replica.raft().log().membership().voters().len();
        let answered = (has_table && has_peers).then(|| vec![dir.meta().node_id]);
        self.hosts[machine].process =
            Process::RolledBack(Box::new(RolledBackNode { dir, replica, answered }));
        self.schedule_for_process(machine, OPERATOR_DELAY, ProcessEvent::ReplaceDisk);
        self.step_old_copy(machine, Input::Wake, None);
    }

    pub(super) fn on_frame_for_old_copy(&mut self, machine: Machine, frame: &mut BytesMut) {
        let Process::RolledBack(node) = &mut self.hosts[machine].process else { return };
        let (meta, raft) = (node.dir.meta(), node.replica.raft());
        let decoded = FrameDecoder::new(FRAME_BYTES_MAX).decode(frame).ok().flatten();
        let Some((_, message)) =
            decoded.filter(|it| (Some(it.0), it.1.to) == (meta.cluster, meta.node_id))
        else {
            return;
        };
        let (last, own_voters) = (raft.log().last().index, raft.log().membership().voters());
        let evidence = match (&message.body, message.body.value_message().and_then(Notice::decode))
        {
            (Body::Heartbeat { commit_up_to, .. }, _) => {
                (last < *commit_up_to).then_some(AddedMark::RollbackNoticedByHeartbeat)
            }
            (_, Some(Ok(Notice::Table { acknowledged, is_leader, log }))) => {
                let suffices = is_leader
                    || log.filter(|it| raft.log().last() < it.0).is_some_and(|(_, it)| {
                        !it.iter().eq(own_voters) || raft.log().membership().is_joint()
                    });
                node.answered.take_if(|answered| {
                    answered.push(message.from);
                    suffices
                        || own_voters.len()
                            < 2 * own_voters.iter().filter(|it| answered.contains(it)).count()
                });
                let (index, term) = acknowledged.of(message.to);
                (last < index || raft.term() < term).then_some(AddedMark::RollbackNoticedByTable)
            }
            (Body::PreVote { .. } | Body::RequestVote { .. }, _) => None,
            _ => return,
        };
        self.step_old_copy(machine, Input::Receive(message), evidence);
    }

    fn step_old_copy(&mut self, machine: Machine, input: Input, evidence: Option<AddedMark>) {
        let (now, host) = (self.local_time(machine), &mut self.hosts[machine]);
        let Process::RolledBack(node) = &mut host.process else { return };
        node.replica.step(now, input);
        let (messages, disk) = (node.replica.take_work().send, &**node.dir.disk());
        if node.answered.is_some() && messages.iter().any(|it| it.body.is_reply()) {
            return self.record_violation(
                Rule::I14,
                format!("{machine} takes part before a quorum has vouched for its disk"),
            );
        }
        if let Some(why) = node.replica.rollback_evidence() {
            evidence.inspect(|mark| self.marks.hit_added(*mark));
            trust::distrust(disk, why);
            // From now on the checkers would see it if the node started.
            host.disk
                .set_old_copy(host.disk.durable_image().contents(trust::DISTRUSTED_FILE).is_none());
            let exit = Exit::from_storage_error(&trust::error(disk, why));
            self.exit_process(machine, exit);
            return self.schedule_start(machine, MAINTENANCE_DOWNTIME);
        }
        if evidence.is_some() {
            return self.record_violation(
                Rule::I14,
                format!("{machine} ignores that its disk is an old copy"),
            );
        }
        let cluster = node.dir.meta().cluster.expect("the node is a member");
        for message @ Message { to, .. } in
            messages.iter().filter(|it| it.body.value_message().is_some())
        {
            let Some(to) = self.machine_of_node(*to) else { continue };
            let (mut frame, copy_id) = (BytesMut::new(), self.last_delivery_id);
            encode_frame(cluster, message, &mut frame);
            self.send_reliably(
                machine,
                to,
                Packet::Frame { copy_id, from: machine, to, sent_at: self.now, frame },
            );
        }
    }

    /// Called after each pass of a node that is no old copy.
    pub(super) fn store_acknowledged(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        if let Some(table) = running.replica.take_acknowledged() {
            trust::store_acknowledged(&**running.dir.disk(), &table);
        }
        if let Some(why) = running.replica.rollback_evidence() {
            let details = format!("{machine} is wrong about its disk: {why}");
            self.record_violation(Rule::I20, details);
        }
    }
}

//! The files and the rules by which every node guards against being an old copy of its disk.
//! `drills/old_copy.rs` lets such copies run.

use bytes::BytesMut;
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::internal::{Notice, Witness, trust};
use raft_core::message::Message;

use crate::app::App;
use crate::observers::trace::Exit;
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;
use crate::world::packet::Packet;

impl<A: App> World<A> {
    /// A process that has no running node gets a frame.
    pub(super) fn answer_as_witness(
        &mut self,
        machine: Machine,
        mut frame: BytesMut,
    ) -> Option<()> {
        let (cluster, message) = FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut frame).ok()??;
        Notice::decode(&message.body).filter(|it| *it == Notice::Question)?;
        let answer = Witness::load(self.hosts[machine].dir()?.disk())?.answer(cluster, &message)?;
        encode_frame(cluster, &answer, &mut frame);
        let (copy_id, to) = (self.last_delivery_id, self.machine_of_node(answer.to)?);
        let packet = Packet::Frame { copy_id, from: machine, to, sent_at: self.now, frame };
        self.send_reliably(machine, to, packet).then_some(())
    }

    /// Called after each pass, which has sent these messages.
    pub(super) fn tend_trust(&mut self, machine: Machine, sent: &[Message]) {
        let is_astray = self.hosts[machine].is_astray;
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let (replica, disk) = (&running.replica, &**running.dir.disk());
        running.quarantine.take_if(|it| it.may_end() && !replica.is_in_quarantine());
        let result = running.quarantine.as_mut().map(|it| it.check_pass(replica.raft(), sent));
        self.violation = self.violation.take().or(result.and_then(Result::err));
        let Some(why) = replica.rollback_evidence() else { return };
        if !is_astray {
            let details = format!("{machine} is wrong about its disk: {why}");
            return self.record_violation(Rule::I20, details);
        }
        trust::distrust(disk, why);
        let exit = Exit::from_storage_error(&trust::error(disk, why));
        self.exit_process(machine, exit);
    }
}

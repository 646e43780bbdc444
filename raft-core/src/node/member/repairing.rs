//! A damaged member asks its peers for copies through its transport.

use std::time::Duration;

use bytes::Bytes;

use super::MemberNode;
use super::protocol::{Answer, Request};
use crate::cluster::{Settings, Standing};
use crate::codec::decode_leading_value;
use crate::node::{Handle, RepairPeers, lock};
use crate::repair::Repair;
use crate::state_machine::StateMachine;
use crate::transport::MemberTransport;
use crate::types::Time;

pub(super) struct Peers<'a, S: StateMachine, T> {
    pub(super) member: &'a MemberNode<S, T>,
    pub(super) give_up_at: Time,
    pub(super) report: &'a mut dyn FnMut(&Standing),
}

impl<S: StateMachine, T: MemberTransport> RepairPeers for Peers<'_, S, T> {
    fn address_and_settings(&self) -> (String, Settings) {
        lock(&self.member.driver).address_and_settings()
    }

    fn ask(&mut self, address: &str, query: Bytes, timeout: Duration) -> Result<Bytes, String> {
        let request = Request::Repair(query).encode(&[]);
        let bytes = self
            .member
            .transport
            .request(address, request, timeout)
            .map_err(|it| it.to_string())?;
        match decode_leading_value(&bytes, "an answer").map_err(|it| it.to_string())? {
            (Answer::Done, length) => Ok(bytes.slice(length..)),
            (other, _) => Err(other.into_error_text()),
        }
    }

    fn on_progress(&mut self, repair: &mut Repair, is_waiting: bool) -> bool {
        lock(&self.member.driver).last_contact().into_iter().for_each(|it| repair.add_peer(it));
        (self.report)(&Standing::Repairing(repair.explain()));
        !is_waiting || !self.member.gives_up(self.give_up_at)
    }
}

impl<S: StateMachine, T> MemberNode<S, T> {
    /// The copies follow `Answer::Done`, because they may be too large to be part of it.
    pub(super) fn answer_repair(&self, query: &[u8]) -> Bytes {
        let status = self.node.get().map(Handle::status);
        match self.source.answer(query, status.as_ref().map(|it| &it.core)) {
            Ok(copies) => [Answer::Done.encode(), copies].concat().into(),
            Err(why) => Answer::TryLater(why).encode(),
        }
    }
}

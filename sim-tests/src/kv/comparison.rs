//! The server's comparison of replicas.

use std::time::Duration;

use bytes::Bytes;
use kv_api::transaction::{Command, Operation};
use kv_service::store::command::CommandEncoding;
use kv_service::store::comparison::Comparison;
use kv_service::store::fingerprint::{Compare, Fingerprint, Fingerprinter};
use kv_service::store::shared::SharedStore;
use raft_core::membership::Membership;
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogPosition, NodeId};

use super::Kv;
use crate::app::comparison::Comparer;

pub(super) struct KvComparer;

impl Comparer<Kv> for KvComparer {
    fn alter(&self, state: &SharedStore, variant: u8) {
        let put = Operation::Put { key: "altered".into(), value: vec![variant].into() };
        let command = Command { then: vec![put], ..Command::default() };
        state.clone().apply(LogPosition::ORIGIN, &command.encode());
    }

    fn command(&self, state: &SharedStore) -> Option<Bytes> {
        Compare::if_due(&state.view(), Duration::MAX, Duration::from_secs(1)).map(Compare::encode)
    }

    fn fingerprint(&self, state: &SharedStore) -> Option<Bytes> {
        let view = state.take_comparison()?;
        std::iter::from_fn(|| view.with(Fingerprinter::step)).flatten().next().map(|it| it.encode())
    }

    fn is_outvoted(
        &self,
        (me, own): (NodeId, &Bytes),
        members: &Membership,
        answers: &[(NodeId, Bytes)],
    ) -> bool {
        let own = Fingerprint::decode(own).expect("it was just encoded");
        let mut comparison = Comparison::new(me, own, members.clone());
        answers.iter().any(|(from, answer)| {
            comparison.on_answer(*from, answer);
            comparison.why_outvoted().is_some()
        })
    }
}

//! Comparing replicas.

use std::time::Duration;

use kv_api::json::upgrade::LEVEL_FLOOR;
use raft_core::membership::{Member, Membership};
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogPosition, NodeId};

use super::{encode_as_command, put};
use crate::store::fingerprint::{Compare, Fingerprint, Fingerprinter, differences};
use crate::store::level::encode_raise;
use crate::store::shared::SharedStore;

/// Of 3000 keys, which take several steps.
fn fingerprint(wrong_key: Option<usize>) -> Fingerprint {
    let (mut store, at, second) = (SharedStore::new(), LogPosition::ORIGIN, Duration::from_secs(1));
    assert_eq!(Compare::if_due(&store.view(), second, second), None);
    store.apply(at, &encode_raise(LEVEL_FLOOR));
    for number in 0..3000 {
        let value = if Some(number) == wrong_key { "b" } else { "a" }.repeat(200);
        store.apply(at, &encode_as_command(&put(&format!("{number:04}"), &value)));
    }
    store.apply(at, &Compare::if_due(&store.view(), second, second).unwrap().encode());
    store.apply(at, &encode_as_command(&put("later", "")));
    let view = store.take_comparison().unwrap();
    let fingerprint = (0..100).find_map(|_| view.with(Fingerprinter::step).unwrap()).unwrap();
    Fingerprint::decode(&fingerprint.encode()).unwrap()
}

#[test]
fn only_a_majority_outvotes_a_replica_and_its_keys_are_named() {
    let voters =
        |count| {
            Membership::of_voters((1..=count).map(|id| {
                (NodeId(id), Member { name: format!("n{id}"), address: format!("a:{id}") })
            }))
        };
    for wrong_key in [0, 1500, 2999] {
        let replicas = [(1, None), (2, None), (3, Some(wrong_key))]
            .map(|(id, key)| (NodeId(id), fingerprint(key)));
        assert_eq!(differences(&voters(3), &replicas[..2]), []);
        assert!(!differences(&voters(3), &replicas[1..])[0].is_outvoted);
        assert!(!differences(&voters(4), &replicas)[0].is_outvoted);
        let [found] = &differences(&voters(3), &replicas)[..] else { panic!("one differs") };
        assert!(found.is_outvoted && found.text.contains("n3 differs from n1, n2"), "{found:?}");
        let keys = Vec::from_iter(found.text.split('"').filter_map(|it| it.parse::<usize>().ok()));
        assert!((keys[0]..=keys[1]).contains(&wrong_key) && keys[1] - keys[0] < 100, "{found:?}");
    }
}

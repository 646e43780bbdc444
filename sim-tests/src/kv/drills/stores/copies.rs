//! A member's backup is restored beside the running store: as a copy, or alone. Neither passes for the member.

use kv_api::store_id::{Sender, StoreId};
use kv_service::admin::map_change::MapChange;
use kv_service::request::Request;
use kv_service::sharding::gate::{Receiver, SenderRules, Verdict};
use kv_service::store::store_id::StoreIdOf;

use super::client::{KEY_COUNT, get, key};
use super::cluster::Cluster;
use super::executor::Checked;
use super::restore::copy_of;
use super::{Store, expect_no_member};

impl Store {
    pub(super) async fn restore_beside(&self) -> Checked {
        let original = self.any_member();
        let Some(ownership) = original.store.ownership() else { return Ok(()) };
        let (map, name, store_id) =
            (ownership.shard_map(), &original.name, StoreId::of(&original.store));

        // Keys that are moving in or out must not appear.
        let mut alone = copy_of(&original.store);
        alone.drop_shard_map();
        for key in (0..KEY_COUNT).map(key) {
            let due = original.store.get(&key).ok().and_then(|it| it.0);
            ensure!(
                alone.get(&key).is_ok_and(|it| it.0 == due),
                "{name} alone has another {key:?}"
            );
        }
        ensure!(StoreId::of(&alone).is_none(), "{name} alone has the id of its store");

        let copy = Cluster::restored(&self.world, &original.store, self.access, None);
        let receiver = Receiver { name: Some(name), speaks: copy.speaks(), is_mistaken: false };
        for request in
            [get(key(0)), Request::SetMap { cluster: name.clone(), map_json: map.to_json().into() }]
        {
            let verdict = Sender { map_name: Some(map.name()), store_id }.judge(
                &request,
                &copy.store,
                receiver,
            );
            ensure!(verdict == Verdict::Misdirected, "a copy answers {request:?} with {verdict:?}");
        }
        expect_no_member(copy.serve(get(key(0)), 0).await)?;
        let changed = copy.change_map(MapChange::LimitCopyRate(1), map).await;
        expect_no_member(changed)
    }
}

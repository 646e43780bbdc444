//! Clusters that must stay out of a store, although an operator adds them, starts them with a map file, or
//! a client reaches them.

use std::rc::Rc;
use std::time::Duration;

use carp::{Change, ClusterName, Member, ShardMap};
use kv_api::store_id::{Sender, StoreId};
use kv_api::transaction::Command;
use kv_service::request::{Condition, Request};
use kv_service::sharding::gate::SenderRules;
use kv_service::sharding::map_sync::MapFile;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::command::CommandRules;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::store_id::StoreIdOf;

use super::client::{KEY_COUNT, key};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::{members, name};
use super::{Store, expect_failure};

impl Store {
    pub(super) async fn add_wrong_cluster(&self, other: &Store) -> Checked {
        let outsider = self.outsider(name("outsider"), self.access, None);
        let mut member = outsider.member();
        let why = match self.world.below(5) {
            0 => {
                outsider.url.take();
                "it is down"
            }
            1 => {
                fill(&outsider);
                "has had keys"
            }
            2 => {
                member.id = name("misspelt");
                "is called outsider"
            }
            3 => {
                member.urls = other.any_member().member().urls;
                "is meant for the store"
            }
            _ => {
                member.urls = self.any_member().member().urls;
                "has to lead to a new, empty cluster"
            }
        };
        self.ask_stranger(&outsider)?;
        self.ask_stranger(&other.any_member())?;
        let result = self.change(members(Change::Add(member))).await;
        outsider.url.take();
        expect_failure(result, why)
    }

    /// A client of this store finds a stranger at an address of its map. One without a map stands for a node
    /// that is still reading its log.
    fn ask_stranger(&self, stranger: &Cluster) -> Checked {
        let (map, store_id) = (self.map(), StoreId::of(&self.any_member().store));
        let client = Sender { map_name: Some(map.name()), store_id };
        let verdict = client.check(&stranger.store).and(client.check_client(Some(&stranger.store)));
        match verdict.is_ok() && store_id.is_some() {
            true => Err(format!("{} serves its keys to a client of another store", stranger.name)),
            false => Ok(()),
        }
    }

    /// The cluster takes no map, and says why.
    pub(super) async fn start_wrong_cluster(&self) -> Checked {
        self.settle().await?;
        let (mut map, mut own_name, mut access) = (self.map(), name("outsider"), self.access);
        let drained = map.members().iter().zip(map.slot_counts()).find(|(_, count)| *count == 0);
        let is_alone = self.world.below(2) == 0;
        let why = match drained {
            _ if is_alone => {
                let entries = [own_name.clone(), name("absent")]
                    .map(|it| Member::new(it, vec!["nowhere".into()]));
                map = ShardMap::with_members("other", map.slot_bits(), 0, entries.into())
                    .expect("they are valid");
                "the receiving cluster holds"
            }
            Some((twin, _)) if self.world.below(4) != 0 => {
                own_name = twin.id.clone();
                "has no map itself"
            }
            _ if access == ClientAccess::Open => "does not list outsider",
            _ => {
                access = ClientAccess::Open;
                "requires tokens"
            }
        };
        let outsider = self.outsider(own_name, access, Some(&map));
        if is_alone {
            fill(&outsider);
        }
        let says_why = |it: &String| it.contains("is refused") && it.contains(why);
        let is_refused = || outsider.problems.borrow().iter().any(says_why);
        self.expect(&format!("a cluster refuses its map with {why:?}"), is_refused).await?;
        outsider.url.take();
        outsider
            .store
            .ownership()
            .map_or(Ok(()), |_| Err(format!("a wrong {} has joined", outsider.name)))
    }

    /// The coordinator restarts with a file that has another weight, or that is not meant for it.
    pub(super) async fn restart_with_file(&self) -> Checked {
        self.settle().await?;
        let (old, mut map, turn) = (self.map(), self.map(), self.world.below(4));
        let coordinator = self.cluster(&old.coordinator().id);
        let weight = old.coordinator().weight + 1;
        let plan = map.plan(Change::Weight(coordinator.name.clone(), weight));
        plan.and_then(|it| map.start_plan(&it)).map_err(|it| it.to_string())?;
        let cluster = if turn == 0 { name("misspelt") } else { coordinator.name.clone() };
        let text = if turn == 1 { "{}".into() } else { map.to_json().into() };
        let file =
            coordinator.file.replace(Some(MapFile { cluster, path: "new.json".into(), text }));
        coordinator.elects_until.set(self.world.now() + Duration::from_millis(1));
        self.world.sleep(Duration::from_secs(3)).await;
        coordinator.file.replace(file);
        match (self.map().coordinator().weight == weight) == (1 < turn) {
            true => Ok(()),
            false => Err(format!("file {turn} has left the map {}", self.map().to_json())),
        }
    }

    pub(super) fn outsider(
        &self,
        name: ClusterName,
        access: ClientAccess,
        map: Option<&ShardMap>,
    ) -> Rc<Cluster> {
        let file = map.map(|it| MapFile {
            cluster: name.clone(),
            path: "map.json".into(),
            text: it.to_json().into(),
        });
        let cluster = Cluster::new(&self.world, name, (access, LEVEL_MAX), file);
        cluster.start_at(format!("{}outsider:1", self.domain));
        cluster
    }
}

fn fill(cluster: &Cluster) {
    for key in (0..KEY_COUNT).map(key) {
        let put = Request::Put { key, value: "own".into(), condition: Condition::default() };
        cluster.apply(&Command::encode_request(&put).expect("a put has a command"));
    }
}

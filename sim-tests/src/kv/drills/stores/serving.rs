//! Carries out the steps by which a cluster decides whether it may serve.

use std::rc::Rc;
use std::time::Duration;

use carp::Epoch;
use kv_service::admin::map_change::MapChange;
use kv_service::request::Request;
use kv_service::sharding::serving::{Event, Input, Node, State, Step, Verdict};
use kv_service::sharding::steps::REPORT_TIMEOUT;
use kv_service::store::map_order::MapOrder;

use super::cluster::Cluster;
use super::executor::Checked;

/// Nothing wakes a task of the drill.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(100);

impl Cluster {
    pub fn verdict(&self) -> Verdict {
        self.serving.borrow().verdict()
    }

    pub fn state(&self) -> State {
        self.verdict().state
    }

    pub fn speaks(&self) -> bool {
        self.verdict().check_speaking_with(&self.store).is_ok()
    }

    pub fn tell(&self, event: Event) {
        self.serving.borrow_mut().on(event);
    }

    /// Without a record, the directory is new.
    pub fn open_directory(&self) {
        let is_new = self.record.borrow().is_none();
        let record = self.record.borrow().clone().unwrap_or_default();
        self.record.replace(Some(record.clone()));
        self.tell(Event::Started { record, is_new, is_alone: false });
    }

    pub async fn decide_serving(self: Rc<Self>) -> Checked {
        let (world, mut input) = (&self.world, Input::Done(true));
        while self.is_running() {
            let node =
                Node { is_leader: self.elects_until.get() <= world.now(), cluster_id: self.id };
            self.tell(Event::Members(vec![self.address.borrow().clone()]));
            let step = self.serving.borrow_mut().step(world.now(), &self.store.view(), node, input);
            input = match step {
                Step::Wait(pause) => {
                    world.sleep(pause.map_or(PAUSE_MAX, |it| it.min(PAUSE_MAX))).await;
                    Input::Done(true)
                }
                Step::Record(record) => {
                    world.delay().await;
                    let is_stored = world.below(10) != 0;
                    if is_stored {
                        self.record.replace(Some(record));
                    }
                    Input::Done(is_stored)
                }
                Step::CatchUp => {
                    world.delay().await;
                    Input::Done(node.is_leader)
                }
                Step::Survey(members) => {
                    let surveys =
                        members.iter().map(|it| self.survey(it, Epoch(0), REPORT_TIMEOUT));
                    Input::Surveyed(world.executor.join_all(surveys).await)
                }
                Step::FindTwin(urls) => {
                    let mut others = urls.iter().filter_map(|it| world.at(it));
                    Input::Done(others.any(|it| it.id == self.id && !Rc::ptr_eq(&it, &self)))
                }
                Step::Resign(epoch) => {
                    let (cluster, map_json) = (self.name.clone(), MapOrder::Resign(epoch).encode());
                    Input::Done(self.serve(Request::SetMap { cluster, map_json }, 0).await.is_ok())
                }
                Step::FollowNodes { listed, urls } => {
                    let own = self.store.ownership().ok_or("it follows without a map")?;
                    let intent = MapChange::FollowNodes { listed, urls };
                    Input::Done(self.change_map(intent, own.shard_map()).await.is_ok())
                }
            };
        }
        Ok(())
    }
}

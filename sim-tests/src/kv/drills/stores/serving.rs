//! Carries out the steps by which a cluster decides whether it may serve.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use carp::{Epoch, Member};
use kv_service::admin::map_change::MapChange;
use kv_service::internal::serving::{Event, Input, Node, Sight, State, Step, Verdict};
use kv_service::internal::sharding::{Intent, REPORT_TIMEOUT};
use kv_service::sharding::own_urls::Target;

use super::World;
use super::cluster::Cluster;
use super::executor::Checked;

/// Nothing wakes a task of the drill.
const PAUSE_MAX: Duration = Duration::from_millis(100);

impl Cluster {
    pub fn verdict(&self) -> Verdict {
        self.serving.borrow().verdict()
    }

    pub fn state(&self) -> State {
        self.verdict().state
    }

    pub fn speaks(&self) -> bool {
        self.verdict().check_speaking(&self.store).is_ok()
    }

    pub fn tell(&self, event: Event) {
        self.serving.borrow_mut().on(event);
    }

    /// Without a record, the directory is new.
    pub fn open_directory(&self) {
        let is_new = self.record.borrow().is_none();
        let mut record = self.record.borrow().clone().unwrap_or_default();
        record.has_unchecked_slots |= is_new;
        self.record.replace(Some(record.clone()));
        self.tell(Event::Started { record, is_new, is_alone: false });
    }

    pub async fn decide_serving(self: Rc<Self>, world: Rc<World>) -> Checked {
        let mut input = Input::Done(true);
        while self.is_running() {
            let node = Node { is_leader: self.elects_until.get() <= world.now() };
            self.tell(Event::Members(BTreeSet::from([self.address.borrow().clone()])));
            let step = self.serving.borrow_mut().step(world.now(), &self.store.view(), node, input);
            input = match step {
                Step::Wait(pause) => {
                    world.sleep(pause.map_or(PAUSE_MAX, |it| it.min(PAUSE_MAX))).await;
                    Input::Done(true)
                }
                Step::Record(record) => {
                    world.delay().await;
                    let is_stored = self.is_running() && world.below(10) != 0;
                    if is_stored {
                        self.record.replace(Some(record));
                    }
                    Input::Done(is_stored)
                }
                Step::CatchUp => {
                    world.delay().await;
                    Input::Done(node.is_leader)
                }
                Step::AskPeers => Input::Done(false),
                Step::Survey(members) => {
                    let mut findings = Vec::new();
                    for member in &members {
                        findings.push(self.survey(member, Epoch(0), REPORT_TIMEOUT).await);
                    }
                    Input::Surveyed(findings)
                }
                Step::Look(member) => {
                    let sight = self.look_at(&member);
                    world.delay().await;
                    Input::Seen(sight)
                }
                Step::FollowNodes => {
                    let map = self
                        .store
                        .ownership()
                        .ok_or("it follows without a map")?
                        .shard_map()
                        .clone();
                    Input::Done(
                        self.change_map(Intent::Change(MapChange::FollowNodes), &map, false)
                            .await
                            .is_ok(),
                    )
                }
            };
        }
        Ok(())
    }

    fn look_at(self: &Rc<Self>, own: &Member) -> Sight {
        let (targets, is_named) = (self.targets(own), own.urls.contains(&self.address.borrow()));
        let has_other_log = targets.contains(&Target::Rival);
        Sight { targets, names_this_node: is_named, names_a_node: is_named, has_other_log }
    }
}

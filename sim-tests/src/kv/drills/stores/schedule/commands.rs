//! The commands of a schedule. Each runs beside the others, and may stall or die.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use kv_api::failure::Failure;
use kv_service::admin::map_change::MapChange;
use kv_service::sharding::attach::{Heard, Input, Step, Wish};
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::map_order::MapOrder;

use super::Schedule;
use super::judge::Takeover;
use crate::kv::drills::stores::attach::attaching;
use crate::kv::drills::stores::cluster::{Cluster, lost_leader};
use crate::kv::drills::stores::executor::unless;
use crate::observers::marks::CoverageMark;

impl Schedule {
    pub(super) fn begin_change(self: &Rc<Self>, via: &Rc<Cluster>, intent: MapChange) {
        let (schedule, cluster) = (Rc::clone(self), Rc::clone(via));
        via.spawn(async move {
            let Some(own) = cluster.store.ownership() else { return Ok(()) };
            let change = cluster.change_map(intent, own.shard_map());
            unless(schedule.death(4, 80), change).await;
            Ok(())
        });
    }

    /// The operator usually agrees to forget the members that `via` does not reach, and to lose keys.
    pub(super) fn begin_attach(self: &Rc<Self>, via: &Rc<Cluster>, mut new: Vec<Rc<Cluster>>) {
        let world = &self.world;
        new.retain(|it| it.is_running());
        new.sort_by_key(|it| (it.name.clone(), it.id != via.id));
        new.dedup_by_key(|it| it.name.clone());
        let owns = Vec::from_iter(new.iter().chain([via]).filter_map(|it| it.store.ownership()));
        let map = owns.iter().map(|it| it.shard_map()).max_by_key(|it| it.epoch());
        let mut others = map.map(|it| it.members().to_vec()).unwrap_or_default();
        others.retain(|it| new.iter().chain([via]).all(|named| named.name != it.id));
        others.retain(|it| !via.reach(it).is_some_and(|it| it.is_member()) || world.below(20) == 0);
        let (forgets, accepts_data_loss) = (world.below(5) < 3, world.below(4) != 0);
        let forgotten = others.into_iter().filter(|_| forgets).map(|it| it.id).collect();
        let wish = Wish { forgotten, accepts_data_loss, ..attaching(&new) };
        let (schedule, cluster) = (Rc::clone(self), Rc::clone(via));
        via.spawn(async move {
            unless(|| schedule.has_ended.get(), schedule.attach(&cluster, wish, true)).await;
            Ok(())
        });
    }

    /// Tells the judge what the command has heard and ordered.
    pub(super) async fn attach(
        &self,
        via: &Cluster,
        wish: Wish,
        has_faults: bool,
    ) -> Result<(), Failure> {
        let (world, mut takeover) = (&self.world, Takeover::new(&wish));
        let mut command = via.begin_attach(world.operator(), wish);
        loop {
            let step = match command.step() {
                ControlFlow::Continue(step) => step,
                ControlFlow::Break(result) => return result.map(drop),
            };
            let Step::Order(orders, _) = &step else {
                command.carry_out(step).await;
                let Input::Heard(heard) = &command.input else { continue };
                for answer in heard {
                    takeover.has_found_member |= matches!(answer, Heard::Holdings(it, _)
                        if it.is_member && self.judge.borrow().is_present(it.cluster_id));
                }
                continue;
            };
            for (_, name, json) in orders {
                let order = MapOrder::decode(json, LEVEL_MAX).expect("an order can be read");
                self.judge.borrow_mut().on_order(&mut takeover, name, order);
            }
            if !has_faults {
                command.carry_out(step).await;
                continue;
            }
            if world.below(5) == 0 {
                world.sleep(Duration::from_millis(world.below(1500))).await;
            }
            if unless(self.death(8, 12), command.carry_out(step)).await.is_none() {
                world.hit(CoverageMark::AttachDied);
                return Err(lost_leader());
            }
        }
    }

    /// For [`unless`]: in one of `one_in` cases, ends the work within `waits_max` of its waits.
    fn death(&self, one_in: u64, waits_max: u64) -> impl Fn() -> bool {
        let dies = self.world.below(one_in) == 0;
        let waits_left = Cell::new(if dies { self.world.below(waits_max) } else { u64::MAX });
        move || self.has_ended.get() || waits_left.replace(waits_left.get().saturating_sub(1)) == 0
    }
}

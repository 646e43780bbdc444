//! A member loses its disk while it is cut off, and forms a cluster of its own. That cluster takes
//! writes, may gain a learner, and restarts. The first contact has to fence it for good.

use crate::app::App;
use crate::observers::marks::AddedMark;
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::StartFlags;

impl<A: App> World<A> {
    pub(super) fn drill_second_cluster(&mut self) -> Option<()> {
        let founder = *self.rng.pick(&self.members());
        if !self.is_damage_allowed(founder) {
            return Some(());
        }
        let spare = self.plan.machines().find(|it| !self.has_member_data(*it));
        let strays = [&[founder], spare.as_slice()].concat();
        self.cut_off(strays.iter().copied().collect());
        self.invariants.note_damage(founder);
        for machine in &strays {
            self.join_anew(*machine);
            self.hosts[*machine].is_astray = true;
        }
        self.hosts[founder].start_flags = StartFlags::Alone;
        // A call that was on its way may have told the node of its cluster.
        if self.run_until(self.a_while() * 4, |world| world.agree(&strays))? {
            self.write(founder, 3)?;
            self.wait(self.a_while())?;
            if self.rng.coin() {
                self.restart(founder)?;
            }
            self.reconnect();
            let is_fenced = |world: &Self| {
                let driver = world.hosts[founder].driver.as_ref();
                driver.is_some_and(|it| it.is_fenced(world.local_time(founder)))
            };
            self.run_until(self.a_while() * 4, is_fenced)?;
            self.wait(self.a_while())?;
            self.cut_off(strays.iter().copied().collect());
            self.restart(founder)?;
            self.require(is_fenced(self), Rule::I21, || {
                format!("{founder} serves a second cluster")
            })?;
            self.marks.hit_added(AddedMark::FencedAfterRestart);
        }
        strays.iter().for_each(|it| self.join_anew(*it));
        self.kill(spare.as_slice());
        self.reconnect();
        Some(())
    }
}

//! A member loses its disk while it is cut off, and forms a cluster of its own. That cluster takes
//! writes, may gain a learner, and restarts. The first contact has to fence it for good.
//!
//! Or a spare machine forms a cluster alone, and gets the members as its peers afterwards. It has to say so.

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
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
        if let Some(spare) = spare.filter(|_| self.rng.coin()) {
            return self.drill_late_peers(spare);
        }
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
            self.marks.hit(CoverageMark::FencedAfterRestart);
        }
        strays.iter().for_each(|it| self.join_anew(*it));
        self.kill(spare.as_slice());
        self.reconnect();
        Some(())
    }

    fn drill_late_peers(&mut self, stray: Machine) -> Option<()> {
        self.cut_off([stray].into_iter().collect());
        self.join_anew(stray);
        (self.hosts[stray].start_flags, self.hosts[stray].is_astray) = (StartFlags::Alone, true);
        if self.run_until(self.a_while() * 4, |world| world.agree(&[stray]))? {
            self.hosts[stray].start_flags = StartFlags::Peers;
            self.restart(stray)?;
            self.reconnect();
            let lists_member = |world: &Self| {
                let peers = world.hosts[stray]
                    .driver
                    .iter()
                    .flat_map(|it| it.address_and_settings().1.peers);
                let members = Vec::from_iter(
                    world.members().into_iter().filter(|it| world.raft_on(*it).is_some()),
                );
                peers.into_iter().any(|peer| {
                    members.iter().any(|it| *it != stray && it.address() == peer.address)
                })
            };
            // The cluster may still have a member at its address.
            let has_noticed = |world: &Self| {
                let (driver, now) = (world.hosts[stray].driver.as_ref(), world.local_time(stray));
                driver.zip(world.raft_on(stray)).is_none_or(|(driver, raft)| {
                    driver.is_fenced(now)
                        || driver.rivalry(now, &raft.status().membership).is_some()
                })
            };
            if lists_member(self) {
                self.expect("a node has noticed that its peers are another cluster", has_noticed)?;
                self.marks.hit(CoverageMark::PeersWereAnotherCluster);
            }
        }
        self.join_anew(stray);
        self.kill(&[stray]);
        self.reconnect();
        Some(())
    }
}

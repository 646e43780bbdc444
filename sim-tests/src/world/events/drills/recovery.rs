//! The choices of `kv recover`, on images of the disks.

use raft_core::internal::Sources;
use raft_core::internal::trust::DISTRUSTED_FILE;
use raft_core::node::{RecoverError, StoppedNode};

use crate::app::{App, whole_state_digest};
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;

impl<A: App> World<A> {
    /// Wherever the old copy is named, the result is the state of the good disks, which has this digest.
    /// The recovery may refuse only a copy that is not marked, or that it is told to use.
    pub(super) fn check_recovery(
        &mut self,
        good: &[Machine],
        copy: Machine,
        digest: u64,
    ) -> Option<()> {
        let is_marked = self.hosts[copy].disk.contents(DISTRUSTED_FILE).is_some();
        for (place, fills_gaps) in [(0, false), (good.len(), self.rng.coin())] {
            let mut machines = good.to_vec();
            machines.insert(place, copy);
            let result = self.recovered_digest(&machines, fills_gaps);
            let is_right = result.as_ref().map_or(fills_gaps || !is_marked, |it| *it == digest);
            self.require(is_right, Rule::I14, || {
                format!("a recovery from {machines:?} gives {result:?}, and the state was {digest}")
            })?;
        }
        self.marks.hit(CoverageMark::RecoveredBesideOldCopy);
        Some(())
    }

    fn recovered_digest(
        &self,
        machines: &[Machine],
        fills_gaps: bool,
    ) -> Result<u64, RecoverError> {
        let disks = machines.iter().map(|it| &self.hosts[*it].disk);
        let nodes = disks.map(|it| StoppedNode::open(it.handle_for_copy(&it.durable_image())?));
        let (nodes, mut state) = (nodes.collect::<Result<Vec<_>, _>>()?, A::empty_state());
        Sources::of(&nodes)?.remains(fills_gaps)?.restore(&mut state, |_, _| String::new())?;
        Ok(whole_state_digest(&state))
    }
}

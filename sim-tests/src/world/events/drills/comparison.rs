//! Replicas differ, as after a fault of memory. A node has to give way exactly if a majority of the
//! voters answers, for the same entry, with one state that is not its own.

use raft_core::types::Time;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::rules::Rule;
use crate::world::World;

const ROUNDS: usize = 3;

impl<A: App> World<A> {
    pub(super) fn drill_comparison(&mut self) -> Option<()> {
        let (comparer, members) = (A::comparer()?, self.members());
        let command = comparer.command(self.state_on(members[0]))?;
        let membership = self.raft_on(members[0])?.log().membership().clone();
        self.hosts.iter_mut().for_each(|host| host.is_astray = true);
        // For each round and member: its id, the variant of its state, and its fingerprint.
        let (mut rounds, began_at) = (Vec::new(), self.now);
        for _ in 0..ROUNDS {
            let variants =
                Vec::from_iter(members.iter().map(|_| *self.rng.pick(&[0, 0, 0, 1, 1, 2])));
            members
                .iter()
                .zip(&variants)
                .for_each(|(it, n)| comparer.alter(self.state_on(*it), *n));
            let leader = *members.iter().find(|it| self.leadership(**it).is_some())?;
            self.propose_entry(leader, None, command.clone(), Time::NEVER);
            self.wait(super::POLL_INTERVAL)?;
            self.expect("all have compared", |world| world.agree(&members))?;
            // A node that has restarted has lost its alteration.
            if members
                .iter()
                .any(|it| self.hosts[*it].running().is_none_or(|it| began_at < it.started_at))
            {
                return None;
            }
            let results = members.iter().zip(variants).map(|(it, variant)| {
                Some((self.hosts[*it].id, variant, comparer.fingerprint(self.state_on(*it))?))
            });
            rounds.push(results.collect::<Option<Vec<_>>>()?);
        }
        for (round, number) in (0..ROUNDS).flat_map(|it| (0..members.len()).map(move |n| (it, n))) {
            let (me, own_variant, own) = &rounds[round][number];
            let (mut answers, mut votes) = (Vec::new(), [0; 3]);
            // Peers may be silent, behind or ahead.
            let other_round = self.rng.below(ROUNDS as u64 + 1) as usize;
            for peer in (0..members.len()).filter(|it| *it != number) {
                let their_round = if self.rng.below(3) == 0 { other_round } else { round };
                let Some((id, variant, theirs)) = rounds.get(their_round).map(|it| &it[peer])
                else {
                    continue;
                };
                answers.push((*id, theirs.clone()));
                let counts =
                    their_round == round && variant != own_variant && membership.is_voter(*id);
                votes[usize::from(*variant)] += usize::from(counts);
            }
            let is_outvoted = comparer.is_outvoted((*me, own), &membership, &answers);
            let has_majority = votes.iter().any(|it| membership.voters().len() < 2 * it);
            self.require(is_outvoted == has_majority, Rule::I5, || {
                format!("{me} has the votes {votes:?} of {membership} against it; gives way: {is_outvoted}")
            })?;
            if is_outvoted {
                self.marks.hit(CoverageMark::ReplicaOutvoted);
            }
        }
        Some(())
    }
}

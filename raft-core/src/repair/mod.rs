//! Repairs a damaged log or snapshot from the copies of peers, before Raft starts. It needs no leader,
//! and the peers may be damaged too. Nothing here uses a socket or a clock.
//!
//! - Term, vote and last entry come from this node's own disk, or there is no repair.
//! - The log is rebuilt backwards from that entry, down to a good snapshot. It is never cut short: the
//!   node would then vote for a candidate that lacks entries which it has acknowledged.
//! - Nothing is taken from a peer that is distrusted, or contradicts what this disk still proves.
//! - A node that cannot be repaired serves its copies until there is a leader to replace it.

mod copies;
mod message;
mod source;
mod transfer;
pub(crate) mod witness;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub(crate) use self::copies::Copies;
use self::message::ONE_VOTER;
pub use self::message::{Answer, Query};
pub use self::source::Source;
use self::transfer::Transfer;
use crate::bootstrap::address::is_same_address;
use crate::cluster::Settings;
use crate::membership::{MEMBERS_MAX, Membership};
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::meta::DataDir;
use crate::storage::salvage::Salvage;
use crate::storage::snapshot::{FileOwner, SnapshotStore};
use crate::storage::{StorageOptions, rebuild_log, trust};
use crate::types::{ClusterId, Entry, HardState, LogPosition, NodeId, Time};
use crate::write::{RecoveredState, SnapshotMeta};

/// Both double with each round that brings nothing.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);
const DOUBLINGS_MAX: u32 = 4;
/// After this many such rounds in a cluster that has a leader, replacing the node is better.
const ROUNDS_WITH_LEADER_MAX: u32 = 6;
const PEERS_MAX: usize = 2 * MEMBERS_MAX;

/// The repair of one directory. Call [`step`](Repair::step) until it has ended.
pub struct Repair {
    disk: Arc<dyn Disk>,
    cluster: ClusterId,
    snapshots: SnapshotStore,
    options: StorageOptions,
    damage: String,
    recover_command: &'static str,
    /// The error says why this node cannot be repaired.
    log: Result<PartialLog, String>,
    /// Of the newest membership that is readable.
    voter_count: usize,
    /// Whether that makes this node one of several voters.
    votes_with_others: bool,
    own_address: String,
    peers: Vec<String>,
    /// Until when a node that knows no peer waits to be contacted.
    alone_until: Time,
    round: Round,
    fruitless_rounds: u32,
    rounds_with_leader: u32,
    /// Who has not answered in the last round, and why.
    silent: Vec<String>,
}

/// What the caller has to do.
#[derive(Debug)]
pub enum Step {
    /// Have the [`Source`] at this address answer the query, within the timeout. Then call
    /// [`Repair::on_answer`].
    Ask(String, Bytes, Duration),
    /// Step again at this time.
    Wait(Time),
    /// Open the directory again. The text says what was done.
    Repaired(String),
    /// Only a new node can take this one's place, for this reason.
    Replace(String),
}

struct PartialLog {
    hard_state: HardState,
    copies: Copies,
    /// The end of the log, the last entry first.
    entries: Vec<Entry>,
    /// The position before `entries`.
    missing: LogPosition,
    /// The newest intact snapshot in the directory.
    snapshot: Option<SnapshotMeta>,
    /// Those of the directory's snapshots, intact or not.
    memberships: Vec<(LogPosition, Membership)>,
}

/// Asks every peer for the missing entry, and then tries the snapshots that cover it.
#[derive(Default)]
struct Round {
    begins_at: Time,
    asked_count: usize,
    offers: VecDeque<(String, SnapshotMeta)>,
    transfer: Option<Transfer>,
    has_leader: bool,
    silent: Vec<String>,
}

impl Repair {
    /// Reads a directory whose storage has failed to open with `damage`.
    pub fn begin(
        dir: &DataDir,
        damage: &StorageError,
        options: StorageOptions,
        (own_address, settings): (String, Settings),
        now: Time,
    ) -> Result<Repair, StorageError> {
        let (disk, cluster) = (dir.disk(), dir.meta().cluster.expect("only a member has a log"));
        let owner = FileOwner { cluster, node: dir.meta().node_id };
        let snapshots = SnapshotStore::open_read_only(Arc::clone(disk), owner);
        snapshots.check_owners_and_formats()?;
        let (mut snapshot, mut memberships) = (None, Vec::new());
        for position in snapshots.list()?.into_iter().rev() {
            memberships.extend(snapshots.meta(position).map(|meta| (position, meta.membership)));
            if snapshot.is_none() {
                snapshot = unless_damaged(snapshots.verify(position))?;
            }
        }
        let (salvage, mut copies) = (Salvage::of_log(&**disk, owner)?, Copies::default());
        let end = salvage.end();
        copies.add(salvage.copies);
        copies.add_proofs(salvage.proofs);
        memberships.extend(salvage.membership);
        let known =
            copies.memberships().take(2).chain(memberships.iter().map(|(at, it)| (*at, it)));
        let known = Vec::from_iter(known);
        let newest = known.iter().max_by_key(|it| it.0).map(|it| it.1);
        let voter_count = newest.map_or(0, |it| it.voters().len());
        let votes_with_others =
            1 < voter_count && newest.is_some_and(|it| it.is_voter(owner.node) && !it.is_joint());
        let members =
            known.iter().flat_map(|it| it.1.members()).filter(|(id, _)| *id != owner.node);
        let configured = settings.peers.iter().chain(&settings.join).map(|it| &it.address);
        let addresses =
            Vec::from_iter(members.map(|(_, it)| &it.address).chain(configured).cloned());
        let log = match (end, unless_damaged(trust::check(&**disk))?) {
            (_, None) => Err("it must not vote again".to_owned()),
            (None, _) => {
                Err("the end of its log is unreadable, and may have held a vote".to_owned())
            }
            (Some((hard_state, missing)), _) => Ok(PartialLog {
                hard_state,
                copies,
                entries: Vec::new(),
                missing,
                snapshot,
                memberships,
            }),
        };
        let mut repair = Repair {
            disk: Arc::clone(disk),
            cluster,
            snapshots,
            options,
            damage: damage.message_without_advice(),
            recover_command: settings.option_names.recover_command,
            log,
            voter_count,
            votes_with_others,
            own_address,
            peers: Vec::new(),
            alone_until: now + settings.formation_delay,
            round: Round::default(),
            fruitless_rounds: 0,
            rounds_with_leader: 0,
            silent: Vec::new(),
        };
        addresses.into_iter().for_each(|address| repair.add_peer(address));
        log::error!("{}", repair.damage);
        Ok(repair)
    }

    /// Adds the address of a node that may be a member.
    pub fn add_peer(&mut self, address: String) {
        let is_known =
            self.peers.iter().chain([&self.own_address]).any(|it| is_same_address(it, &address));
        if self.peers.len() < PEERS_MAX && !is_known {
            self.peers.push(address);
        }
    }

    /// Decides what is next. Writes the new log once nothing is missing.
    pub fn step(&mut self, now: Time) -> Result<Step, StorageError> {
        if let Some(log) = self.log.as_mut().ok().and_then(PartialLog::take_if_whole) {
            let last = log.last_position();
            rebuild_log(&self.disk, &self.snapshots, &self.options, log)?;
            return Ok(Step::Repaired(format!(
                "{}; repaired: the log up to entry {last} was written anew from good copies",
                self.damage
            )));
        }
        if now < self.round.begins_at {
            return Ok(Step::Wait(self.round.begins_at));
        }
        let (round, factor) = (&mut self.round, 1 << self.fruitless_rounds.min(DOUBLINGS_MAX));
        let request = match (&mut self.log, self.peers.get(round.asked_count), &mut round.transfer)
        {
            (Ok(log), _, Some(transfer)) => {
                let request = transfer.next_query();
                if request.is_none() && transfer.finish()? {
                    log.snapshot = Some(transfer.meta.clone());
                }
                request
            }
            (Ok(log), Some(peer), _) => Some((peer.clone(), Query::Entries(log.missing))),
            (Err(_), Some(peer), _) if !round.has_leader => Some((peer.clone(), Query::Leader)),
            _ => {
                let Some(offer) = round.offers.pop_front() else {
                    return Ok(self.end_round(now, FIRST_PAUSE * factor));
                };
                round
                    .transfer
                    .insert(Transfer::begin(&self.disk, &self.snapshots, offer, &self.peers)?)
                    .next_query()
            }
        };
        let Some((address, query)) = request else {
            round.transfer = None;
            return self.step(now);
        };
        Ok(Step::Ask(address, query.encode(self.cluster), FIRST_TIMEOUT * factor))
    }

    /// Takes the result of [`Step::Ask`].
    pub fn on_answer(&mut self, answer: Result<Bytes, String>) -> Result<(), StorageError> {
        let answer = answer.and_then(|it| Answer::decode(&it).map_err(|why| why.to_string()));
        if let Some(transfer) = &mut self.round.transfer {
            return transfer.on_answer(answer.ok().map(|it| it.chunk));
        }
        let number = self.round.asked_count;
        let peer = self.peers[number].clone();
        self.round.asked_count += 1;
        let answer = answer.and_then(|answer| self.screen(answer));
        let answer = answer.map_err(|why| self.round.silent.push(format!("{peer} ({why})")));
        let Answer { has_leader, addresses, snapshots, copies, .. } = answer.unwrap_or_default();
        self.round.has_leader |= has_leader;
        addresses.into_iter().for_each(|address| self.add_peer(address));
        let Ok(log) = &mut self.log else { return Ok(()) };
        log.copies.add(copies);
        if log.extend() {
            self.peers[..=number].rotate_right(1);
            (self.round, self.rounds_with_leader) = (Round::default(), 0);
        } else {
            let covering =
                snapshots.into_iter().filter(|it| log.missing.index <= it.position.index);
            self.round.offers.extend(covering.map(|meta| (peer.clone(), meta)));
        }
        Ok(())
    }

    /// What is damaged, what is missing, and what an operator can do.
    pub fn explain(&self) -> String {
        let silent = match self.silent.is_empty() {
            true => String::new(),
            false => format!(" Start the members that do not answer: {}.", self.silent.join(", ")),
        };
        format!(
            "{}; {}.{silent} If the others elect no leader, stop all nodes and see {}",
            self.damage,
            self.obstacle(),
            self.recover_command
        )
    }

    /// The peer may be an old copy that leads alone, and that nobody has noticed yet. It must neither
    /// repair nor replace this node.
    fn screen(&self, answer: Answer) -> Result<Answer, String> {
        let is_alone =
            answer.addresses.len() == 1 || self.votes_with_others && answer.chunk == ONE_VOTER;
        // A cluster cannot shrink below three without the vote of each voter that stays.
        let has_leader = answer.has_leader
            && !is_alone
            && !(1..self.voter_count.clamp(2, 3)).contains(&answer.addresses.len());
        let me = self.snapshots.owner().node;
        let is_other_history = is_alone
            || self.log.as_ref().is_ok_and(|log| {
                log.copies.contradiction(&answer.copies, &[]).is_some()
                    || answer.snapshots.first().is_some_and(|it| log.has_lost_voters(me, it))
            });
        match (is_other_history, has_leader) {
            (false, _) => Ok(Answer { has_leader, ..answer }),
            (true, true) => Ok(Answer { copies: Vec::new(), snapshots: Vec::new(), ..answer }),
            (true, false) => Err("it is an old copy, or has removed this node".to_owned()),
        }
    }

    fn obstacle(&self) -> String {
        match &self.log {
            Ok(log) => format!(
                "no good copy of entry {}, or of a later snapshot with its values, has been found",
                log.missing
            ),
            Err(why) => format!("this node cannot be repaired, because {why}"),
        }
    }

    fn end_round(&mut self, now: Time, pause: Duration) -> Step {
        self.fruitless_rounds = self.fruitless_rounds.saturating_add(1);
        self.rounds_with_leader =
            if self.round.has_leader { self.rounds_with_leader + 1 } else { 0 };
        let rounds_max = if self.log.is_ok() { ROUNDS_WITH_LEADER_MAX } else { 1 };
        if rounds_max <= self.rounds_with_leader || self.peers.is_empty() && self.alone_until <= now
        {
            return Step::Replace(self.obstacle());
        }
        let begins_at = now + if self.peers.is_empty() { FIRST_PAUSE } else { pause };
        self.silent =
            std::mem::replace(&mut self.round, Round { begins_at, ..Round::default() }).silent;
        if self.fruitless_rounds % 16 == DOUBLINGS_MAX && !self.peers.is_empty() {
            log::warn!("{}", self.explain());
        }
        Step::Wait(begins_at)
    }
}

impl PartialLog {
    fn base(&self) -> LogPosition {
        self.snapshot.as_ref().map_or(LogPosition::ORIGIN, |meta| meta.position)
    }

    /// Whether this snapshot has another node as its only voter, although `me` voted before it.
    fn has_lost_voters(&self, me: NodeId, meta: &SnapshotMeta) -> bool {
        let known =
            self.copies.memberships().chain(self.memberships.iter().map(|(at, it)| (*at, it)));
        let before = known.filter(|(at, _)| at.index <= meta.position.index).max_by_key(|it| it.0);
        meta.membership.voters().len() == 1
            && !meta.membership.is_voter(me)
            && before.is_some_and(|(_, it)| it.is_voter(me) && !it.is_joint())
    }

    /// Goes back as far as the copies reach. Returns whether they have helped.
    fn extend(&mut self) -> bool {
        let (count_before, base) = (self.entries.len(), self.base());
        let follows_base = |it: LogPosition| (it.index, it.term) == (base.index.next(), base.term);
        while base.index < self.missing.index
            && let Some(entry) = self.copies.entry(self.missing)
            && let Some(before) =
                self.copies.before(self.missing).or(follows_base(self.missing).then_some(base))
        {
            self.entries.push(entry);
            self.missing = before;
        }
        count_before < self.entries.len()
    }

    fn take_if_whole(&mut self) -> Option<RecoveredState> {
        self.extend();
        let base = self.base();
        if base.index < self.missing.index {
            return None;
        }
        // A snapshot is committed. So entries that do not continue it never will be (thesis 5.1).
        let continues = base == self.missing || self.entries.iter().any(|it| it.position == base);
        let entries =
            self.entries.drain(..).rev().filter(|it| continues && base.index < it.index());
        // As when a leader sends the snapshot. This node knows that it has not voted in that term.
        let later_term =
            (self.hard_state.term < base.term).then_some(HardState { term: base.term, vote: None });
        Some(RecoveredState {
            hard_state: later_term.unwrap_or(self.hard_state),
            snapshot: self.snapshot.clone(),
            log_start: base,
            entries: entries.collect(),
        })
    }
}

fn unless_damaged<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    result.map(Some).or_else(|error| if error.is_damage() { Ok(None) } else { Err(error) })
}

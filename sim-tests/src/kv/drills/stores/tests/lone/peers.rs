//! The tests play the node's peers: confused ones, very many former ones, and one with another history.

use std::collections::BTreeMap;

use kv_service::store::shared::SharedStore;
use raft_core::cluster::Settings;
use raft_core::internal::repair::{Repair, Source, Step};
use raft_core::internal::{Acknowledged, Notice};
use raft_core::membership::{MEMBERS_MAX, Member, Membership};
use raft_core::message::{Body, Message, Side};
use raft_core::node::form;
use raft_core::replica::Input;
use raft_core::types::{LogPosition, NodeId, Term, Time};

use super::{Checked, Directory, Node, OPTIONS, restored, text};

#[test]
fn a_malformed_or_misaddressed_notice_is_counted_and_not_answered() -> Checked {
    let (dir, _) = &restored()?;
    let (mut node, question) = (dir.start()?, Notice::Question.encode());
    let malformed = Body::Side(Side("?".into()));
    for (from, to, body) in [(2, 1, malformed), (2, 3, question.clone()), (1, 1, question)] {
        node.step(Input::Receive(Message { to: NodeId(to), ..message(from, 0, body) }));
    }
    ensure_matches!("a bad notice", node.replica.take_work().send[..], []);
    ensure_matches!("counting bad notices", node.replica.raft().status().dropped_messages, 3);
    Ok(())
}

#[test]
fn beyond_a_limit_former_members_that_have_answered_are_asked_again() -> Checked {
    let (dir, _) = &restored()?;
    let mut node = dir.start()?;
    let question_id = |node: &mut Node| -> Checked<Option<u64>> {
        Ok(node.ask()?.iter().find(|it| matches!(it.1, Notice::Question)).map(|it| it.0))
    };
    let id = question_id(&mut node)?.ok_or("a stranger is not asked")?;
    let log = Some((LogPosition::ORIGIN, Vec::new()));
    let table = Notice::Table { acknowledged: Acknowledged::default(), is_leader: false, log };
    let limit = 4 * MEMBERS_MAX as u64;
    for (first, last) in [(2, limit), (limit + 1, limit + 1)] {
        (first..=last)
            .for_each(|from| node.step(Input::Receive(message(from, id, table.encode()))));
        let is_asked = question_id(&mut node)?.is_some();
        ensure!(is_asked == (limit < last), "the first of {last} answers is misjudged");
    }
    Ok(())
}

/// The ids in a notice fall where the two sets of voters meet, also if all new voters have the lower ones.
#[test]
fn a_notice_keeps_old_and_new_voters_apart() -> Checked {
    let dir = Directory::default();
    let (voters, outgoing) = ([1, 2].map(NodeId).into(), [NodeId(3)].into());
    let joint = Membership::new(three_members(), voters, outgoing, BTreeMap::new())
        .ok_or("it is invalid")?;
    form(&mut dir.lock().map_err(text)?, &joint, &OPTIONS).map_err(text)?;
    ensure_matches!(
        "a question during a change of voters",
        dir.load(SharedStore::new()).map_err(text)?.ask()?[..],
        [(_, Notice::Table { log: Some((_, voters)), .. }), (_, Notice::Question)]
            if *voters == [3, 1, 2].map(NodeId)
    );
    Ok(())
}

/// A leader has the damaged entry. If the one before it differs, the node is replaced, and not repaired.
#[test]
fn a_repair_trusts_neither_another_history_nor_a_stopped_lone_copy() -> Checked {
    let (original, _) = &restored()?;
    let with_values = |bytes: [u8; 3]| -> Checked<(Directory, Node)> {
        let dir = original.copy();
        let mut node = dir.start()?;
        bytes.into_iter().try_for_each(|it| node.put(101, vec![it; 200].into()))?;
        Ok((dir, node))
    };
    let (damaged, _) = with_values([11, 12, 13])?;
    damaged.rot_in("wal/", 12)?;
    let same = repair(&damaged.copy(), with_values([11, 12, 13])?, true)?;
    let other = repair(&damaged.copy(), with_values([21, 12, 13])?, true)?;
    ensure_matches!(
        "repairing from two histories",
        (same, other),
        (Step::Repaired(_), Step::Replace(_))
    );
    let stopped = repair(&damaged.copy(), with_values([11, 12, 13])?, false);
    ensure!(stopped.is_err_and(|why| why.contains("old copy")), "a stopped lone copy is trusted");
    Ok(())
}

/// Returns the last step. The peer is alone by its disk, but one of three while it runs.
fn repair(dir: &Directory, (peer_dir, peer): (Directory, Node), runs: bool) -> Checked<Step> {
    let (source, mut status) =
        (Source::new(peer_dir.open().map_err(text)?), peer.replica.raft().status());
    status.membership = Membership::of_voters(three_members());
    let damage = dir.load(SharedStore::new()).err().ok_or("a damaged node starts")?;
    let (locked, mut now) = (dir.lock().map_err(text)?, Time(0));
    let settings = ("n1:1".into(), Settings::default());
    let mut repair = Repair::begin(&locked, &damage, OPTIONS, settings, now).map_err(text)?;
    repair.add_peer("n2:1".into());
    for _ in 0..100 {
        match repair.step(now).map_err(text)? {
            Step::Ask(_, query, _) => {
                repair.on_answer(source.answer(&query, runs.then_some(&status))).map_err(text)?
            }
            Step::Wait(until) => now = until,
            end => return Ok(end),
        }
    }
    Err(format!("a repair does not end: {}", repair.explain()))
}

impl Node {
    /// The notices, with their ids, that follow a question of node 2.
    fn ask(&mut self) -> Checked<Vec<(u64, Notice)>> {
        self.idle()?;
        self.step(Input::Receive(message(2, 0, Notice::Question.encode())));
        let notice = |it: &Message| Some((it.id, Notice::decode(&it.body)?));
        Ok(self.replica.take_work().send.iter().filter_map(notice).collect())
    }
}

fn message(from: u64, id: u64, body: Body) -> Message {
    Message { from: NodeId(from), to: NodeId(1), term: Term(1), id, body }
}

fn three_members() -> BTreeMap<NodeId, Member> {
    let member = |id| Member { name: format!("n{id}"), address: format!("n{id}:1") };
    (1..=3).map(|id| (NodeId(id), member(id))).collect()
}

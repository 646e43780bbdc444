//! The state machine fails or does not fit its directory, queues fill, and the node stops. Everybody who waits
//! gets an answer, and none claims more than the node knows.

use bytes::Bytes;
use kv_service::store::command::Reply;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;
use raft_core::consensus::event::ProposalRefusal::{Busy, NotLeader, Stopped};
use raft_core::consensus::event::{ReadRefusal, TransferFailure};
use raft_core::internal::{BatchResult, ReadKind, Retry, SubmissionId, Submissions, Update};
use raft_core::node::{OpenError, RecoverError, form_with_state};
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
use raft_core::replica::{Input, SnapshotFailure};
use raft_core::state_machine::{
    Malformed, RestoreStep, SnapshotSource, StateMachine, fallible_source,
};
use raft_core::types::{
    AdminRequestId, Index, LogPosition, NodeId, ProposalId, ReadId, Term, Time,
};

use super::recovery::LAST;
use super::{Checked, Directory, OPTIONS, WAITING_MAX, membership, plain_and_encrypted, text};

/// A state that has kept itself on disk up to [`LAST`], and whose snapshots fail.
struct Stray {
    panics: bool,
}

impl StateMachine for Stray {
    type Reply = ();

    fn apply(&mut self, _: LogPosition, _: &Bytes) {}

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        fallible_source([self.panics].into_iter().map(|panics| match panics {
            true => std::panic::resume_unwind(Box::new("it is broken")),
            false => Err("it is broken"),
        }))
    }

    fn restore(&mut self, _: RestoreStep) -> Result<(), Malformed> {
        Ok(())
    }

    fn cluster_level_max(&self) -> u32 {
        LEVEL_MAX
    }

    fn applied_position(&self) -> Option<LogPosition> {
        Some(LAST)
    }
}

#[test]
fn an_unknown_command_ends_the_node_with_an_unknown_outcome() -> Checked {
    plain_and_encrypted(|dir, _| {
        let mut node = dir.start()?;
        let applied = node.replica.applied();
        node.propose(1, vec![0xee; 9].into());
        let work = node.run_until("an unknown command ends it", |it, _| it.replica.has_ended())?;
        ensure_matches!(
            "an unknown command",
            work.proposal_outcomes[..],
            [(_, Outcome::Unknown(_))]
        );
        ensure!(node.replica.applied() == applied, "an unknown command counts as applied");
        let appended = node.replica.append_command(node.now, ProposalId(2), "late".into(), None);
        ensure_matches!("a command after the end", appended, Err(Stopped));
        node.replica.read(node.now, ReadId(1), ReadKind::Barrier, Time::NEVER);
        let results = node.replica.take_work().read_results;
        ensure_matches!("a read after the end", results[..], [(_, Err(ReadRefusal::Stopped))]);
        Ok(())
    })
}

#[test]
fn too_new_a_snapshot_or_a_failure_of_the_awaited_piece_ends_the_node() -> Checked {
    plain_and_encrypted(|dir, _| {
        dir.load(SharedStore::up_to_level(0))
            .map_err(text)?
            .run_until("too new a snapshot ends it", |it, work| {
                it.replica.has_ended() && work.restore_error.is_some()
            })?;
        let mut node = dir.load(SharedStore::new()).map_err(text)?;
        let request = node.replica.take_work().restore_piece_request.ok_or("no restore begins")?;
        let own = request.meta.position;
        for (snapshot, number, is_awaited) in [(LAST, 0, false), (own, 1, false), (own, 0, true)] {
            node.step(Input::RestorePiece { snapshot, number, piece: Err("unreadable".into()) });
            let effects =
                [node.replica.has_ended(), node.replica.take_work().restore_error.is_some()];
            ensure!(
                effects == [is_awaited; 2],
                "the failed piece {number} of {snapshot} is misjudged"
            );
        }
        Ok(())
    })
}

#[test]
fn a_state_that_is_ahead_of_the_log_or_has_no_snapshot_is_refused() -> Checked {
    plain_and_encrypted(|dir, _| {
        let result = dir.stopped()?.restore(&mut Stray { panics: false });
        ensure_matches!("a recovery into a used state", result, Err(RecoverError::Restore(_)));
        let node = dir.load(Stray { panics: false }).map_err(text)?;
        ensure!(node.replica.has_ended(), "a node runs with a state that is ahead of its log");
        for panics in [false, true] {
            let mut new = Directory::default().lock().map_err(text)?;
            let result =
                form_with_state(&mut new, &membership(), LAST, &Stray { panics }, &OPTIONS);
            ensure_matches!(
                "a failed first snapshot",
                (result, new.meta().cluster),
                (Err(OpenError::Failed(why)), None) if text(why).contains("it is broken")
            );
        }
        Ok(())
    })
}

#[test]
fn a_stop_answers_everybody_who_waits() -> Checked {
    plain_and_encrypted(|dir, _| {
        let (mut node, id) = (dir.start()?, AdminRequestId(1));
        node.step(Input::SnapshotNow { id });
        node.pass().map_err(text)?;
        node.replica.limit_log(1000);
        // The first fills the log, and the last finds the queue full.
        node.propose(0, vec![0; 1000].into());
        let last = WAITING_MAX as u64 + 1;
        (1..=last).for_each(|it| node.propose(it, "waits".into()));
        node.step(Input::Transfer { id, to: None });
        node.step(Input::Stop);

        let mut work = node.replica.take_work();
        work.proposal_outcomes.sort_by_key(|(id, _)| id.0);
        let outcomes = Vec::from_iter(work.proposal_outcomes.into_iter().map(|it| it.1));
        let mut due = vec![Outcome::Unknown(UnknownOutcomeCause::Stopped)];
        due.extend([Stopped; WAITING_MAX].into_iter().chain([Busy]).map(Outcome::Refused));
        ensure!(outcomes == due, "a stop under load gives {outcomes:?}");
        ensure_matches!(
            "a stopped snapshot",
            work.snapshot_results[..],
            [(_, Err(SnapshotFailure::Stopped))]
        );
        ensure_matches!(
            "a stopped transfer",
            work.transfer_results[..],
            [(_, Err(TransferFailure::Stopped))]
        );
        Ok(())
    })
}

/// A command's reply is pushed out before the leader names its position. It must not be sent again.
#[test]
fn a_command_whose_reply_is_missed_has_an_unknown_outcome() -> Checked {
    plain_and_encrypted(|dir, _| {
        let (mut node, mut queue) = (dir.start()?, Submissions::new(1, 1));
        queue.add(SubmissionId(0), "once".into(), Retry::IfNotApplied, Time::NEVER);
        queue.next_batch(node.now, Some(NodeId(2)));
        let at = |index| LogPosition::new(Index(index), Term(1));
        let outcomes =
            (0..=1 << 16).map(|it| Outcome::Applied { at: at(1 + it), reply: Reply::Checkpoint });
        queue.record_pass(&mut node.replica, outcomes);
        queue.finish_batch(node.now, BatchResult::Answered(vec![Ok(at(1))]));
        ensure_matches!("a missed reply", queue.take_updates()[..], [.., (_, Update::Unknown(_))]);
        Ok(())
    })
}

/// Two commands fill a batch. The first batch cannot be sent, and the second gets one position for both.
#[test]
fn only_unsent_commands_count_as_not_applied() -> Checked {
    let (mut queue, command) = (Submissions::<()>::new(9, u64::MAX), Bytes::from(vec![0; 1 << 19]));
    (0..4).for_each(|it| {
        queue.add(SubmissionId(it), command.clone(), Retry::IfNotApplied, Time::NEVER)
    });
    let leader = Some(NodeId(2));
    for result in [BatchResult::Unsendable, BatchResult::Answered(vec![Ok(LAST); 2])] {
        let count = queue.next_batch(Time(0), leader).map(|it| it.commands.len());
        ensure_matches!("a batch of 1 MiB", count, Some(2));
        queue.finish_batch(Time(0), result);
    }
    queue.end(UnknownOutcomeCause::Stopped);
    queue.add(SubmissionId(4), command, Retry::IfNotApplied, Time::NEVER);
    let ends = Vec::from_iter(queue.take_updates().into_iter().filter_map(|(_, it)| match it {
        Update::NotApplied(refusal) => Some(Some(refusal)),
        Update::Unknown(_) => Some(None),
        _ => None,
    }));
    let unsent = Some(NotLeader { leader });
    ensure!(ends == [unsent, unsent, None, None, Some(Stopped)], "commands end with {ends:?}");
    Ok(())
}

//! The repair of one log from a peer: for damage at every place, and a crash after every operation.

use raft_core::cluster::Settings;
use raft_core::config::Config;
use raft_core::consensus::event::Status;
use raft_core::internal::Notice;
use raft_core::internal::format::{PAGE, SECTOR};
use raft_core::internal::repair::{self, Repair, Source};
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::message::Message;
use raft_core::replica::{Input, Replica};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::{Crash, SimulatedDisk};
use raft_core::types::{Index, NodeId, Payload, Term, Time};
use raft_core::write::{RecoveredState, Write};

use crate::node_support::CommandList;
use crate::wal_support::*;

/// A log of several segments with a truncation and two votes. Its last batch has only the last vote.
pub fn sample_disk() -> SimulatedDisk {
    let disk = formed_disk();
    meta().store(&*stored::open_node_disk(&disk).unwrap()).unwrap();
    let (mut storage, _) = open_storage(&disk).unwrap();
    let replacing = Write {
        hard_state: Some(voted_in_term(2)),
        truncate_from: Some(Index(4)),
        ..append_write(3, 2, 4, 5, 40)
    };
    let growing = membership_write(2, 13, &Membership::of_voters(three_members()));
    let writes = [append_write(1, 1, 2, 3, 600), append_write(2, 1, 4, 6, 40), replacing]
        .into_iter()
        .chain((6..13).map(|index| append_write(index, 2, index, index, 30)))
        .chain([growing, Write { hard_state: Some(voted_in_term(3)), ..empty_write(14) }]);
    writes.for_each(|write| _ = storage.write(&[write]).unwrap());
    storage.append_empty_batch().unwrap();
    disk.durable_image()
}

fn membership_write(term: u64, index: u64, membership: &Membership) -> Write {
    let mut write = append_write(index, term, index, index, 1);
    write.entries[0].payload = Payload::Membership(membership.clone());
    write
}

fn three_members() -> [(NodeId, Member); 3] {
    [NodeId(1), NodeId(2), NODE].map(|id| {
        (id, Member { name: format!("node{}", id.0), address: format!("localhost:{}", id.0) })
    })
}

/// `None` if the repair has to wait.
pub fn open_or_repair(
    disk: &SimulatedDisk,
    peer: &SimulatedDisk,
) -> Result<Option<RecoveredState>, StorageError> {
    open_or_repair_beside(disk, peer, None)
}

fn open_or_repair_beside(
    disk: &SimulatedDisk,
    peer: &SimulatedDisk,
    status: Option<&Status>,
) -> Result<Option<RecoveredState>, StorageError> {
    let damage = match open_storage(disk) {
        Err(error) if error.is_damage() => error,
        result => return result.map(|it| Some(it.1)),
    };
    let dir = DataDir::open(stored::open_node_disk(disk)?, None, 0)?;
    let mut repair =
        Repair::begin(&dir, &damage, options(99), (String::new(), Settings::default()), Time(0))?;
    repair.add_peer("peer:1".to_owned());
    let source = Source::new(stored::open_node_disk(peer)?);
    loop {
        match repair.step(Time(0))? {
            repair::Step::Ask(_, query, _) => repair.on_answer(source.answer(&query, status))?,
            repair::Step::Wait(_) | repair::Step::Replace(_) => return Ok(None),
            repair::Step::Repaired(_) => return open_storage(disk).map(|it| Some(it.1)),
        }
    }
}

/// The offsets of the bytes of the log that are not zero.
fn used_bytes(disk: &SimulatedDisk) -> Vec<(String, usize)> {
    let logs = all_files(disk).into_iter().filter(|(path, _)| path.ends_with(".log"));
    logs.flat_map(|(path, bytes)| {
        (0..bytes.len()).filter(move |at| bytes[*at] != 0).map(move |at| (path.clone(), at))
    })
    .collect()
}

#[test]
fn damage_before_the_last_batch_is_repaired_and_no_damage_changes_the_state() {
    let intact = sample_disk();
    let (expected, places) =
        (open_storage(&intact.durable_image()).unwrap().1, used_bytes(&intact));
    let (tail, end) = places.last().unwrap().clone();
    let (last_batch, mut refusals) = ((tail, end / PAGE * PAGE - PAGE), 0);
    for place @ (path, offset) in places.iter().step_by(3) {
        for is_flip in [true, false] {
            let disk = intact.durable_image();
            match is_flip {
                true => disk.flip_bit(path, (8 * offset + offset % 8) as u64),
                false => disk.overwrite(path, (offset / SECTOR * SECTOR) as u64, &[0; SECTOR]),
            }
            let files = all_files(&disk);
            match open_or_repair(&disk, &intact).unwrap() {
                Some(recovered) => assert!(recovered == expected, "{place:?}"),
                None => {
                    assert!(last_batch <= *place && all_files(&disk) == files, "{place:?}");
                    refusals += 1;
                }
            }
        }
    }
    assert!(0 < refusals, "the last vote cannot come from a peer");
}

#[test]
fn an_entry_without_a_good_copy_is_never_cut_off() {
    let disk = sample_disk();
    let (path, offset) = &used_bytes(&disk)[500];
    disk.flip_bit(path, 8 * *offset as u64);
    assert_eq!(open_or_repair(&disk, &disk.durable_image()).unwrap(), None);
}

#[test]
fn a_repair_survives_a_power_loss_after_every_operation() {
    let intact = sample_disk();
    let expected = Some(open_storage(&intact.durable_image()).unwrap().1);
    let (path, offset) = &used_bytes(&intact)[500];
    for operations in 0.. {
        let disk = intact.durable_image();
        disk.flip_bit(path, 8 * *offset as u64);
        disk.stop_after_ops(Some(operations));
        if open_or_repair(&disk, &intact).is_ok() {
            return assert!(disk.paths().contains(&format!("{path}.damaged")));
        }
        disk.stop_after_ops(None);
        disk.crash(Crash::Process);
        for (_, image) in disk.crash_images() {
            assert!(open_or_repair(&image, &intact).unwrap() == expected, "after {operations}");
        }
    }
}

#[test]
fn late_evidence_counts_although_the_old_copy_has_led_since() {
    let recovered = open_storage(&formed_disk()).unwrap().1;
    let mut replica =
        Replica::new(Config::new(NODE), recovered, CommandList::default(), 9, Time(0));
    replica.keep_acknowledged(None);
    replica.step(Time(0), Input::Wake);
    while let Some(write) = replica.take_work().write {
        replica.step(Time(0), Input::Persisted(write.id));
    }
    assert_eq!(replica.raft().log().last(), at(2, 2));
    for (index, is_lost) in [(1, false), (2, true)] {
        let acknowledged = serde_json::from_str(&format!(r#"{{"7": [{index}, 1]}}"#)).unwrap();
        let body = Notice::Table { acknowledged, is_leader: false, log: None }.encode();
        replica.step(
            Time(0),
            Input::Receive(Message { from: NodeId(8), to: NODE, term: Term(1), id: 0, body }),
        );
        assert_eq!(replica.rollback_evidence().is_some(), is_lost);
    }
}

#[test]
fn a_copy_must_match_the_checksum_of_the_damaged_record() {
    // The logs differ in entry 2 alone.
    let [intact, other] = [b"the true command", b"a forged command"].map(|command| {
        let (disk, mut write) = (formed_disk(), append_write(1, 1, 2, 2, 1));
        meta().store(&*disk.start_process()).unwrap();
        write.entries[0].payload = Payload::Command(command[..].into());
        let (mut storage, _) = open_storage(&disk).unwrap();
        for write in [write, membership_write(1, 3, &Membership::of_voters(three_members()))] {
            storage.write(&[write]).unwrap();
        }
        disk.durable_image()
    });
    let disk = intact.durable_image();
    for (path, bytes) in all_files(&disk) {
        let offset = bytes.windows(8).position(|it| it == b"the true");
        offset.inspect(|offset| disk.flip_bit(&path, 8 * *offset as u64));
    }
    assert_eq!(open_or_repair(&disk, &other).unwrap(), None);
    assert_eq!(open_or_repair(&disk, &intact).unwrap(), Some(open_storage(&intact).unwrap().1));
}

#[test]
fn a_voter_takes_nothing_from_a_peer_that_knows_only_one_voter() {
    let members = three_members();
    let three = Membership::of_voters(members.clone());
    let learners = [NodeId(2), NODE].map(|id| (id, LearnerGoal::Voter));
    let one =
        Membership::new(members.into(), [NodeId(1)].into(), [].into(), learners.into()).unwrap();
    let disk_with = |memberships: &[&Membership]| {
        let disk = sample_disk();
        for (index, membership) in (14..).zip(memberships) {
            let write = membership_write(3, index, membership);
            open_storage(&disk).unwrap().0.write(&[write]).unwrap();
        }
        disk.durable_image()
    };
    for (ours, theirs, is_repaired) in [
        (&three, &three, true),
        (&one, &one, true),
        (&three, &one, false),
        (&one, &membership(), false),
    ] {
        let intact = disk_with(&[ours, theirs]);
        let recovered = open_storage(&intact.durable_image()).unwrap().1;
        let peer = Replica::new(Config::new(NODE), recovered, CommandList::default(), 9, Time(0));
        for status in [Some(&peer.raft().status()), None] {
            let disk = disk_with(&[ours]);
            let (path, offset) = &used_bytes(&disk)[500];
            disk.flip_bit(path, 8 * *offset as u64);
            let result = open_or_repair_beside(&disk, &intact, status).unwrap();
            assert_eq!(result.is_some(), is_repaired, "{ours:?} beside {theirs:?}, {status:?}");
        }
    }
}

//! `back_up` and `restore_backup`, and the terms of a cluster that replaces another one.

use std::fs;
use std::path::{Path, PathBuf};

use raft_core::node::NewClusterError;
use raft_core::prelude::*;
use raft_core::storage::simulated_disk::SimulatedDisk;
use serde::{Deserialize, Serialize};

use crate::node_support::CommandList;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    paid: u64,
    due: u64,
}

/// Its bytes would load.
#[derive(Default, Serialize, Deserialize)]
struct SwappedAccount {
    due: u64,
    paid: u64,
}

impl TypedState for Account {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.paid += amount;
    }
}

impl TypedState for SwappedAccount {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.paid += amount;
    }
}

fn open(dir: PathBuf) -> Node<Typed<Account>> {
    Node::open(dir, Typed::default()).unwrap()
}

/// Leaves a cluster in `old`, and its backup in `backup`. Returns its term.
fn pay_and_back_up(dir: &Path) -> u64 {
    let node = open(dir.join("old"));
    node.submit(5).wait().unwrap();
    node.back_up(dir.join("backup")).unwrap();
    node.leadership().wait().unwrap().term()
}

fn restore(dir: &Path, new: &str, state: impl StateMachine) -> Result<(), NewClusterError> {
    Node::restore_backup(dir.join("backup"), dir.join(new), None, state)
}

/// Regression: a restore began at term 1, and a recovery repeated terms.
#[test]
fn the_term_rises_across_each_restore_and_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, mut term) = (dir.path(), pay_and_back_up(dir.path()));
    for new in ["restored", "recovered", "restored-again", "recovered-again", "restored-by-hand"] {
        let saved = Typed::new(Account { paid: 5, due: 0 });
        match new {
            "restored-by-hand" => Node::restore(dir.join(new), None, saved).unwrap(),
            _ if new.starts_with("restored") => {
                restore(dir, new, Typed::<Account>::default()).unwrap()
            }
            _ => drop(Node::recover([dir.join("old")], dir.join(new), saved).unwrap()),
        }
        let node = open(dir.join(new));
        assert_eq!(node.read(|it| it.paid).wait(), Ok(5));
        let before = std::mem::replace(&mut term, node.leadership().wait().unwrap().term());
        assert!(before < term, "{new}: {term} after {before}");
    }
}

#[test]
fn a_backup_with_any_damage_is_refused_and_leaves_no_directory() {
    let dir = tempfile::tempdir().unwrap();
    pay_and_back_up(dir.path());
    let good = fs::read(dir.path().join("backup")).unwrap();
    for offset in 0..good.len() {
        let mut changed = good.clone();
        changed[offset] ^= 0x10;
        for bytes in [&changed, &good[..offset], &[&good[..], &[0]].concat()] {
            fs::write(dir.path().join("backup"), bytes).unwrap();
            let error = restore(dir.path(), "new", Typed::<Account>::default()).unwrap_err();
            assert!(error.to_string().contains("damaged"), "at {offset}: {error}");
        }
    }
    assert!(!dir.path().join("new").exists());
}

#[test]
fn a_backup_with_other_types_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    pay_and_back_up(dir.path());
    let error = restore(dir.path(), "new", Typed::<SwappedAccount>::default()).unwrap_err();
    assert!(error.to_string().contains("`paid` of `Account` has moved"), "{error}");
    assert!(restore(dir.path(), "new", CommandList::default()).is_err());
}

#[test]
fn a_backup_replaces_only_one_of_its_own_cluster() {
    let dir = tempfile::tempdir().unwrap();
    (0..2).for_each(|_| _ = pay_and_back_up(dir.path()));
    fs::write(dir.path().join("notes"), "text").unwrap();
    let empty = open(dir.path().join("empty"));
    for (file, why) in [("backup", "another cluster"), ("notes", "no backup")] {
        let error = empty.back_up(dir.path().join(file)).unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }
    restore(dir.path(), "new", Typed::<Account>::default()).unwrap();
    assert_eq!(open(dir.path().join("new")).read(|it| it.paid).wait(), Ok(10));
}

#[test]
fn a_restored_disk_that_goes_back_does_not_replace_its_later_backup() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
    let (file, empty) = (|name| dir.path().join(name), Typed::<Account>::default);
    pay_and_back_up(dir.path());
    Node::restore_backup_on(file("backup"), disk.start_process(), None, empty()).unwrap();
    let old_copy = disk.durable_image();
    let pay_and_back_up = |disk: SimulatedDisk, count| {
        let (options, transport) =
            (MemberOptions::form(["a:1"]), InMemoryNetwork::new().bind("a:1"));
        let node = Node::open_member_on(disk.start_process(), options, empty(), transport).unwrap();
        (0..count).for_each(|_| node.submit(1).wait().unwrap());
        assert_eq!(node.read(|it| it.paid).wait(), Ok(5 + count));
        node.back_up(file("later"))
    };
    pay_and_back_up(disk, 10).unwrap();
    let error = pay_and_back_up(old_copy, 0).unwrap_err();
    assert!(error.to_string().contains("a later backup"), "{error}");
}

/// Regression: the state of an encrypted node was written in the clear, unasked.
#[cfg(feature = "encryption")]
#[test]
fn an_encrypted_node_writes_a_plain_backup_only_if_asked_by_name() {
    use std::sync::Arc;

    use raft_core::storage::encrypted::EncryptedDisk;

    let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
    let disk = Arc::new(EncryptedDisk::open(disk.start_process(), &[7; 32]).unwrap());
    let (options, transport) = (MemberOptions::form(["a:1"]), InMemoryNetwork::new().bind("a:1"));
    let node = Node::open_member_on(disk, options, Typed::<Account>::default(), transport).unwrap();
    node.submit(5).wait().unwrap();
    let error = node.back_up(dir.path().join("backup")).unwrap_err();
    assert!(error.to_string().contains("back_up_plain"), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

    node.back_up_plain(dir.path().join("backup")).unwrap();
    restore(dir.path(), "new", Typed::<Account>::default()).unwrap();
    assert_eq!(open(dir.path().join("new")).read(|it| it.paid).wait(), Ok(5));
}

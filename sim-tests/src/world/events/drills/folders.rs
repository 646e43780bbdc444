//! A member's paths lead elsewhere for a while: its volume is late, taken away, outdated or another node's,
//! or its directory is moved, or taken by a second process. It has to stop and to change nothing there. Afterwards it
//! runs on its own files again.

use std::collections::BTreeMap;

use raft_core::storage::disk::Disk;
use raft_core::storage::meta::{DataDir, LOCK_FILE};
use raft_core::storage::simulated_disk::SimulatedDisk;

use crate::app::App;
use crate::disk::mounts::{Cover, FOLDERS};
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;
use crate::world::node_config::node_name;

const VOLUMES_FILE: &str = "VOLUMES";
/// No simulated node has this id.
const OTHER_ID: u64 = 0xffff_0000;

impl<A: App> World<A> {
    pub(super) fn drill_folders(&mut self) -> Option<()> {
        let members = self.members();
        let machine = *self.rng.pick(&members);
        self.write(machine, 3)?;
        self.take_snapshots(&members)?;
        let disk = self.hosts[machine].disk.clone();
        let used = Vec::from_iter(FOLDERS.into_iter().filter(|it| has_files(&disk, it)));
        let (folder, is_volume) = (*self.rng.pick(&used), self.rng.below(4) != 0);
        let former_mark = format!("{folder}/OWNER-{folder}-{}-{OTHER_ID:016x}", node_name(machine));

        // It may have run on plain folders before the operator has moved one onto a volume.
        if self.rng.coin() {
            self.use_plain_folders(machine)?;
        }
        self.kill(&[machine]);
        let is_volume = is_volume && has_files(&disk, folder);
        disk.mounts().set_volumes(Vec::from_iter(is_volume.then_some(folder)));
        if is_volume && self.rng.coin() {
            disk.put_file(&former_mark, b"");
        }
        if self.rng.below(4) == 0 {
            disk.put_file(VOLUMES_FILE, &[0xff; 2000]);
        }
        // The power fails while the node marks its folders.
        self.restart(machine)?;
        disk.stop_after_ops(Some(self.rng.below(12)));
        self.check_files(machine);
        self.restart(machine)?;
        self.settle()?;
        self.check_files(machine);
        // A node that lacks files marks nothing, and neither does it record an empty plain folder.
        let running = self.hosts[machine].running().expect("the members have settled");
        let is_whole = !running.is_fetching() && !running.snapshot_store.findings().has_any();
        if is_whole && (is_volume || has_files(&disk, folder)) {
            self.cover_path(machine, folder, is_volume)?;
            self.delete_marks(machine, folder, is_volume)?;
            self.lose_lock_file(machine)?;
            self.cover_path(machine, folder, is_volume)?;
            if is_volume && self.rng.coin() && self.is_damage_allowed(machine) {
                self.invariants.note_damage(machine);
                self.join_anew(machine);
                disk.put_file(&former_mark, b"");
                self.expect("the new node is a member", |world| world.has_member_data(machine))?;
                self.settle()?;
            }
        }

        // The directory is copied whole onto one disk.
        self.use_plain_folders(machine)
    }

    fn use_plain_folders(&mut self, machine: Machine) -> Option<()> {
        self.kill(&[machine]);
        self.hosts[machine].disk.mounts().set_volumes(Vec::new());
        self.restart(machine)?;
        self.check_files(machine);
        Some(())
    }

    /// A running node writes its marks again. For a stopped one, the operator accepts the volume.
    fn delete_marks(&mut self, machine: Machine, folder: &str, is_volume: bool) -> Option<()> {
        let disk = self.hosts[machine].disk.clone();
        let marks = || Vec::from_iter(disk.paths().into_iter().filter(|it| it.contains("OWNER")));
        let (before, is_stopped) = (marks(), is_volume && self.rng.coin());
        let operator = disk.start_process();
        let record = (!is_stopped).then(|| VOLUMES_FILE.to_owned());
        before.iter().chain(&record).for_each(|path| _ = operator.remove(path));
        if is_stopped {
            let _ = operator.sync_dir(folder);
            disk.put_file(&format!("{folder}/OWNER"), b"");
            self.restart(machine)?;
        }
        self.check_files(machine);
        let is_right = marks() == before
            && before.len() == usize::from(is_volume)
            && disk.contents(VOLUMES_FILE).is_some();
        self.require(is_right, Rule::I14, || {
            format!("{machine} had {before:?}, and has {:?}", marks())
        })
    }

    /// The lock file is deleted, or replaced by a copy. The node takes the lock again, and goes on.
    fn lose_lock_file(&mut self, machine: Machine) -> Option<()> {
        self.settle()?;
        let disk = self.hosts[machine].disk.clone();
        if self.rng.coin() {
            disk.put_file(LOCK_FILE, b"");
        }
        disk.mounts().lose_lock_file();
        self.check_files(machine);
        let is_right = self.raft_on(machine).is_some() && !disk.mounts().has_lost_lock_file();
        let _ = disk.start_process().remove(LOCK_FILE);
        self.require(is_right, Rule::I14, || format!("{machine} has not taken its lock again"))
    }

    fn cover_path(
        &mut self,
        machine: Machine,
        folder: &'static str,
        is_volume: bool,
    ) -> Option<()> {
        self.settle()?;
        let disk = self.hosts[machine].disk.clone();
        let no_process = Box::new(()) as Box<dyn Send>;
        let (cover, _second_process) = match self.rng.below(12) {
            0..4 => self.second_process(machine),
            4 => {
                (Cover { folder: "", disk: SimulatedDisk::default(), is_volume: false }, no_process)
            }
            5..8 if is_volume => (self.outdated_volume(machine, folder)?, no_process),
            _ => (self.wrong_folder(machine, folder, is_volume), no_process),
        };
        let is_at_start = !cover.folder.is_empty() && self.rng.coin();
        let mark = match (cover.folder, is_at_start) {
            ("", _) => CoverageMark::SecondProcessNoticed,
            (_, true) => CoverageMark::WrongFolderRefused,
            (_, false) => CoverageMark::WrongFolderNoticed,
        };
        let (other_disk, before) = (cover.disk.clone(), files_of(&cover.disk));
        let is_moved = cover.folder.is_empty() && before.is_empty();
        if is_at_start {
            self.kill(&[machine]);
        }
        disk.mounts().set_cover(Some(cover));
        self.start(machine);
        // The node may come to change a file before it next checks its directory. Where nothing is left,
        // its restart would be a new node.
        if is_at_start || !is_moved && self.rng.coin() {
            self.write(machine, 2)?;
            self.take_snapshots(&[machine])?;
        }
        self.check_files(machine);
        self.require(files_of(&other_disk) == before, Rule::I14, || {
            format!(
                "{machine} has changed files that are not its own: {:?}",
                other_disk.recent_ops()
            )
        })?;
        self.require(self.raft_on(machine).is_none(), Rule::I14, || {
            format!("{machine} runs although its path leads elsewhere")
        })?;
        self.marks.hit(mark);
        self.kill(&[machine]);
        disk.mounts().set_cover(None);
        self.restart(machine)
    }

    /// A copy of the volume, after which the node has run on. The power fails at some of its starts.
    fn outdated_volume(&mut self, machine: Machine, folder: &'static str) -> Option<Cover> {
        self.kill(&[machine]);
        let own = self.hosts[machine].disk.clone();
        let disk = own.image_with_all_changes();
        for _ in 0..self.rng.below(4) {
            own.stop_after_ops(Some(self.rng.below(20)));
            let id = self.hosts[machine].id;
            drop(self.hosts[machine].open_dir(machine, id.0));
            own.stop_after_ops(None);
        }
        self.restart(machine)?;
        self.settle()?;
        self.write(machine, 2)?;
        self.marks.hit(CoverageMark::OutdatedVolumeMounted);
        Some(Cover { folder, disk, is_volume: true })
    }

    /// The directory of a new node or a copy of the member's, and what keeps it locked.
    fn second_process(&mut self, machine: Machine) -> (Cover, Box<dyn Send>) {
        let (own, turn) = (&self.hosts[machine].disk, self.rng.below(3));
        let disk = if turn == 0 { SimulatedDisk::default() } else { own.durable_image() };
        let (name, handle) = (node_name(machine), own.handle_for_copy(&disk));
        let dir = handle
            .and_then(|it| DataDir::open_up_to_level(it, Some(&name), OTHER_ID, u32::MAX - 1));
        disk.put_file(LOCK_FILE, if turn == 1 { b"" } else { b"another\n" });
        (
            Cover { folder: "", disk, is_volume: false },
            Box::new(dir.expect("the directory is intact")),
        )
    }

    /// The bare mount point, a blank or former volume, or the folder of another node with or without its mark.
    fn wrong_folder(&mut self, machine: Machine, folder: &'static str, is_volume: bool) -> Cover {
        let own = &self.hosts[machine].disk;
        let others = self.members().into_iter().filter(|it| *it != machine);
        let other = others
            .map(|it| &self.hosts[it].disk)
            .find(|it| it.header_bytes() == own.header_bytes() && has_files(it, folder))
            .map(|it| it.image_with_all_changes());
        let own_mark = format!(
            "{folder}/OWNER-{folder}-{}-{:016x}",
            node_name(machine),
            self.hosts[machine].id.0
        );
        let blank = SimulatedDisk::default();
        blank.create_dir(folder).expect("the disk is new");
        let (disk, is_volume) = match (self.rng.below(4), other) {
            (0, Some(other)) => (other, is_volume),
            (1, _) => {
                blank.put_file(&format!("{folder}/OWNER-{folder}-other-{OTHER_ID:016x}"), b"");
                (blank, true)
            }
            (2, _) if !is_volume && self.rng.coin() => {
                // A volume that the node has once had.
                blank.put_file(&own_mark, b"");
                (blank, true)
            }
            (2, _) => (blank, true),
            _ => (blank, !is_volume),
        };
        Cover { folder, disk, is_volume }
    }
}

fn has_files(disk: &SimulatedDisk, folder: &str) -> bool {
    disk.paths().iter().any(|it| it.starts_with(folder) && !it.ends_with(".tmp"))
}

fn files_of(disk: &SimulatedDisk) -> BTreeMap<String, Option<Vec<u8>>> {
    disk.paths().into_iter().map(|path| (path.clone(), disk.contents(&path))).collect()
}

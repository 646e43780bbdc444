//! Damage to packs has the same result with and without encryption, and the scrubber compares packs
//! with what the node knows of them.

use raft_core::internal::format::PAGE;

use super::*;
use crate::damaged_files::{Damage, in_both_encodings, scrub};
use crate::encrypted_log::ENCRYPTED;
use crate::wal_support::stored::set_encoding;

const KEYS: Range<u8> = 0..40;

/// Each node has two packs of three pages.
fn packed_cluster(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size);
    cluster.running.keys().for_each(|it| cluster.map(*it).values.set_pack_bytes(20 * 544));
    cluster.pack(KEYS);
    assert_eq!(files(&cluster.disks[0], ".pack").len(), 2);
    cluster
}

#[test]
fn two_of_three_nodes_start_and_heal_after_any_damage_to_different_packs() {
    in_both_encodings(|_| {
        let intact = packed_cluster(3).disks;
        let packs = files(&intact[0], ".pack");
        for damage in Damage::all(&intact[0], &packs[0]) {
            let disks = Vec::from_iter(intact.iter().map(SimulatedDisk::durable_image));
            (0..2).for_each(|node| damage.apply(&disks[node], &packs[node]));
            let mut cluster = Cluster::on(disks);
            cluster.running.remove(&2);
            cluster.until(|it| (0..2).all(|node| it.map(node).unreadable().is_empty()));
            cluster.run(100);
            (0..2).for_each(|node| stored(&cluster.disks[node]).assert_has(KEYS));
        }
    });
}

#[test]
fn a_read_error_that_lasts_beyond_a_start_loses_nothing_on_a_single_node() {
    in_both_encodings(|is_encrypted| {
        let intact = packed_cluster(1).disks.remove(0);
        let path = &files(&intact, ".pack")[0];
        for page in (0..intact.contents(path).unwrap().len().div_ceil(PAGE) as u64).rev() {
            let disk = intact.durable_image();
            disk.set_unreadable_pages(path, [page]);
            let mut cluster = Cluster::on(vec![disk.clone()]);
            assert_eq!(cluster.map(0).unreadable().is_empty(), is_encrypted && page == 0);
            cluster.run(10_000);
            if disk.contents(path).is_some() {
                disk.set_unreadable_pages(path, []);
            }
            cluster.until(|it| it.map(0).unreadable().is_empty());
            cluster.run(100);
            stored(&disk).assert_has(KEYS);
        }
    });
}

#[test]
fn a_wrong_length_of_an_encrypted_pack_costs_at_most_one_value() {
    set_encoding(ENCRYPTED);
    let disk = packed_cluster(1).disks.remove(0);
    let path = &files(&disk, ".pack")[0];
    for bit in 8 * 512..8 * 520 {
        disk.flip_bit(path, bit);
        assert!(stored(&disk).unreadable().len() <= 1, "bit {bit}");
        disk.flip_bit(path, bit);
    }
}

#[test]
fn the_scrubber_finds_a_pack_that_is_missing_cut_short_or_replaced() {
    let damages: [fn(&SimulatedDisk, &[String]); 3] = [
        |disk, packs| disk.remove(&packs[0]).unwrap(),
        |disk, packs| disk.truncate(&packs[0], 2 * PAGE as u64),
        |disk, packs| disk.put_file(&packs[0], &disk.contents(&packs[1]).unwrap()),
    ];
    in_both_encodings(|_| {
        for (number, damage) in damages.iter().enumerate() {
            let mut cluster = packed_cluster(3);
            let disk = cluster.disks[0].clone();
            let packs = files(&disk, ".pack");
            let dir = DataDir::open(open_node_disk(&disk).unwrap(), None, 0).unwrap();
            assert_eq!(scrub(cluster.running[&0].log.storage(), &dir), None);
            damage(&disk, &packs);
            assert!(scrub(cluster.running[&0].log.storage(), &dir).is_some(), "damage {number}");
            cluster.run(3000);
            stored(&disk).assert_has(KEYS);
        }
    });
}

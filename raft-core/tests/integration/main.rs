//! All tests that use only the public interface of raft-core. They form one binary, so that their
//! shared code is compiled and linked once. To run the tests of one file, such as `golden.rs`:
//! `cargo test -p raft-core-tests --test integration golden::`.

mod awaiting;
mod backups;
mod bad_snapshots;
mod bootstrap_backup;
mod bootstrap_restart;
mod bootstrap_rounds;
mod cluster_driver;
mod cluster_rivals;
mod codec_props;
mod core_props;
#[cfg(feature = "encryption")]
mod damaged_files;
#[cfg(feature = "encryption")]
mod encrypted_disk;
#[cfg(feature = "encryption")]
mod encrypted_log;
mod ended_node;
mod first_election;
mod first_state;
mod full_disk;
mod golden;
mod kept_state;
mod lag;
mod leader_priority;
mod leadership;
mod levels;
mod lost_majority;
mod member_cluster;
mod meta_crash;
mod no_inodes;
mod node_cluster;
mod node_single;
mod node_support;
mod node_threads;
mod operation;
mod pitfalls;
mod recover;
mod repair;
mod replica_chaos;
mod replica_log_limit;
mod replica_outcomes;
mod replica_snapshots;
mod sessions;
mod simulated_disk;
mod simulated_disk_faults;
mod slow_leader;
mod slow_link;
mod snapshot_crash;
mod status;
mod stored_types;
mod support;
mod thesis;
#[cfg(feature = "tls")]
mod tls;
mod transports;
mod typed_state;
mod undelivered;
mod value_files;
mod wal_crash;
mod wal_format;
mod wal_props;
mod wal_recovery;
mod wal_support;

/// How many of its cases a long random test tries.
fn case_count(all: u32) -> u32 {
    if std::env::var_os("ALL_CASES").is_some() { all } else { all / 8 }
}

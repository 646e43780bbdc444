//! Includes every Markdown page of this directory, so that `cargo test -p docs` compiles and runs
//! the Rust code blocks in the pages. `kv-daemon/testing/support/src/pages.rs` runs the shell code
//! blocks, and `tests/pages.rs` checks the links.

// Only the code blocks use this. As a plain dependency it gives `cargo run` the features of the tests.
use raft_core as _;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
pub mod readme {}
#[doc = include_str!("README.md")]
pub mod reading_order {}
#[doc = include_str!("architecture.md")]
pub mod architecture {}
#[doc = include_str!("tour.md")]
pub mod tour {}
#[doc = include_str!("guarantees.md")]
pub mod guarantees {}
#[doc = include_str!("carp.md")]
pub mod carp {}
#[doc = include_str!("production.md")]
pub mod production {}
#[doc = include_str!("raft.md")]
pub mod raft {}
#[doc = include_str!("README.zh.md")]
pub mod readme_zh {}
#[doc = include_str!("recipes.md")]
pub mod recipes {}
#[doc = include_str!("contributing.md")]
pub mod contributing {}
#[doc = include_str!("disk-format.md")]
pub mod disk_format {}
#[doc = include_str!("http-api.md")]
pub mod http_api {}
#[doc = include_str!("http-reference.md")]
pub mod http_reference {}
#[doc = include_str!("configuration.md")]
pub mod configuration {}
#[doc = include_str!("metrics.md")]
pub mod metrics {}
#[doc = include_str!("limits.md")]
pub mod limits {}
#[doc = include_str!("kv.md")]
pub mod kv {}
#[doc = include_str!("kv-reference.md")]
pub mod kv_reference {}
#[doc = include_str!("copy.md")]
pub mod copy {}
#[doc = include_str!("operations.md")]
pub mod operations {}
#[doc = include_str!("sizing.md")]
pub mod sizing {}
#[doc = include_str!("two-sites.md")]
pub mod two_sites {}
#[doc = include_str!("recovery.md")]
pub mod recovery {}
#[doc = include_str!("kubernetes.md")]
pub mod kubernetes {}
#[doc = include_str!("backups.md")]
pub mod backups {}
#[doc = include_str!("sharded-backups.md")]
pub mod sharded_backups {}
#[doc = include_str!("regular-backups.md")]
pub mod regular_backups {}
#[doc = include_str!("damage.md")]
pub mod damage {}
#[doc = include_str!("problems.md")]
pub mod problems {}
#[doc = include_str!("upgrades.md")]
pub mod upgrades {}
#[doc = include_str!("web.md")]
pub mod web {}
#[doc = include_str!("deploy.md")]
pub mod deploy {}
#[doc = include_str!("quotas.md")]
pub mod quotas {}
#[doc = include_str!("secure.md")]
pub mod secure {}
#[doc = include_str!("etcd.md")]
pub mod etcd {}
#[doc = include_str!("move-from-etcd.md")]
pub mod move_from_etcd {}
#[doc = include_str!("embedding.md")]
pub mod embedding {}
#[doc = include_str!("simulation.md")]
pub mod simulation {}
#[doc = include_str!("fuzzing.md")]
pub mod fuzzing {}
#[doc = include_str!("performance.md")]
pub mod performance {}

#[doc = include_str!("decisions/README.md")]
pub mod decisions {
    #[doc = include_str!("decisions/acknowledgements-beside-the-log.md")]
    pub mod acknowledgements_beside_the_log {}
    #[doc = include_str!("decisions/adaptive-batching.md")]
    pub mod adaptive_batching {}
    #[doc = include_str!("decisions/allocator.md")]
    pub mod allocator {}
    #[doc = include_str!("decisions/development-build.md")]
    pub mod development_build {}
    #[doc = include_str!("decisions/release-build.md")]
    pub mod release_build {}
    #[doc = include_str!("decisions/background-work-is-throttled.md")]
    pub mod background_work_is_throttled {}
    #[doc = include_str!("decisions/client-reports-exact-write-outcomes.md")]
    pub mod client_reports_exact_write_outcomes {}
    #[doc = include_str!("decisions/connections-stay-on-one-thread.md")]
    pub mod connections_stay_on_one_thread {}
    #[doc = include_str!("decisions/copy-on-write-b-tree.md")]
    pub mod copy_on_write_b_tree {}
    #[doc = include_str!("decisions/dependencies.md")]
    pub mod dependencies {}
    #[doc = include_str!("decisions/encryption-at-rest.md")]
    pub mod encryption_at_rest {}
    #[doc = include_str!("decisions/first-state.md")]
    pub mod first_state {}
    #[doc = include_str!("decisions/grpc-on-h2.md")]
    pub mod grpc_on_h2 {}
    #[doc = include_str!("decisions/heartbeat-responses-detect-lost-appends.md")]
    pub mod heartbeat_responses_detect_lost_appends {}
    #[doc = include_str!("decisions/http-status-codes.md")]
    pub mod http_status_codes {}
    #[doc = include_str!("decisions/keys-and-small-values-are-copied.md")]
    pub mod keys_and_small_values_are_copied {}
    #[doc = include_str!("decisions/mirrors-keep-one-mark.md")]
    pub mod mirrors_keep_one_mark {}
    #[doc = include_str!("decisions/node-ids-are-random.md")]
    pub mod node_ids_are_random {}
    #[doc = include_str!("decisions/one-port-for-clients-and-nodes.md")]
    pub mod one_port_for_clients_and_nodes {}
    #[doc = include_str!("decisions/room-for-the-next-snapshot.md")]
    pub mod room_for_the_next_snapshot {}
    #[doc = include_str!("decisions/shard-map-in-each-log.md")]
    pub mod shard_map_in_each_log {}
    #[doc = include_str!("decisions/a-member-is-known-by-its-id.md")]
    pub mod a_member_is_known_by_its_id {}
    #[doc = include_str!("decisions/slots-instead-of-the-carp-draft.md")]
    pub mod slots_instead_of_the_carp_draft {}
    #[doc = include_str!("decisions/submitted-commands-are-answered-locally.md")]
    pub mod submitted_commands_are_answered_locally {}
    #[doc = include_str!("decisions/the-destination-drives-a-move.md")]
    pub mod the_destination_drives_a_move {}
    #[doc = include_str!("decisions/a-request-carries-its-user.md")]
    pub mod a_request_carries_its_user {}
    #[doc = include_str!("decisions/quotas-are-counted-by-every-replica.md")]
    pub mod quotas_are_counted_by_every_replica {}
    #[doc = include_str!("decisions/the-history-is-indexed-by-its-readers.md")]
    pub mod the_history_is_indexed_by_its_readers {}
    #[doc = include_str!("decisions/a-segment-becomes-a-pack.md")]
    pub mod a_segment_becomes_a_pack {}
    #[doc = include_str!("decisions/only-volumes-are-marked.md")]
    pub mod only_volumes_are_marked {}
    #[doc = include_str!("decisions/a-backup-pauses-all-clusters.md")]
    pub mod a_backup_pauses_all_clusters {}
    #[doc = include_str!("decisions/the-operator-raises-the-level.md")]
    pub mod the_operator_raises_the_level {}
    #[doc = include_str!("decisions/the-state-machine-has-a-thread.md")]
    pub mod the_state_machine_has_a_thread {}
    #[doc = include_str!("decisions/the-web-page-samples.md")]
    pub mod the_web_page_samples {}
    #[doc = include_str!("decisions/stalled-connections.md")]
    pub mod stalled_connections {}
    #[doc = include_str!("decisions/two-streams-per-peer.md")]
    pub mod two_streams_per_peer {}
    #[doc = include_str!("decisions/two-tiers-of-tests.md")]
    pub mod two_tiers_of_tests {}
    #[doc = include_str!("decisions/why-raft-and-memory.md")]
    pub mod why_raft_and_memory {}
}

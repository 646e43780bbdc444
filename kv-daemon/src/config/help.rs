//! The order of the flags in `--help`.

use clap::Command;

/// Headings, each with the ids of its flags.
const GROUPS: [(&str, &str); 10] = [
    ("This node", "id host port advertise data_dir"),
    ("Its cluster", "peers join learner leader_priority"),
    ("Settings from files", "env_file config_path check print_config"),
    (
        "Security",
        "tls_cert tls_key tls_client_ca peer_cert peer_key peer_ca auth_file encryption_key_file \
         audit_writes allow_no_tokens insecure",
    ),
    ("Limits", "quota disk_quota max_value_size history_bytes history_age"),
    ("Restoring a backup", "restore restore_alone restore_partial restore_revision_bump"),
    ("Several clusters", "cluster_name carp"),
    ("Monitoring", "metrics_port log_format no_ui"),
    ("Clients of etcd", "grpc_port etcd_version"),
    (
        "Tuning",
        "heartbeat election_timeout form_after snapshot_bytes snapshot_entries segment_bytes \
         scrub_interval compare_interval max_level",
    ),
];

/// These only give other flags the names that some scripts expect.
const HIDDEN: [&str; 3] = ["http_port", "bind_address", "bootstrap"];

pub fn group_flags(mut command: Command) -> Command {
    let flags =
        GROUPS.iter().flat_map(|(heading, ids)| ids.split(' ').map(move |id| (heading, id)));
    for (order, (heading, id)) in flags.enumerate() {
        command = command.mut_arg(id, |flag| flag.help_heading(*heading).display_order(order));
    }
    HIDDEN.into_iter().fold(command, |command, id| command.mut_arg(id, |flag| flag.hide(true)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_flag_has_a_heading_or_is_hidden() {
        for flag in crate::config::Flags::grouped_command().get_arguments() {
            assert!(flag.get_help_heading().is_some() || flag.is_hide_set(), "{}", flag.get_id());
        }
    }
}

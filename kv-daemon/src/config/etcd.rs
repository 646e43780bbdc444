//! Notices a node that is started as if it were etcd: with its variables, or on its directory. A new
//! node is refused if it would be empty or unprotected by mistake. One that has run before only warns.

use kv_api::text::parse_bool;
use kv_service::etcd_flags::flag_of_variable;

use super::Config;

pub const ADVICE: &str = "kv from-etcd prints the settings for raft-kv";

/// `variables` are those of the environment and of `--env-file`. Returns the warnings.
pub fn check(config: &Config, variables: &[(String, String)]) -> Result<Vec<String>, String> {
    let (mut problems, mut is_serious, dir) = (Vec::new(), false, &config.data_dir);
    if ["member/snap", "member/wal", "snap/db"].iter().any(|it| dir.join(it).exists()) {
        is_serious = true;
        problems.push(format!(
            "{} holds the files of etcd, which raft-kv does not read: save them with etcdctl \
             snapshot save FILE --endpoints ETCD_URL and the credentials of etcd, and start with \
             --restore FILE and another --data-dir",
            dir.display()
        ));
    }
    let mut names = Vec::new();
    for (name, value) in variables.iter().filter(|(_, value)| !value.is_empty()) {
        let Some(flag) = flag_of_variable(name) else { continue };
        let missing = missing_counterpart(config, &flag).filter(|_| parse_bool(value) != Ok(false));
        is_serious |= missing.is_some();
        names.push(missing.map_or(name.clone(), |ours| format!("{name} (use {ours})")));
    }
    if !names.is_empty() {
        problems
            .push(format!("settings of etcd have no effect here: {}; {ADVICE}", names.join(", ")));
    }
    if is_serious && !config.has_data_dir() { Err(problems.join(". Also, ")) } else { Ok(problems) }
}

/// Our flag, if it is not set although data or protection depend on it.
fn missing_counterpart(
    Config { flags, security, .. }: &Config,
    etcd_flag: &str,
) -> Option<&'static str> {
    let has_cluster = !flags.peers.is_empty() || !flags.join.is_empty() || flags.restore.is_some();
    let (ours, is_set) = match etcd_flag {
        "data-dir" | "config-file" => ("--data-dir", flags.data_dir.is_some()),
        "cert-file" | "auto-tls" => ("--tls-cert", security.client_tls.is_some()),
        "client-cert-auth" | "trusted-ca-file" => {
            ("--tls-client-ca", matches!(security.client_tls, Some((_, Some(_)))))
        }
        "peer-cert-file" | "peer-client-cert-auth" | "peer-auto-tls" => {
            ("--peer-cert", security.node_tls.is_some())
        }
        "initial-cluster" | "discovery" | "discovery-srv" => {
            ("--restore, --join, --peers or --bootstrap", has_cluster || flags.bootstrap)
        }
        _ => return None,
    };
    (!is_set).then_some(ours)
}

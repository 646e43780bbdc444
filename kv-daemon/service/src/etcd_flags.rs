//! The names of etcd's flags and variables. `kv from-etcd` translates them, and the server warns of them.

/// The flags of etcd 3.4 to 3.6. One that ends in `-` stands for all that begin so. Other variables
/// with the prefix `ETCD_` belong to clients, or come from a service of Kubernetes.
const FLAGS: &str = "advertise-client-urls auth-token auth-token-ttl auto-compaction- auto-tls backend- \
    bcrypt-cost cert-file cipher-suites client-cert- client-crl-file client-key-file compaction- config-file \
    corrupt-check-time cors data-dir debug discovery discovery- election-timeout enable- experimental- \
    feature-gates force-new-cluster grpc-keepalive- heartbeat-interval host-whitelist initial- key-file \
    listen- log- logger max- metrics name peer- pre-vote proxy proxy- quota-backend-bytes raft- \
    self-signed-cert-validity snapshot-catchup-entries snapshot-count socket- strict-reconfig-check \
    tls-max-version tls-min-version trusted-ca-file unsafe-no-fsync v2-deprecation wal-dir warning- \
    watch-progress-notify-interval";

/// Whether etcd has a flag with this name.
pub fn is_flag(name: &str) -> bool {
    FLAGS.split(' ').any(|it| it == name || it.ends_with('-') && name.starts_with(it))
}

/// The flag of etcd that a variable sets.
pub fn flag_of_variable(name: &str) -> Option<String> {
    flag_name(name).filter(|it| is_flag(it))
}

/// A variable with the prefix `ETCD_`, spelled as a flag, whether etcd has that flag or not.
pub fn flag_name(variable: &str) -> Option<String> {
    Some(variable.to_ascii_lowercase().strip_prefix("etcd_")?.replace('_', "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_clients_and_of_kubernetes_are_not_settings() {
        for name in ["ETCD_SERVICE_HOST", "ETCD_PORT_2379_TCP", "ETCD_ENDPOINTS", "ETCDCTL_API"] {
            assert_eq!(flag_of_variable(name), None);
        }
        assert_eq!(flag_of_variable("ETCD_PEER_CERT_FILE").unwrap(), "peer-cert-file");
    }
}

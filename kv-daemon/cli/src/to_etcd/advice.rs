//! What `kv to-etcd` tells the user to do with etcd. No IO.
//!
//! Without an endpoint, `etcdctl` talks to port 2379, where raft-kv may listen. So every command names one.

use kv_client::ServerUrl;
use kv_client::internal::tls_errors::is_handshake_failure;
use kv_proto::status::Status;

use crate::args::DestTlsArgs;
use crate::suggest;

/// More than etcd stores with a key and its value.
const RECORD_OVERHEAD_BYTES: u64 = 64;
/// The step in which etcd's file grows.
const FILE_STEP_BYTES: u64 = 16 << 20;

/// The `quota-backend-bytes` for so many keys, whose names and values have so many bytes. etcd's pages can
/// be half empty, and it needs free ones to write.
pub fn quota_bytes(key_count: u64, bytes: u64) -> u64 {
    (bytes + key_count * RECORD_OVERHEAD_BYTES) * 5 / 2 + FILE_STEP_BYTES
}

/// Explains a failed connection in the terms of this command.
pub fn for_connection(why: &str) -> String {
    if is_handshake_failure(why) {
        return format!(
            "{why}. That happens with etcd's --auto-tls, whose key has the curve P-521, which raft-kv \
             does not support: give etcd a --cert-file and a --key-file with RSA, P-256 or P-384"
        );
    }
    why.replace("--ca", "--dest-ca").replace("--cert", "--dest-cert")
}

pub struct Advice {
    /// The program, with the flags that lead to this etcd.
    etcdctl: String,
    quota_bytes: u64,
}

impl Advice {
    /// `is_set` says whether a variable is in the environment. `etcdctl` refuses a flag beside its variable.
    pub fn new(
        url: &ServerUrl,
        tls: &DestTlsArgs,
        quota_bytes: u64,
        is_set: impl Fn(&str) -> bool,
    ) -> Advice {
        let variables = [
            ("ETCDCTL_ENDPOINTS", true),
            ("ETCDCTL_CACERT", tls.dest_ca.is_some()),
            ("ETCDCTL_CERT", tls.dest_cert.is_some()),
            ("ETCDCTL_KEY", tls.dest_cert_key.is_some()),
        ];
        let variables = variables.into_iter().filter(|&(name, has_flag)| has_flag && is_set(name));
        let unset = variables.map(|(name, _)| ["-u ", name, " "].concat()).collect::<String>();
        let env = if unset.is_empty() { "" } else { "env " };
        let endpoint = suggest::flag("--endpoints", url.to_string());
        let tls = tls.flags(["--cacert", "--cert", "--key"]);
        Advice { etcdctl: format!("{env}{unset}etcdctl{endpoint}{tls}"), quota_bytes }
    }

    pub fn to_empty(&self) -> String {
        format!("empty etcd with `{} del '' --from-key`, and repeat it", self.etcdctl)
    }

    pub fn to_require_login(&self) -> String {
        format!(
            "etcd asks for no login yet. Before it gets its port, add the user root and your other \
             users and roles, and run `{} auth enable` (docs/move-from-etcd.md)",
            self.etcdctl
        )
    }

    pub fn to_raise_revision(&self, revision: u64) -> String {
        format!(
            "while it is empty, run `{} snapshot save empty.db`, and restore each member with \
             `etcdutl snapshot restore empty.db --data-dir back.etcd --bump-revision {revision} \
             --mark-compacted` and its own name and URLs (docs/move-from-etcd.md)",
            self.etcdctl
        )
    }

    /// What follows etcd's message, if anything.
    pub fn for_status(&self, status: &Status) -> String {
        let Advice { etcdctl, quota_bytes } = self;
        match status {
            _ if *status == Status::TIMED_OUT => " (allow more with --timeout)".to_owned(),
            _ if *status == Status::TOO_LARGE => {
                " (give this command the --max-request-bytes that etcd has)".to_owned()
            }
            _ if *status == Status::NO_SPACE => format!(
                " (raise its quota-backend-bytes by {quota_bytes}, and run `{etcdctl} alarm disarm`)"
            ),
            _ if *status == Status::NO_TOKEN => format!(
                " (turn its logins off until the copy is done, with `{etcdctl} --user root auth disable`)"
            ),
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the advice to empty etcd had no endpoint, and so emptied raft-kv.
    #[test]
    fn every_command_names_etcd_and_the_certificates() {
        let [dest_ca, dest_cert, dest_cert_key] =
            ["my ca.pem", "c.pem", "k.pem"].map(|it| Some(it.into()));
        let (url, tls) =
            ("https://e:1".parse().unwrap(), DestTlsArgs { dest_ca, dest_cert, dest_cert_key });
        let advice = Advice::new(&url, &tls, 1, |it| it == "ETCDCTL_ENDPOINTS");
        let expected = "`env -u ETCDCTL_ENDPOINTS etcdctl --endpoints https://e:1 --cacert 'my ca.pem' \
            --cert c.pem --key k.pem ";
        let statuses = [Status::NO_SPACE, Status::NO_TOKEN].map(|it| advice.for_status(&it));
        let steps = [advice.to_empty(), advice.to_require_login(), advice.to_raise_revision(7)];
        for text in statuses.into_iter().chain(steps) {
            assert!(text.contains(expected) && text.matches("etcdctl").count() == 1, "{text}");
        }
    }

    /// The second number is what a key of the first size has taken in etcd 3.5.
    #[test]
    fn the_quota_holds_keys_of_any_size() {
        let count = 1_000_000;
        for (bytes, taken) in [(9, 62), (108, 178), (1408, 2064), (2108, 4104), (9008, 10_208)] {
            let quota = quota_bytes(count, count * bytes);
            assert!((count * taken..4 * count * taken).contains(&quota), "{bytes}: {quota}");
        }
    }

    #[test]
    fn a_failed_handshake_names_the_key_of_auto_tls() {
        let text = for_connection("no secure connection: received fatal alert: HandshakeFailure");
        assert!(text.contains("--auto-tls") && text.contains(" --cert-file"), "{text}");
    }
}

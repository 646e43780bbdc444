//! Tells the user and the service manager (systemd) that a node listens, serves requests, or stops.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{self, Path};
use std::sync::Arc;
use std::time::Duration;

use crate::config::security::SecurityConfig;
use crate::node::KvNode;
use crate::node::observe::status;

/// How often a starting node checks whether it is ready.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Prints the address of the node to stdout, and notifies the service manager that the node has
/// started. Once all status checks pass, prints an example command.
pub async fn announce_startup(node: Arc<KvNode>, data_dir: String, tls_options: String) {
    let (name, url) = (&node.me.name, node.tls.url(&node.me.address));
    print_in_background(format!("{name} listens on {url}, data directory {data_dir}\n"));
    // A node that already has data notifies the service manager once it has read its log. A new
    // node notifies the service manager at once: the node needs its peers to form a cluster, and
    // the service manager might start those peers only after this node has reported ready.
    while node.cluster().is_some() && node.raft().is_none() {
        tokio::time::sleep(READY_CHECK_INTERVAL).await;
    }
    notify_service_manager("READY=1");
    while status::checks(&node).iter().any(|check| check.problem.is_some()) {
        tokio::time::sleep(READY_CHECK_INTERVAL).await;
    }
    let needs_token = node.tokens.is_some() || node.has_rights_on();
    let token = if needs_token { r#" -H "Authorization: Bearer $KV_TOKEN""# } else { "" };
    let curl = format!("curl{tls_options}{token}");
    print_in_background(format!(
        "try: {curl} -X PUT {url}/kv/color -d blue && {curl} {url}/kv/color\n"
    ));
}

/// What curl needs for this node's TLS. The node knows a client's files only if `kv dev certs` has made them.
pub fn curl_options(security: &SecurityConfig) -> String {
    let Some((own, client_ca)) = &security.client_tls else { return String::new() };
    let beside = |file: &Path, name: &str, sibling: &str| {
        let sibling = file.with_file_name(sibling);
        (file.ends_with(name) && sibling.exists()).then(|| shell_word(&sibling))
    };
    // curl can also trust the certificate itself.
    let ca = beside(&own.certificate, "node.pem", "ca.pem")
        .unwrap_or_else(|| shell_word(&own.certificate));
    let Some(client_ca) = client_ca else { return format!(" --cacert {ca}") };
    let files = ["client.pem", "client-key.pem"].map(|it| beside(client_ca, "client-ca.pem", it));
    match files {
        [Some(cert), Some(key)] => format!(" --cacert {ca} --cert {cert} --key {key}"),
        _ => format!(r#" --cacert {ca} --cert "$KV_CERT" --key "$KV_CERT_KEY""#),
    }
}

pub fn shell_word(file: &Path) -> String {
    let text = path::absolute(file).as_deref().unwrap_or(file).display().to_string();
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Tells systemd about the state of this process, if systemd started the process with
/// `Type=notify`.
pub fn notify_service_manager(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent = socket_address(&name).and_then(|address| {
        UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address)
    });
    if let Err(error) = sent {
        let name = name.display();
        log::warn!("the service manager cannot be notified at NOTIFY_SOCKET={name}: {error}");
    }
}

/// A path, or after `@` a name in Linux's abstract namespace.
fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

/// Prints on a thread of its own, because stdout may block. Errors are ignored, because the server
/// also works without stdout.
fn print_in_background(line: String) {
    let _ = std::thread::Builder::new().spawn(move || {
        let mut stdout = io::stdout().lock();
        let _ = stdout.write_all(line.as_bytes()).and_then(|()| stdout.flush());
    });
}

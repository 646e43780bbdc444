//! A simulated host with a name server of its own. `node0.test`, `node1.test` and `node2.test` are
//! among its loopback addresses.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use kv_benchmark::hosts::Hosts;

use super::sandbox::Sandbox;

pub struct NameServer {
    hosts: Hosts,
    pub sandbox: Sandbox,
    records: Arc<Mutex<Option<[u8; 3]>>>,
    _dead_server: UdpSocket,
}

impl NameServer {
    /// Programs first wait for a dead server for `delay_seconds`. `None` without namespaces.
    pub fn start(delay_seconds: u32) -> Option<NameServer> {
        let hosts = super::host_cluster::create_hosts(1)?;
        let bind = |address: &str| hosts.run_on(0, || UdpSocket::bind(address).unwrap());
        let (socket, _dead_server) = (bind("127.0.0.1:53"), bind("127.0.0.2:53"));
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let records = Arc::new(Mutex::new(Some([10, 11, 12])));
        let weak_records = Arc::downgrade(&records);
        thread::spawn(move || {
            let mut query = [0; 512];
            while let Some(records) = weak_records.upgrade() {
                if let Ok((length, from)) = socket.recv_from(&mut query) {
                    let _ =
                        socket.send_to(&answer(&query[..length], *records.lock().unwrap()), from);
                }
            }
        });
        let server = NameServer { hosts, sandbox: Sandbox::new(), records, _dead_server };
        server.set_delay(delay_seconds);
        Some(server)
    }

    pub fn set_delay(&self, seconds: u32) {
        let dead = format!("options timeout:{seconds}\nnameserver 127.0.0.2\n");
        let text = format!("{}nameserver 127.0.0.1\n", if seconds == 0 { "" } else { &dead });
        fs::write(self.sandbox.path("resolv.conf"), text).unwrap();
    }

    /// Sets the last byte of each node's address. With `None`, all lookups fail.
    pub fn set_records(&self, records: Option<[u8; 3]>) {
        *self.records.lock().unwrap() = records;
    }

    /// Append a program to run it on the host. Only that program sees the mount.
    pub fn command(&self) -> Command {
        let mut command = self.hosts.command_on(0);
        command.args(["sh", "-c", r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#]);
        command.arg(self.sandbox.path("resolv.conf"));
        command
    }
}

/// RFC 1035, section 4.1.
fn answer(query: &[u8], records: Option<[u8; 3]>) -> Vec<u8> {
    let mut answer = query.to_vec();
    answer[2..4].copy_from_slice(&[0x81, 0x80]);
    match (records, query[12..].strip_prefix(b"\x05node")) {
        (Some(records), Some([digit @ b'0'..=b'2', .., 0, 1, 0, 1])) => {
            answer[7] = 1;
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
            answer.extend([127, 0, 0, records[usize::from(digit - b'0')]]);
        }
        (Some(_), _) => {}
        // SERVFAIL
        (None, _) => answer[3] |= 2,
    }
    answer
}

//! A directory and TCP ports for one test, which no other test uses at the same time.
//!
//! The ports are below the range of ephemeral ports (those that the system gives to outgoing
//! connections). Otherwise an outgoing connection could occupy the port of a killed node before the
//! node restarts, or could even connect to itself when no process listens on the port.
//!
//! A sandbox reserves a TCP port by binding the UDP port with the same number. No other sandbox can
//! then bind that UDP port, while the TCP port stays free for the node.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use super::random::Random;
use super::wait_until;

const PORT_RANGE: std::ops::Range<usize> = 10_000..32_000;
/// The ports in the stored data of releases. They are never chosen at random.
const FIXED_PORTS: std::ops::Range<u16> = 21_100..21_400;

/// A directory and reserved ports. Both are released on drop.
pub struct Sandbox {
    dir: TempDir,
    port_reservations: Mutex<Vec<UdpSocket>>,
}

impl Sandbox {
    /// Creates an empty directory. It is not deleted if the environment variable `KEEP` is set.
    pub fn new() -> Sandbox {
        raise_open_file_limit();
        let mut dir = tempfile::Builder::new().prefix("kv-daemon-").tempdir().expect("a directory");
        if std::env::var_os("KEEP").is_some() {
            dir.disable_cleanup(true);
            println!("keeping {}", dir.path().display());
        }
        Sandbox { dir, port_reservations: Mutex::default() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn root(&self) -> &Path {
        self.dir.path()
    }

    /// Reserves a free port on the loopback interface until this sandbox is dropped.
    pub fn reserve_port(&self) -> u16 {
        self.reserve_ports(1)
    }

    /// Reserves `count` consecutive ports and returns the first.
    pub fn reserve_ports(&self, count: u16) -> u16 {
        let nanos = std::time::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_nanos() as u64;
        let mut random = Random::new(nanos ^ (u64::from(std::process::id()) << 32));
        for _ in 0..10_000 {
            let first = (PORT_RANGE.start + random.below(PORT_RANGE.len())) as u16;
            let ports: Vec<u16> = (first..first + count).collect();
            if !ports.iter().any(|port| FIXED_PORTS.contains(port)) && self.try_reserve(&ports) {
                return first;
            }
        }
        panic!(
            "no {count} free ports in a row between {} and {}",
            PORT_RANGE.start, PORT_RANGE.end
        );
    }

    /// Reserves ports that are part of stored data. Waits while another test has one of them.
    pub fn reserve_fixed_ports(&self, ports: &[u16]) {
        assert!(ports.iter().all(|port| FIXED_PORTS.contains(port)), "{ports:?}");
        wait_until(&format!("the ports {ports:?} are free"), || self.try_reserve(ports));
    }

    /// Reserves all of the ports, or none.
    fn try_reserve(&self, ports: &[u16]) -> bool {
        let reserve = |port: &u16| UdpSocket::bind((Ipv4Addr::LOCALHOST, *port));
        let Ok(sockets) = ports.iter().map(reserve).collect::<Result<Vec<_>, _>>() else {
            return false;
        };
        let are_free =
            ports.iter().all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
        if are_free {
            self.port_reservations.lock().unwrap().extend(sockets);
        }
        are_free
    }
}

/// All tests share one limit, whose default is 1024 on Linux and 256 on macOS.
fn raise_open_file_limit() {
    const MACOS_FILES_MAX: u64 = 10_240;
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum.or(Some(MACOS_FILES_MAX));
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).expect("the hard limit is allowed");
}

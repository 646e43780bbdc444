//! TCP ports that no other test or benchmark uses at the same time.
//!
//! The ports are below the range of ephemeral ports (those that the system gives to outgoing
//! connections). Otherwise an outgoing connection could occupy the port of a killed node before the
//! node restarts, or could even connect to itself when no process listens on the port.
//!
//! A TCP port is reserved by binding the UDP port with the same number. Nobody else can then bind
//! that UDP port, while the TCP port stays free for the node.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use socket2::{Domain, Socket, Type};

use super::wait::wait_until;

const PORT_RANGE: Range<u16> = 10_000..32_000;
/// The ports in the stored data of releases. They are never chosen at random.
const FIXED_PORTS: Range<u16> = 21_100..21_400;

/// Reserved ports on the loopback interface. They are released on drop.
#[derive(Default)]
pub struct Ports(Mutex<Vec<UdpSocket>>);

impl Ports {
    /// Reserves `count` consecutive ports and returns the first.
    pub fn reserve(&self, count: u16) -> Result<u16, String> {
        let random = RandomState::new();
        for attempt in 0..10_000 {
            let first =
                PORT_RANGE.start + (random.hash_one(attempt) % PORT_RANGE.len() as u64) as u16;
            let ports: Vec<u16> = (first..first + count).collect();
            if !ports.iter().any(|port| FIXED_PORTS.contains(port)) && self.try_reserve(&ports) {
                return Ok(first);
            }
        }
        Err(format!("no {count} free ports in a row in {PORT_RANGE:?}"))
    }

    /// Reserves ports that are part of stored data. Waits while another test has one of them.
    pub fn reserve_fixed(&self, ports: &[u16]) {
        assert!(ports.iter().all(|port| FIXED_PORTS.contains(port)), "{ports:?}");
        wait_until(&format!("the ports {ports:?} are free"), || self.try_reserve(ports));
    }

    /// Reserves all of the ports, or none.
    fn try_reserve(&self, ports: &[u16]) -> bool {
        let reserve = |port: &u16| UdpSocket::bind((Ipv4Addr::LOCALHOST, *port));
        let Ok(sockets) = ports.iter().map(reserve).collect::<Result<Vec<_>, _>>() else {
            return false;
        };
        let are_free = ports.iter().all(|port| probe(*port).is_ok());
        if are_free {
            self.0.lock().unwrap().extend(sockets);
        }
        are_free
    }
}

/// Binds without listening. A process that another thread starts has a copy of the socket until its `exec`, and a
/// listening copy would keep the node from its port.
fn probe(port: u16) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())
}

//! Tells which process has opened a connection on the loopback interface, where all have the same
//! address. This needs Linux with `sock_diag(7)`. `/proc/net/tcp` says the same, but reading it for
//! each connection takes so long that the nodes give up and connect again.

use std::fs;
use std::net::TcpListener;

pub fn can_tell_owners() -> bool {
    let Ok(listener) = TcpListener::bind("127.0.0.1:0") else { return false };
    listener.local_addr().is_ok_and(|it| inode([it.port(), 0]).is_some())
}

/// Whether the process has the TCP socket with this local and this remote port.
pub fn is_owner(pid: u32, ports: [u16; 2]) -> bool {
    let Some(name) = inode(ports).map(|it| format!("socket:[{it}]")) else { return false };
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.flat_map(|it| fs::read_link(it.path())).any(|it| it.as_os_str() == name.as_str())
}

#[cfg(target_os = "linux")]
fn inode(ports: [u16; 2]) -> Option<u32> {
    use rustix::net::{AddressFamily, SocketType, netlink, socket};
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1_u16.to_ne_bytes();
    const IPV4_TCP: [u8; 2] = [2, 6];
    const LOOPBACK: [u8; 16] = (0x7f00_0001_u128 << 96).to_be_bytes();
    const NO_COOKIE: [u8; 8] = [0xff; 8];

    // Each message has an `nlmsghdr`. Then comes an `inet_diag_req_v2`, or an `inet_diag_msg`.
    let [local, remote] = ports.map(u16::to_be_bytes);
    let head = [&72_u32.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY, &NLM_F_REQUEST, &[0; 8]].concat();
    let id = [&local[..], &remote, &LOOPBACK, &LOOPBACK, &[0; 4], &NO_COOKIE].concat();
    let kernel =
        socket(AddressFamily::NETLINK, SocketType::DGRAM, Some(netlink::SOCK_DIAG)).ok()?;
    rustix::io::write(&kernel, &[&head[..], &IPV4_TCP, &[0; 6], &id].concat()).ok()?;
    let mut answer = [0; 88];
    rustix::io::read(&kernel, &mut answer).ok()?;
    (answer[4..6] == SOCK_DIAG_BY_FAMILY).then_some(u32::from_ne_bytes(*answer.last_chunk()?))
}

#[cfg(not(target_os = "linux"))]
fn inode(_ports: [u16; 2]) -> Option<u32> {
    None
}

//! Reads the state of a TCP socket from the kernel. Only Linux tells it.
//!
//! `getsockopt(TCP_INFO)` would need `unsafe`, so this asks for the same `struct tcp_info` by the
//! socket's addresses, as `ss` does; see sock_diag(7). That needs no privilege.

use std::io;
use std::net::SocketAddr;

use super::stalls::SocketState;

/// Samples one TCP connection of this process.
#[derive(Debug)]
pub struct SocketMonitor {
    /// The local and the remote address; `None` once the kernel has failed to answer.
    addresses: Option<(SocketAddr, SocketAddr)>,
}

impl SocketMonitor {
    /// Takes the results of a socket's `local_addr` and `peer_addr`.
    pub fn new(local: io::Result<SocketAddr>, remote: io::Result<SocketAddr>) -> SocketMonitor {
        SocketMonitor { addresses: local.ok().zip(remote.ok()) }
    }

    /// Does not ask again after a failure, because each question may make a kernel look for its module.
    pub fn sample(&mut self) -> Option<SocketState> {
        let (local, remote) = self.addresses.take()?;
        let state = ask_kernel(local, remote)?;
        self.addresses = Some((local, remote));
        Some(state)
    }
}

#[cfg(not(target_os = "linux"))]
fn ask_kernel(_local: SocketAddr, _remote: SocketAddr) -> Option<SocketState> {
    None
}

#[cfg(target_os = "linux")]
fn ask_kernel(local: SocketAddr, remote: SocketAddr) -> Option<SocketState> {
    use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
    let (family, protocol) = (AddressFamily::NETLINK, Some(net::netlink::SOCK_DIAG));
    let socket =
        net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol).ok()?;
    net::send(&socket, &sock_diag::request(local, remote), SendFlags::empty()).ok()?;
    // The kernel has answered before `send` returns.
    let mut answer = [0; 2048];
    let (length, _) = net::recv(&socket, &mut answer, RecvFlags::DONTWAIT).ok()?;
    sock_diag::decode_answer(&answer[..length])
}

/// The layouts of `linux/inet_diag.h` and `linux/tcp.h`, which are the same on all architectures.
#[cfg(target_os = "linux")]
mod sock_diag {
    use rustix::net::AddressFamily;

    use super::{SocketAddr, SocketState};

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPPROTO_TCP: u8 = 6;
    const INET_DIAG_INFO: u16 = 2;
    const REQUEST_BYTES: u32 = 72;
    /// In an answer, the attributes follow a `nlmsghdr` and an `inet_diag_msg`.
    const ATTRIBUTES_AT: usize = 16 + 72;

    // Offsets in `tcp_info`. It has the last one since Linux 5.4.
    const SND_MSS_AT: usize = 16;
    const UNACKED_AT: usize = 24;
    const BYTES_ACKED_AT: usize = 120;
    const NOTSENT_BYTES_AT: usize = 144;
    const SND_WND_AT: usize = 228;

    pub fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
        let (family, interface) = match local {
            SocketAddr::V4(_) => (AddressFamily::INET, 0),
            SocketAddr::V6(it) => (AddressFamily::INET6, it.scope_id()),
        };
        let ip = |address| match address {
            SocketAddr::V4(it) => (u128::from(it.ip().to_bits()) << 96).to_be_bytes(),
            SocketAddr::V6(it) => it.ip().octets(),
        };
        let fields: [&[u8]; _] = [
            // `nlmsghdr`, without a sequence number and a sender.
            &REQUEST_BYTES.to_ne_bytes(),
            &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
            &NLM_F_REQUEST.to_ne_bytes(),
            &[0; 8],
            // `inet_diag_req_v2`, for a socket in any state and with any cookie.
            &[family.as_raw() as u8, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0],
            &[0xff; 4],
            &local.port().to_be_bytes(),
            &remote.port().to_be_bytes(),
            &ip(local),
            &ip(remote),
            &interface.to_ne_bytes(),
            &[0xff; 8],
        ];
        fields.concat()
    }

    pub fn decode_answer(answer: &[u8]) -> Option<SocketState> {
        let info = tcp_info(answer)?;
        let field = |at| bytes_at(info, at).map(u32::from_ne_bytes);
        Some(SocketState {
            acked_bytes: u64::from_ne_bytes(bytes_at(info, BYTES_ACKED_AT)?),
            // A packet that this machine's own filter drops counts as not sent.
            has_unacked_bytes: 0 < field(UNACKED_AT)? || 0 < field(NOTSENT_BYTES_AT)?,
            is_window_full: field(SND_WND_AT)? == 0,
            packet_bytes: field(SND_MSS_AT)?.into(),
        })
    }

    /// An attribute has its length, its type and its contents, and is padded to four bytes.
    fn tcp_info(answer: &[u8]) -> Option<&[u8]> {
        let number = |at| bytes_at(answer, at).map(u16::from_ne_bytes);
        if number(4)? != SOCK_DIAG_BY_FAMILY {
            return None;
        }
        let mut at = ATTRIBUTES_AT;
        loop {
            let length = usize::from(number(at)?);
            let contents = answer.get(at + 4..at + length)?;
            if number(at + 2)? == INET_DIAG_INFO {
                return Some(contents);
            }
            at += length.next_multiple_of(4);
        }
    }

    fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
        bytes.get(at..)?.first_chunk().copied()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_peer_that_does_not_read_acknowledges_bytes_until_its_window_is_full() {
        // Not every machine has IPv6.
        let listeners = [TcpListener::bind("127.0.0.1:0").unwrap()];
        for listener in listeners.into_iter().chain(TcpListener::bind("[::1]:0")) {
            let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let _peer = listener.accept().unwrap();
            let mut monitor = SocketMonitor::new(socket.local_addr(), socket.peer_addr());
            let idle = monitor.sample().unwrap();
            assert!(!idle.has_unacked_bytes && !idle.is_window_full, "{idle:?}");
            assert!((500..1 << 16).contains(&idle.packet_bytes), "{idle:?}");

            socket.set_nonblocking(true).unwrap();
            let mut written_bytes = 0;
            let fill = |_| {
                std::thread::sleep(Duration::from_millis(10));
                while let Ok(count) = socket.write(&[0; 1 << 16]) {
                    written_bytes += count as u64;
                }
                monitor.sample().filter(|it| it.is_window_full)
            };
            let full = (0..6000).find_map(fill).expect("the window fills");
            assert!(full.has_unacked_bytes, "{full:?}");
            assert!((idle.acked_bytes + 1..written_bytes).contains(&full.acked_bytes), "{full:?}");
        }
    }
}

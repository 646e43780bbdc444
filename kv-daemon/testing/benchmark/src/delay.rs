//! A relay that delays all bytes of its TCP connections. Unlike a queueing discipline of the kernel, it
//! needs neither root nor a module.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crate::sockets;

/// Accepts connections until it is dropped. Each ends when one of its two sides does.
pub struct Relay {
    /// Where it listens.
    pub address: SocketAddr,
    is_open: Option<Arc<()>>,
    slowdown: Arc<OnceLock<Slowdown>>,
}

/// A further delay in each direction.
pub struct Slowdown {
    /// How much longer the link takes.
    pub delay: Duration,
    /// Limits it to the connections that this process has opened. That needs Linux.
    pub opener: Option<u32>,
}

impl Relay {
    /// `delay` is added in each direction.
    pub fn start(target: String, delay: Duration) -> io::Result<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, is_open) = (listener.local_addr()?, Arc::new(()));
        let owner = Arc::downgrade(&is_open);
        let slowdown = Arc::new(OnceLock::new());
        let shared = Arc::clone(&slowdown);
        thread::spawn(move || {
            for near in listener.incoming().take_while(|_| owner.strong_count() != 0).flatten() {
                // A node that does not listen yet is tried again by its peer.
                let _ = TcpStream::connect(&target).and_then(|far| {
                    let ports = [near.peer_addr()?.port(), address.port()];
                    let link = Link { ports, delay, slowdown: Arc::clone(&shared), is_slow: None };
                    forward(near.try_clone()?, far.try_clone()?, link.clone())?;
                    forward(far, near, link)
                });
            }
        });
        Ok(Relay { address, is_open: Some(is_open), slowdown })
    }

    /// Acts on open connections too.
    pub fn slow_down(&self, slowdown: Slowdown) {
        assert!(self.slowdown.set(slowdown).is_ok(), "a relay is slowed down only once");
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_open = None;
        let _wakes_the_listener = TcpStream::connect(self.address);
    }
}

/// Decides the delay of one connection.
#[derive(Clone)]
struct Link {
    /// The opener's port, and the relay's.
    ports: [u16; 2],
    delay: Duration,
    slowdown: Arc<OnceLock<Slowdown>>,
    /// Whether `slowdown` is meant for this connection, once that is known.
    is_slow: Option<bool>,
}

impl Link {
    fn delay(&mut self) -> Duration {
        let Some(slowdown) = self.slowdown.get() else { return self.delay };
        let is_meant = || slowdown.opener.is_none_or(|pid| sockets::is_owner(pid, self.ports));
        match self.is_slow.get_or_insert_with(is_meant) {
            true => self.delay + slowdown.delay,
            false => self.delay,
        }
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, mut link: Link) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = sync_channel(1024);
    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + link.delay(), buffer[..length].to_vec())).is_ok()
        {
        }
    });
    thread::spawn(move || {
        let _ = in_flight.iter().try_for_each(|(due, bytes): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use kv_test_support::process::Process;
    use kv_test_support::skip;

    use super::*;

    #[test]
    fn a_slowdown_spares_the_connections_that_others_have_opened() {
        if !sockets::can_tell_owners() {
            return skip("the system does not tell who owns a socket");
        }
        let other = Process::start("sleep", Command::new("sleep").arg("3600"));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ports = [stream.local_addr(), stream.peer_addr()].map(|it| it.unwrap().port());
        let delay = Duration::from_secs(1);
        for (opener, factor) in [(None, 2), (Some(std::process::id()), 2), (Some(other.pid()), 1)] {
            let mut link = Link { ports, delay, slowdown: Arc::default(), is_slow: None };
            assert_eq!(link.delay(), delay);
            link.slowdown.get_or_init(|| Slowdown { delay, opener });
            assert_eq!(link.delay(), factor * delay, "{opener:?}");
        }
    }
}

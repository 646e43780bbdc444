//! A relay that delays all bytes of its TCP connections. Unlike a queueing discipline of the kernel, it
//! needs neither root nor a module.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

/// Accepts connections until it is dropped. Each ends when one of its two sides does.
pub struct Relay {
    pub address: SocketAddr,
    is_open: Option<Arc<()>>,
}

impl Relay {
    /// `delay` is added in each direction.
    pub fn start(target: String, delay: Duration) -> io::Result<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, is_open) = (listener.local_addr()?, Arc::new(()));
        let owner = Arc::downgrade(&is_open);
        thread::spawn(move || {
            for near in listener.incoming().take_while(|_| owner.strong_count() != 0).flatten() {
                // A node that does not listen yet is tried again by its peer.
                let _ = TcpStream::connect(&target).and_then(|far| {
                    forward(near.try_clone()?, far.try_clone()?, delay)?;
                    forward(far, near, delay)
                });
            }
        });
        Ok(Relay { address, is_open: Some(is_open) })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_open = None;
        let _wakes_the_listener = TcpStream::connect(self.address);
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = sync_channel(1024);
    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
        {}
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

//! A port that leads to another one, like a forwarded port or an address that has changed hands.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

pub struct ForwardedPort {
    port: u16,
    call_count: Arc<AtomicUsize>,
}

impl ForwardedPort {
    /// Passes the connections whose first bytes are `start`, and closes the others.
    pub fn open(port: u16, target: u16, start: &'static str) -> ForwardedPort {
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let call_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::downgrade(&call_count);
        thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                let Some(count) = counter.upgrade() else { return };
                count.fetch_add(1, Ordering::Relaxed);
                thread::spawn(move || pass(caller, target, start));
            }
        });
        ForwardedPort { port, call_count }
    }

    pub fn call_count(&self) -> usize {
        self.call_count.load(Ordering::Relaxed)
    }
}

impl Drop for ForwardedPort {
    fn drop(&mut self) {
        self.call_count = Arc::default();
        drop(TcpStream::connect(("127.0.0.1", self.port)));
    }
}

fn pass(mut caller: TcpStream, target: u16, start: &str) -> io::Result<()> {
    let mut head = [0; 64];
    let length = caller.peek(&mut head)?;
    if head[..length].starts_with(start.as_bytes()) {
        let mut server = TcpStream::connect(("127.0.0.1", target))?;
        let (mut from, mut to) = (server.try_clone()?, caller.try_clone()?);
        thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        drop(io::copy(&mut caller, &mut server));
        server.shutdown(Shutdown::Both)?;
    }
    Ok(())
}

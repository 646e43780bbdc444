//! A port that leads to another one, like a forwarded port or an address that has changed hands.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};

use super::poll;

pub struct ForwardedPort {
    port: u16,
    call_count: Arc<AtomicUsize>,
    listener: Option<JoinHandle<()>>,
}

impl ForwardedPort {
    pub fn open(port: u16, target: u16) -> ForwardedPort {
        ForwardedPort::open_for(port, target, |_| true)
    }

    /// Passes the connections whose first bytes it `admits`, and closes the others.
    pub fn open_for(port: u16, target: u16, admits: fn(&str) -> bool) -> ForwardedPort {
        ForwardedPort::listen(port, target, admits, |_| false)
    }

    /// Closes a connection instead of passing on the bytes of a caller that it `breaks_at`.
    pub fn open_until(port: u16, target: u16, breaks_at: fn(&[u8]) -> bool) -> ForwardedPort {
        ForwardedPort::listen(port, target, |_| true, breaks_at)
    }

    fn listen(
        port: u16,
        target: u16,
        admits: fn(&str) -> bool,
        breaks_at: fn(&[u8]) -> bool,
    ) -> ForwardedPort {
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let call_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::downgrade(&call_count);
        let listener = thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                let Some(count) = counter.upgrade() else { return };
                count.fetch_add(1, Ordering::Relaxed);
                thread::spawn(move || pass(caller, target, admits, breaks_at));
            }
        });
        ForwardedPort { port, call_count, listener: Some(listener) }
    }

    pub fn call_count(&self) -> usize {
        self.call_count.load(Ordering::Relaxed)
    }
}

impl Drop for ForwardedPort {
    fn drop(&mut self) {
        self.call_count = Arc::default();
        drop(TcpStream::connect(("127.0.0.1", self.port)));
        self.listener.take().map(JoinHandle::join);
        // A process that another test is starting holds a copy of the socket until its `exec`.
        poll(|| TcpStream::connect(("127.0.0.1", self.port)).err());
    }
}

fn pass(
    mut caller: TcpStream,
    target: u16,
    admits: fn(&str) -> bool,
    breaks_at: fn(&[u8]) -> bool,
) -> io::Result<()> {
    let mut head = [0; 1024];
    let length = caller.peek(&mut head)?;
    if admits(&String::from_utf8_lossy(&head[..length])) {
        let mut server = TcpStream::connect(("127.0.0.1", target))?;
        let (mut from, mut to) = (server.try_clone()?, caller.try_clone()?);
        thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = caller.read(&mut buffer)
            && !breaks_at(&buffer[..length])
            && server.write_all(&buffer[..length]).is_ok()
        {}
        server.shutdown(Shutdown::Both)?;
    }
    Ok(())
}

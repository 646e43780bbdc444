//! Lets h2, the HTTP/2 library, write many frames with one system call.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// From this size on, the collected bytes are written before more are taken.
const BUFFER_BYTES: usize = 64 << 10;
/// An idle connection keeps no larger buffer.
const IDLE_BUFFER_BYTES_MAX: usize = 4 << 10;

/// A socket for h2, and for nothing else: a flush may return before all is written.
///
/// h2 collects short frames itself. But it writes a frame of 1 KiB or more in two parts, and flushes
/// after each such frame, of which most clients accept no more than 16 KiB. That flush is put off, and
/// the task is woken instead. h2 flushes again when it has no more frames, or at its next poll.
#[derive(Debug)]
pub struct Coalesced<S> {
    socket: S,
    buffer: Vec<u8>,
    sent_bytes: usize,
    writes_since_flush: usize,
}

impl<S: AsyncWrite + Unpin> Coalesced<S> {
    /// Wraps a socket.
    pub fn new(socket: S) -> Coalesced<S> {
        Coalesced { socket, buffer: Vec::new(), sent_bytes: 0, writes_since_flush: 0 }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent_bytes < self.buffer.len() {
            match ready!(
                Pin::new(&mut self.socket).poll_write(cx, &self.buffer[self.sent_bytes..])
            )? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.sent_bytes += bytes,
            }
        }
        self.buffer.clear();
        self.sent_bytes = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if BUFFER_BYTES <= self.buffer.len() {
            ready!(self.poll_send(cx))?;
        }
        let length = buf.len().min(BUFFER_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&buf[..length]);
        self.writes_since_flush += 1;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if 1 < std::mem::take(&mut self.writes_since_flush) {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_send(cx))?;
        if IDLE_BUFFER_BYTES_MAX < self.buffer.capacity() {
            self.buffer = Vec::new();
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn long_frames_wait_for_the_next_flush_and_short_ones_do_not() {
        let (mut stream, cx) =
            (Coalesced::new(Vec::new()), &mut Context::from_waker(Waker::noop()));
        let mut write_and_flush = |parts: &[&[u8]]| {
            for part in parts {
                assert!(Pin::new(&mut stream).poll_write(cx, part).is_ready());
            }
            assert!(Pin::new(&mut stream).poll_flush(cx).is_ready());
            stream.socket.len()
        };
        assert_eq!(write_and_flush(&[b"short"]), 5);
        assert_eq!(write_and_flush(&[b"head", &[7; 2000]]), 5);
        assert_eq!(write_and_flush(&[]), 2009);
        assert_eq!(write_and_flush(&[&[7; BUFFER_BYTES], b"more"]), 2009 + BUFFER_BYTES);
    }
}

//! One connection, with or without TLS. A read or a write waits no longer than the socket's timeout.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use super::AllowedPeers;

pub(super) struct Stream {
    /// For its settings. Bytes go through the `Stream`.
    pub socket: Arc<TcpStream>,
    #[cfg(feature = "tls")]
    tls: Option<Box<super::tls::Session>>,
}

impl Stream {
    /// `address` is where the socket has connected to; `None` if it was accepted.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS needs them"))]
    pub fn new(
        socket: Arc<TcpStream>,
        address: Option<&str>,
        access: &AllowedPeers,
    ) -> io::Result<Stream> {
        Ok(Stream {
            #[cfg(feature = "tls")]
            tls: match access {
                AllowedPeers::Tls(tls) => Some(Box::new(tls.begin(&socket, address)?)),
                _ => None,
            },
            socket,
        })
    }

    pub fn has_unsent_bytes(&self) -> bool {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return tls.has_unsent_bytes();
        }
        false
    }
}

/// With TLS, a read can end with `Interrupted`: bytes have arrived, but no whole record.
impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &mut self.tls {
            return tls.read(buffer);
        }
        (&*self.socket).read(buffer)
    }
}

/// With TLS, the bytes are sent only by the next write or flush.
impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &mut self.tls {
            return tls.write(slices);
        }
        (&*self.socket).write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &mut self.tls {
            return tls.flush();
        }
        Ok(())
    }
}

//! Answers the kubelet's probes of the operator itself.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn listen(port: u16) -> io::Result<TcpListener> {
    // On Linux, the first also accepts IPv4. It fails if IPv6 is turned off.
    let addresses: [SocketAddr; 2] =
        [(Ipv6Addr::UNSPECIFIED, port).into(), ([0_u8; 4], port).into()];
    TcpListener::bind(addresses.as_slice()).await
}

/// Answers any request with 200, or with 503 and the problem.
pub async fn serve(listener: TcpListener, problem: impl Fn() -> Option<&'static str>) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            sleep(REQUEST_TIMEOUT).await;
            continue;
        };
        let (status, text) =
            problem().map_or(("200 OK", "ok"), |why| ("503 Service Unavailable", why));
        let length = text.len();
        let response = format!(
            "HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{text}"
        );
        tokio::spawn(timeout(REQUEST_TIMEOUT, async move {
            let _ = stream.read(&mut [0; 4096]).await;
            stream.write_all(response.as_bytes()).await
        }));
    }
}

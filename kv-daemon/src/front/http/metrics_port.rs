//! `--metrics-port`: probes and metrics over plain HTTP, without a token. It serves nothing else,
//! and has connections of its own, so that neither port can use up those of the other.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::request::HttpApi;
use super::{dispatch, reply};
use crate::connection::routing::PROBE_PATHS;
use crate::connection::tls::Caller;
use crate::connection::user_header;

/// A further connection closes the oldest one, so that idle connections cannot make a probe fail.
const CONNECTIONS_MAX: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs on the thread that accepts, until it is dropped.
pub async fn serve(listener: TcpListener, api: Arc<HttpApi>) {
    let (mut tasks, mut open) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        open.retain(|it| !it.is_finished());
        if CONNECTIONS_MAX <= open.len()
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
            tasks.join_next().await;
        }
        open.push_back(tasks.spawn(answer(stream, address, Arc::clone(&api)).boxed()));
    }
}

async fn answer(stream: TcpStream, address: SocketAddr, api: Arc<HttpApi>) {
    let shared = Arc::clone(&api.shared);
    let handlers = TowerToHyperService::new(warp::service(dispatch::client_filter(api)));
    let service = service_fn(move |mut request: Request<Incoming>| {
        let is_probe = PROBE_PATHS.contains(&request.uri().path());
        if is_probe || request.uri().path() == "/metrics" {
            // For these paths, everybody is trusted like a node, but cannot name a user as a node can.
            request.headers_mut().remove(&user_header::USER);
            request.extensions_mut().insert(Caller {
                address,
                is_on_own_machine: false,
                has_node_certificate: true,
                may_use_node_routes: false,
                common_name: None,
                is_audited: false,
                offers_http1: false,
                speaks_grpc: false,
            });
            let response = handlers.call(request);
            return if is_probe { response.boxed() } else { shared.run_in_background(response) };
        }
        let text = format!(
            "This is --metrics-port. It serves only {}, /metrics.\n",
            PROBE_PATHS.join(", ")
        );
        std::future::ready(Ok(reply::text(StatusCode::NOT_FOUND, text))).boxed()
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(16 << 10)
        .serve_connection(TokioIo::new(stream), service);
    let _ = timeout(CONNECTION_TIMEOUT, connection).await;
}

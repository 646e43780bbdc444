//! Checks that a transport follows the rules for requests (see `transport/mod.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::recorder::{Recorder, SLOW_REQUEST, SharedAddresses};
use super::{BrokenRule, CloseOnDrop, TIMEOUT, ensure, eventually, run_with_timeout};
use crate::node::lock;
use crate::transport::{MemberTransport, RequestError};

pub(super) fn check_requests<T: MemberTransport>(
    mut bind: impl FnMut() -> T,
) -> Result<(), BrokenRule> {
    let (client, server) = (CloseOnDrop(bind()), CloseOnDrop(bind()));
    let (server_endpoint, address) =
        (Recorder::new(2, &SharedAddresses::default()), server.0.address());
    let client_listen_result = client.0.listen(Recorder::new(1, &SharedAddresses::default()));
    ensure(
        client_listen_result.and(server.0.listen(server_endpoint.clone())).is_ok(),
        "a new transport can listen",
    )?;
    let ask = |request: &[u8], timeout| {
        let (transport, address) = (client.0.clone(), address.clone());
        let request = Bytes::copy_from_slice(request);
        run_with_timeout("a request returns after its timeout", move || {
            transport.request(&address, request, timeout)
        })
    };
    // A `Recorder` answers each request with the request's bytes in reverse order.
    let is_answered_correctly = |request: &[u8]| {
        Ok(ask(request, TIMEOUT)?.is_ok_and(|answer| answer.iter().eq(request.iter().rev())))
    };
    let large_request = (0..251).collect::<Vec<u8>>().repeat(20_000);
    for request in [&b""[..], b"small", &large_request] {
        ensure(is_answered_correctly(request)?, "a request and its answer arrive unchanged")?;
    }

    // While `blocks_deliveries` is set, the server does not answer `SLOW_REQUEST`.
    server_endpoint.blocks_deliveries.store(true, Ordering::SeqCst);
    let slow_result = ask(SLOW_REQUEST, Duration::from_millis(200));
    let is_other_answered = is_answered_correctly(b"meanwhile");
    server_endpoint.blocks_deliveries.store(false, Ordering::SeqCst);
    let slow_result = slow_result?;
    ensure(slow_result.is_err(), "a request without an answer is an error")?;
    ensure(is_other_answered?, "a slow request does not delay others")?;
    ensure(is_answered_correctly(b"later")?, "a late answer is not returned for the next request")?;
    let received_requests = lock(&server_endpoint.received_requests).clone();
    let is_first_arrival =
        |(index, request): (usize, &Bytes)| !received_requests[..index].contains(request);
    ensure(
        received_requests.iter().enumerate().all(is_first_arrival),
        "a request arrives at most once",
    )?;
    let is_error_truthful = matches!(slow_result, Err(RequestError::NoAnswer(_)))
        || !received_requests.contains(&SLOW_REQUEST.into());
    ensure(is_error_truthful, "`NotSent` means that the request never arrives")?;

    drop(server);
    eventually("`close` drops the endpoint", || Arc::strong_count(&server_endpoint) == 1)?;
    // Try repeatedly. The client might not have noticed yet that the server has closed, and might
    // send the first requests on an old connection.
    let is_not_sent = || matches!(ask(b"closed", TIMEOUT), Ok(Err(RequestError::NotSent(_))));
    eventually("a request to an address at which nobody listens is `NotSent`", is_not_sent)
}

//! Checks that a transport follows the rules for requests (see `transport/mod.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::recorder::{Addresses, Recorder, SLOW_REQUEST};
use super::{BrokenRule, CloseOnDrop, TIMEOUT, ensure, eventually, run_with_timeout};
use crate::node::lock;
use crate::transport::{MemberTransport, RequestError};

pub(super) fn check_requests<T: MemberTransport>(
    mut bind: impl FnMut() -> T,
) -> Result<(), BrokenRule> {
    let (client, server) = (CloseOnDrop(bind()), CloseOnDrop(bind()));
    let (node, address) = (Recorder::new(2, &Addresses::default()), server.0.address());
    let listening = client.0.listen(Recorder::new(1, &Addresses::default()));
    ensure(listening.and(server.0.listen(node.clone())).is_ok(), "a new transport can listen")?;
    let ask = |request: &[u8], timeout| {
        let (transport, address) = (client.0.clone(), address.clone());
        let request = Bytes::copy_from_slice(request);
        run_with_timeout("a request returns after its timeout", move || {
            transport.request(&address, request, timeout)
        })
    };
    let is_answered = |request: &[u8]| {
        Ok(ask(request, TIMEOUT)?.is_ok_and(|answer| answer.iter().eq(request.iter().rev())))
    };
    let large = (0..251).collect::<Vec<u8>>().repeat(20_000);
    for request in [&b""[..], b"small", &large] {
        ensure(is_answered(request)?, "a request and its answer arrive unchanged")?;
    }

    node.is_blocking.store(true, Ordering::SeqCst);
    let slow_result = ask(SLOW_REQUEST, Duration::from_millis(200));
    let is_other_answered = is_answered(b"meanwhile");
    node.is_blocking.store(false, Ordering::SeqCst);
    let slow_result = slow_result?;
    ensure(slow_result.is_err(), "a request without an answer is an error")?;
    ensure(is_other_answered?, "a slow request does not delay others")?;
    ensure(is_answered(b"later")?, "a late answer is not returned for the next request")?;
    let arrived = lock(&node.requests).clone();
    let is_first_arrival = |(at, request): (usize, &Bytes)| !arrived[..at].contains(request);
    ensure(arrived.iter().enumerate().all(is_first_arrival), "a request arrives at most once")?;
    let is_error_truthful = matches!(slow_result, Err(RequestError::NoAnswer(_)))
        || !arrived.contains(&SLOW_REQUEST.into());
    ensure(is_error_truthful, "`NotSent` means that the request never arrives")?;

    drop(server);
    eventually("`close` drops the endpoint", || Arc::strong_count(&node) == 1)?;
    // Try repeatedly, because the first requests might still use a connection that seems to be
    // open.
    let is_not_sent = || matches!(ask(b"closed", TIMEOUT), Ok(Err(RequestError::NotSent(_))));
    eventually("a request to an address at which nobody listens is `NotSent`", is_not_sent)
}

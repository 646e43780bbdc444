//! Tests request forwarding between nodes: many requests can be in flight and be answered in any
//! order, and an unanswered request is correctly reported as `NothingSent` (safe to send again) or
//! `Unanswered` (it might have been received).

use std::net::TcpListener;
use std::time::{Duration, Instant};

use kv_daemon::transport::PeersConfig;
use kv_service::call::ForwardResult;
use kv_service::request::Answer;
use raft_core::types::{ClusterId, NodeId};

use crate::support::peers::{
    CLUSTER, Node, answer_with_success, bind_listeners, heartbeat, membership_at, message, put,
    send_http, start_pair,
};
use crate::support::wait_until;

const LONG_TIMEOUT: Duration = Duration::from_secs(60);

fn revision_of(result: ForwardResult) -> u64 {
    match result {
        ForwardResult::Answered(Ok(Answer::Put { revision, .. })) => revision,
        other => panic!("not answered: {other:?}"),
    }
}

/// The fake service answers each put with the length of its value as the revision. All lengths
/// differ, so the test notices if a request gets the answer to another request.
#[test]
fn each_of_hundreds_of_concurrent_requests_gets_its_own_answer() {
    let (one, two) = start_pair();
    let answer_permits = two.service.hold_answers();
    // Some values are larger than 64 KiB and are sent on another connection.
    let sizes: Vec<usize> = (0..300).map(|n| if n % 50 == 7 { 70_000 + n } else { n }).collect();
    let calls: Vec<_> =
        sizes.iter().map(|size| one.forward(NodeId(2), put(*size), LONG_TIMEOUT)).collect();
    wait_until("all requests have arrived", || two.service.calls().len() == 300);
    assert!(calls.iter().all(|call| !call.is_finished()));
    answer_permits.add_permits(300);
    for (size, call) in sizes.into_iter().zip(calls) {
        assert_eq!(revision_of(one.block_on(call).expect("no panic")), size as u64);
    }
    let received_calls = two.service.calls();
    assert!(
        received_calls.iter().all(|(_, hops)| *hops == 1),
        "each request must carry its hop count"
    );
}

/// A node of another cluster runs at the address of a member.
#[test]
fn a_refused_stream_is_reported_as_nothing_sent() {
    let listeners: Vec<TcpListener> = bind_listeners(2);
    let membership = membership_at(&listeners);
    let mut listeners = listeners.into_iter();
    let mut start_node = |id, cluster| {
        let listener = listeners.next().expect("there are two");
        Node::start(
            NodeId(id),
            cluster,
            listener,
            membership.clone(),
            Box::new(answer_with_success),
        )
    };
    let one = start_node(1, CLUSTER);
    let two = start_node(2, ClusterId(0xf0));
    let call = one.forward(NodeId(2), put(10), LONG_TIMEOUT);
    assert_eq!(one.block_on(call).expect("no panic"), ForwardResult::NothingSent);
    assert!(two.service.calls().is_empty());
    let reason = one.peers.stats()[0].refusal_reason.clone().expect("a refusal");
    for name in [&CLUSTER.to_string(), &ClusterId(0xf0).to_string(), "n1", "n2"] {
        assert!(reason.contains(name), "{name} is not named in {reason:?}");
    }
}

/// The leader may have applied the request before it died, so the result must not be `NothingSent`.
#[test]
fn a_request_sent_before_the_leader_died_is_reported_as_unanswered() {
    let (one, mut two) = start_pair();
    two.service.hold_answers();
    let call = one.forward(NodeId(2), put(10), LONG_TIMEOUT);
    wait_until("the leader has the request", || two.service.calls().len() == 1);
    two.kill();
    assert_eq!(one.block_on(call).expect("no panic"), ForwardResult::Unanswered);
    // The dead node, one that is not a member, and the node itself.
    for (to, size) in [(2, 10), (2, 100_000), (9, 1), (1, 1)] {
        let call = one.forward(NodeId(to), put(size), LONG_TIMEOUT);
        assert_eq!(one.block_on(call).expect("no panic"), ForwardResult::NothingSent);
    }
}

#[test]
fn a_request_that_times_out_is_reported_as_unanswered() {
    let (one, two) = start_pair();
    two.service.hold_answers();
    // The deadline passes once the leader has the request.
    let timer = async {
        while two.service.calls().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let request = put(10);
    let call = one.peers.forward(
        NodeId(2),
        request.clone().into(),
        Instant::now() + LONG_TIMEOUT,
        timer,
        1,
    );
    assert_eq!(one.block_on(call), ForwardResult::Unanswered);
}

/// If the leader answers right at the deadline, the answer arrives slightly late. The forwarding
/// node must still accept it. Here the deadline is the moment at which the request is sent.
#[test]
fn an_answer_after_the_deadline_is_still_used() {
    let (one, _two) = start_pair();
    let (request, deadline) = (put(10), Instant::now());
    let answer =
        one.peers.forward(NodeId(2), request.clone().into(), deadline, std::future::pending(), 1);
    assert_eq!(revision_of(one.block_on(answer)), 10);
}

/// Forwarded requests need a `kv-from` header, which holds the id of the sending node. An unknown
/// sender is accepted, because it might be a member that was added a moment ago.
#[test]
fn forwarded_requests_name_their_sender() {
    let (one, _two) = start_pair();
    let (status, text) = send_http(&one.address, "POST /raft/propose HTTP/1.1", b"");
    assert_eq!(status, 400, "{text}");
    let (status, text) = send_http(&one.address, "POST /raft/propose HTTP/1.1\nkv-from: 77", b"");
    assert_eq!(status, 200, "{text}");
    assert!(one.service.calls().is_empty());
}

#[test]
fn a_request_to_a_slow_peer_outlasts_the_raft_streams_that_time_out() {
    let mut listeners = bind_listeners(2);
    let (membership, answer_timeout) = (membership_at(&listeners), Duration::from_millis(100));
    let [one, two] = [1, 2].map(|id| {
        let config = PeersConfig { answer_timeout, ..PeersConfig::new(NodeId(id), CLUSTER) };
        Node::start_with_config(config, listeners.remove(0), membership.clone(), Box::new(|_| None))
    });
    *one.core.slow_peer_checks.lock().unwrap() = Some(0);
    let permits = two.service.hold_answers();
    let call = one.forward(NodeId(2), put(10), LONG_TIMEOUT);
    wait_until("the peer has the request", || two.service.calls().len() == 1);
    wait_until("the streams were opened three more times", || {
        one.send(message(1, 2, 1, heartbeat(1)));
        call.is_finished() || Some(3) <= *one.core.slow_peer_checks.lock().unwrap()
    });
    permits.add_permits(1);
    assert_eq!(revision_of(one.block_on(call).expect("no panic")), 10);
}

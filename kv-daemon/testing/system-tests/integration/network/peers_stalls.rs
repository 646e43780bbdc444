//! One connection between two nodes stops delivering, while TCP and the other connections work.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use kv_daemon::transport::PeersConfig;
use kv_service::call::ForwardResult;
use kv_service::request::Request;
use raft_core::message::Body;
use raft_core::transport::stream::Direction;
use raft_core::types::NodeId;

use crate::support::peers::{
    CLUSTER, Node, answer_with_success, append, bind_listeners, heartbeat, membership_at, message,
    put,
};
use crate::support::{TIMEOUT, wait_until};

const SMALL: (&str, usize) = ("POST /raft/propose ", 0);
const LARGE: (&str, usize) = ("POST /raft/propose-large ", 65 << 10);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Swallow,
    /// Adds 256 MiB to the length of the next forwarded frame.
    DamageLength,
    /// Delays all bytes until the fault is taken away.
    Hold,
}

/// One direction of a connection through the proxy.
struct Pipe {
    request_line: String,
    direction: Direction,
    fault: Mutex<Option<Fault>>,
    /// How often it has received bytes since it got its fault.
    faulty_read_count: AtomicUsize,
}

/// Node 1, which reaches node 2 through a proxy.
struct Pair {
    one: Node,
    two: Node,
    pipes: Arc<Mutex<Vec<Arc<Pipe>>>>,
    /// Makes each request differ from all others.
    last_number: AtomicUsize,
}

impl Pipe {
    fn start(self: Arc<Self>, mut from: TcpStream, mut to: TcpStream) {
        let ((sender, receiver), reader) = (mpsc::channel(), self.clone());
        thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let (mut bytes, mut fault) =
                    (buffer[..length].to_vec(), reader.fault.lock().unwrap());
                reader.faulty_read_count.fetch_add(fault.is_some().into(), Ordering::SeqCst);
                if fault.take_if(|it| *it == Fault::DamageLength).is_some() {
                    // The frame follows the line with the size of HTTP's chunk.
                    let line_end = bytes.iter().position(|it| *it == b'\n').unwrap();
                    bytes.iter_mut().skip(line_end + 4).take(1).for_each(|it| *it |= 0x10);
                }
                if *fault != Some(Fault::Swallow) && sender.send(bytes).is_err() {
                    break;
                }
            }
        });
        thread::spawn(move || {
            for bytes in receiver {
                wait_until("the bytes may pass", || {
                    *self.fault.lock().unwrap() != Some(Fault::Hold)
                });
                to.write_all(&bytes)?;
            }
            to.shutdown(Shutdown::Write)
        });
    }
}

fn pass(client: TcpStream, port: u16, pipes: &Mutex<Vec<Arc<Pipe>>>) -> io::Result<()> {
    let mut head = [0; 64];
    let length = client.peek(&mut head)?;
    let server = TcpStream::connect(("127.0.0.1", port))?;
    for (direction, from, to) in
        [(Direction::Requests, &client, &server), (Direction::Answers, &server, &client)]
    {
        let request_line = String::from_utf8_lossy(&head[..length]).into_owned();
        let (fault, faulty_read_count) = Default::default();
        let pipe = Arc::new(Pipe { request_line, direction, fault, faulty_read_count });
        pipes.lock().unwrap().push(pipe.clone());
        pipe.start(from.try_clone()?, to.try_clone()?);
    }
    Ok(())
}

impl Pair {
    fn start() -> Pair {
        let mut listeners = bind_listeners(2);
        let membership = membership_at(&listeners);
        let hidden = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = hidden.local_addr().unwrap().port();
        let proxy = std::mem::replace(&mut listeners[1], hidden);
        let pipes = Arc::<Mutex<Vec<_>>>::default();
        let proxy_pipes = pipes.clone();
        thread::spawn(move || {
            for client in proxy.incoming().map_while(Result::ok) {
                let pipes = proxy_pipes.clone();
                thread::spawn(move || pass(client, port, &pipes));
            }
        });
        let [one, two] = [1, 2].map(|id| {
            let answer_timeout = Duration::from_secs(1);
            let config = PeersConfig { answer_timeout, ..PeersConfig::new(NodeId(id), CLUSTER) };
            let (listener, make_answer) = (listeners.remove(0), Box::new(answer_with_success));
            Node::start_with_config(config, listener, membership.clone(), make_answer)
        });
        Pair { one, two, pipes, last_number: AtomicUsize::new(0) }
    }

    fn next_number(&self) -> usize {
        self.last_number.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Gives the fault to the connections that are open now, and that began with `request_line`.
    fn inject(&self, request_line: &str, direction: Direction, fault: Fault) -> Vec<Arc<Pipe>> {
        let mut pipes = self.pipes.lock().unwrap().clone();
        pipes.retain(|it| it.request_line.starts_with(request_line) && it.direction == direction);
        pipes.iter().for_each(|it| *it.fault.lock().unwrap() = Some(fault));
        pipes
    }

    fn is_answered(&self, size_min: usize, time_left: Duration) -> bool {
        let call = self.one.forward(NodeId(2), put(size_min + self.next_number()), time_left);
        matches!(self.one.block_on(call).unwrap(), ForwardResult::Answered(Ok(_)))
    }

    fn wait_for_answer(&self, size_min: usize) {
        wait_until("a request is answered", || self.is_answered(size_min, TIMEOUT));
    }

    /// Sends requests that become overdue, so that bytes keep flowing, until node 1 gives up the
    /// connection.
    fn wait_for_stall(&self, size_min: usize) {
        let error_count = || self.one.peers.stats()[0].error_count;
        let errors_before = error_count();
        wait_until("the connection is replaced", || {
            self.is_answered(size_min, Duration::from_millis(500));
            errors_before < error_count()
        });
    }

    fn assert_nothing_arrived_twice(&self) {
        let mut sizes = BTreeSet::new();
        for (request, _) in self.two.service.calls().iter() {
            let Request::Put { value, .. } = request else { panic!("{request:?}") };
            assert!(sizes.insert(value.len()), "the put of {} bytes came twice", value.len());
        }
    }
}

/// Regression: every write at that follower timed out, without an end.
#[test]
fn a_connection_for_forwarding_that_delivers_no_answers_is_replaced() {
    // The cases only wait, so they do it at the same time.
    thread::scope(|scope| {
        for ((request_line, size_min), direction, fault) in [
            (SMALL, Direction::Answers, Fault::Swallow),
            (SMALL, Direction::Answers, Fault::DamageLength),
            (SMALL, Direction::Requests, Fault::DamageLength),
            (LARGE, Direction::Requests, Fault::Swallow),
        ] {
            let pair = Pair::start();
            scope.spawn(move || {
                pair.wait_for_answer(size_min);
                pair.inject(request_line, direction, fault);
                pair.wait_for_stall(size_min);
                pair.wait_for_answer(size_min);
                pair.assert_nothing_arrived_twice();
            });
        }
    });
}

#[test]
fn a_slow_transfer_is_finished_although_requests_behind_it_are_overdue() {
    let (pair, (request_line, size_min)) = (Pair::start(), LARGE);
    pair.wait_for_answer(size_min);
    let pipes = pair.inject(request_line, Direction::Requests, Fault::Hold);
    let slow = pair.one.forward(NodeId(2), put(1 << 20), 10 * TIMEOUT);
    wait_until("the transfer has begun", || {
        pipes.iter().any(|it| 0 < it.faulty_read_count.load(Ordering::SeqCst))
    });
    pair.wait_for_stall(size_min);
    pair.wait_for_answer(size_min);
    assert!(!slow.is_finished());
    pipes.iter().for_each(|it| *it.fault.lock().unwrap() = None);
    let result = pair.one.block_on(slow).unwrap();
    assert!(matches!(result, ForwardResult::Answered(Ok(_))), "{result:?}");
    pair.assert_nothing_arrived_twice();
}

/// Regression: the follower answered heartbeats, and never got another entry.
#[test]
fn a_log_stream_that_delivers_no_answers_is_replaced() {
    let pair = Pair::start();
    // Like the Raft core, send again until an answer comes.
    let wait_for_answer = || {
        let first_id = pair.next_number() as u64;
        wait_until("an append is answered", || {
            for body in [heartbeat(1), append(1, 10)] {
                pair.one.send(message(1, 2, pair.next_number() as u64, body));
            }
            let ids = pair.one.core.received_ids(|it| matches!(it, Body::AppendReply { .. }));
            ids.iter().any(|id| first_id < *id)
        });
    };
    wait_for_answer();
    pair.inject("GET /raft/log ", Direction::Requests, Fault::Swallow);
    wait_for_answer();
}

//! Stops a move of slots at a chosen step. The shard map lists a proxy for each node, and the
//! proxies hold back the message between the clusters without which the move cannot go on.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use bytes::Bytes;
use carp::moves::ExportState;
use kv_service::codec::{decode_request, decode_result};
use kv_service::request::{Answer, Request};
use kv_service::sharding::{ShardAnswer, ShardRequest};
use kv_service::store::moves::ExportStep;

use crate::support::TIMEOUT;
use crate::support::http::Connection;

/// The length of the checksum with which a message between clusters begins.
const CHECKSUM_BYTES: usize = 4;

/// Where a move can be stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The destination has recorded the move. The source does not know of it.
    Import,
    /// The source has recorded it too.
    Export,
    /// The first piece (batch of keys) is on its way.
    Copy,
    /// The source has stopped the writes to the slots.
    Freeze,
    /// The final piece is on its way.
    Stage,
    /// The destination has all keys, and asks the source to give up the slots.
    Release,
    /// The source has given them up. The destination does not serve them yet.
    Activate,
    /// The destination serves them. The coordinator does not know that yet.
    Publish,
}

/// The proxies of all nodes. They end on drop.
#[derive(Default)]
pub struct MoveGate {
    shared: Arc<Shared>,
    ports: Vec<u16>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    closed_at: Option<Step>,
    last_step: Option<Step>,
    is_holding: bool,
    is_dropped: bool,
}

impl MoveGate {
    /// Starts a proxy at `port` for the node at `node_port`, and returns its URL.
    pub fn add_proxy(&mut self, port: u16, node_port: u16) -> String {
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let shared = Arc::clone(&self.shared);
        thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                if shared.state.lock().unwrap().is_dropped {
                    return;
                }
                let shared = Arc::clone(&shared);
                thread::spawn(move || shared.relay(caller, node_port));
            }
        });
        self.ports.push(port);
        format!("http://127.0.0.1:{port}")
    }

    /// Makes the next move stop at this step.
    pub fn close_at(&self, step: Step) {
        self.set(State { closed_at: Some(step), ..State::default() });
    }

    /// Waits until a move has stopped at that step.
    pub fn wait_until_holding(&self) {
        let state = self.shared.state.lock().unwrap();
        let wait = self.shared.changed.wait_timeout_while(state, TIMEOUT, |it| !it.is_holding);
        let State { is_holding, closed_at, last_step, .. } = *wait.unwrap().0;
        assert!(is_holding, "no move has reached {closed_at:?}; the last step was {last_step:?}");
    }

    pub fn open(&self) {
        self.set(State::default());
    }

    fn set(&self, state: State) {
        *self.shared.state.lock().unwrap() = state;
        self.shared.changed.notify_all();
    }
}

impl Drop for MoveGate {
    fn drop(&mut self) {
        self.set(State { is_dropped: true, ..State::default() });
        // A connection wakes each listener.
        self.ports.iter().for_each(|port| drop(TcpStream::connect(("127.0.0.1", *port))));
    }
}

impl Shared {
    /// Passes requests and responses until one side closes its connection.
    fn relay(&self, caller: TcpStream, node_port: u16) -> io::Result<()> {
        caller.set_nodelay(true)?;
        let mut caller = Connection::from(caller);
        let mut node = Connection::open(node_port, TIMEOUT)?;
        loop {
            let (head, body) = read_message(&mut caller)?;
            let is_from_cluster = head.contains("/carp/ask");
            let payload = |body: &[u8]| {
                body.get(CHECKSUM_BYTES..).filter(|_| is_from_cluster).map(Bytes::copy_from_slice)
            };
            if let Some(Ok(Request::Shard(request))) =
                payload(&body).map(|it| decode_request(&it).map(|it| it.request))
            {
                self.pass(|_| step_of_request(&request));
            }
            if node.is_closed() {
                node = Connection::open(node_port, TIMEOUT)?;
            }
            node.send(&[head.as_bytes(), &body].concat())?;

            let (head, body) = read_message(&mut node)?;
            if let Some(Ok(Ok(Answer::Shard(answer)))) = payload(&body).map(|it| decode_result(&it))
            {
                self.pass(|last_step| step_of_answer(&answer, last_step?));
            }
            caller.send(&[head.as_bytes(), &body].concat())?;
        }
    }

    /// Waits while the gate is closed at the step of a message. So repeated messages wait too.
    fn pass(&self, step_after: impl FnOnce(Option<Step>) -> Option<Step>) {
        let mut state = self.state.lock().unwrap();
        let Some(step) = step_after(state.last_step) else { return };
        state.last_step = Some(step);
        state.is_holding |= state.closed_at == Some(step);
        self.changed.notify_all();
        drop(self.changed.wait_while(state, |it| it.closed_at == Some(step)).unwrap());
    }
}

fn step_of_request(request: &ShardRequest) -> Option<Step> {
    match request {
        ShardRequest::Export(_, ExportStep::Begin { .. }) => Some(Step::Import),
        ShardRequest::Export(_, ExportStep::Release) => Some(Step::Release),
        _ => None,
    }
}

fn step_of_answer(answer: &ShardAnswer, last_step: Step) -> Option<Step> {
    match (answer, last_step) {
        (ShardAnswer::Export(Some(ExportState::Exporting)), _) => Some(Step::Export),
        (ShardAnswer::Export(Some(ExportState::Frozen)), _) => Some(Step::Freeze),
        (ShardAnswer::Export(Some(ExportState::Released { .. })), _) => Some(Step::Activate),
        (ShardAnswer::Piece(_), Step::Freeze | Step::Stage) => Some(Step::Stage),
        (ShardAnswer::Piece(_), _) => Some(Step::Copy),
        (ShardAnswer::Report(Some(report)), Step::Activate | Step::Publish) => {
            (!report.gained_slots.is_empty()).then_some(Step::Publish)
        }
        _ => None,
    }
}

/// Reads a request or a response. Returns its head and its body, ready to be sent on.
fn read_message(connection: &mut Connection) -> io::Result<(String, Vec<u8>)> {
    let (first_line, mut headers) = connection.read_head()?;
    let body = connection.read_body(&headers)?;
    if headers.remove("transfer-encoding").is_some() {
        headers.insert("content-length".to_owned(), body.len().to_string());
    }
    let lines = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
    Ok((format!("{first_line}\r\n{}\r\n", String::from_iter(lines)), body))
}

//! The calls that block, as futures. Each waits on a thread of its own, so it works in any runtime.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use super::errors::{OpenError, RemoveError, UpgradeError};
use super::events::NodeFailure;
use super::handle::Handle;
use super::lock;
use super::member::MemberOptions;
use super::open::{Node, open_disk};
use super::ticket::ticket;
use crate::cluster::Standing;
use crate::state_machine::{STACK_BYTES, StateMachine};
use crate::transport::MemberTransport;
use crate::types::NodeId;

/// Runs a blocking call on a new thread, and returns a future of its result. Use it for the ways to
/// open a node that have no `_async` form:
///
/// ```
/// use raft_core::{Node, NodeOptions, OpenError, StateMachine, unblock};
///
/// async fn open<S: StateMachine>(options: NodeOptions, state: S) -> Result<Node<S>, OpenError> {
///     unblock(move || Node::open_with("data", options, state)).await
/// }
/// ```
///
/// The call begins at once, and goes on if the future is dropped. Its panic resumes where the future
/// is awaited. If the system has no thread left, the call blocks.
pub fn unblock<T, F>(call: F) -> impl Future<Output = T> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let (responder, result) = ticket(|| Err(Box::new("the call was lost") as _));
    let job = Arc::new(Mutex::new(Some((call, responder))));
    let run = move || {
        let job = lock(&job).take();
        job.into_iter().for_each(|(call, it)| it.answer(catch_unwind(AssertUnwindSafe(call))));
    };
    let builder = thread::Builder::new().name("unblock".to_owned()).stack_size(STACK_BYTES);
    if builder.spawn(run.clone()).is_err() {
        run();
    }
    async { result.await.unwrap_or_else(|panic| resume_unwind(panic)) }
}

/// # In async code
///
/// These methods do what their namesakes do, without blocking the runtime. Each begins at once, and
/// goes on if its future is dropped; a node that nobody awaits is stopped as soon as it has opened.
/// Dropping a `Node` blocks like [`stop`](Node::stop), so call [`stop_async`](Node::stop_async).
impl<S: StateMachine> Node<S> {
    /// Like [`open`](Node::open).
    pub fn open_async<P: AsRef<Path>>(
        dir: P,
        state: S,
    ) -> impl Future<Output = Result<Node<S>, OpenError>> + Send + use<S, P> {
        let dir = dir.as_ref().to_owned();
        unblock(move || Node::open(dir, state))
    }

    /// Like [`open_member`](Node::open_member). If the future is dropped, the node soon stops waiting
    /// for others, as after [`MemberOptions::join_timeout`], and frees its directory and its port. It
    /// may be a member by then, so open the same directory again, or remove that member.
    pub fn open_member_async<P: AsRef<Path>, T: MemberTransport>(
        dir: P,
        options: MemberOptions,
        state: S,
        transport: T,
    ) -> impl Future<Output = Result<Node<S>, OpenError>> + Send + use<S, P, T> {
        let (dir, is_abandoned) = (dir.as_ref().to_owned(), Arc::default());
        let guard = SetOnDrop(Arc::clone(&is_abandoned));
        let opening = unblock(move || {
            Node::start_member(open_disk(&dir)?, options, state, transport, |_| {}, is_abandoned)
        });
        async move {
            let _guard = guard;
            opening.await
        }
    }

    /// Like [`stop`](Node::stop).
    pub fn stop_async(self) -> impl Future<Output = Result<(), NodeFailure>> + Send + use<S> {
        unblock(move || self.stop())
    }
}

/// # In async code
///
/// These methods do what their namesakes do, without blocking the runtime. Each begins at once, and
/// goes on if its future is dropped.
impl<S: StateMachine> Handle<S> {
    /// Like [`wait_until_voter`](Handle::wait_until_voter).
    pub fn wait_until_voter_async(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), Standing>> + Send + use<S> {
        let node = self.clone();
        unblock(move || node.wait_until_voter(timeout))
    }

    /// Like [`remove_member`](Handle::remove_member).
    pub fn remove_member_async(
        &self,
        id: NodeId,
    ) -> impl Future<Output = Result<(), RemoveError>> + Send + use<S> {
        let node = self.clone();
        unblock(move || node.remove_member(id))
    }

    /// Like [`finish_upgrade`](Handle::finish_upgrade).
    pub fn finish_upgrade_async(
        &self,
    ) -> impl Future<Output = Result<u32, UpgradeError>> + Send + use<S> {
        let node = self.clone();
        unblock(move || node.finish_upgrade())
    }
}

struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

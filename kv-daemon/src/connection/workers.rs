//! The threads that serve connections: one per core, each with a single-threaded async runtime. A
//! connection stays on its thread. When a batch of writes is committed, each thread is woken only
//! once, no matter how many of its connections wait for these writes (see [`batched_wake`]).

use std::future::Future;
use std::io;
use std::sync::{Arc, mpsc};
use std::thread;

use futures_util::FutureExt;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};

use crate::connection::batched_wake;
use crate::spawn;

/// A thread with an async runtime. Dropping this stops the thread and all its tasks.
#[derive(Debug)]
pub struct RuntimeThread {
    handle: Handle,
    /// Dropping this stops the thread.
    _stop_sender: oneshot::Sender<()>,
}

/// The threads that serve connections.
#[derive(Debug)]
pub struct Workers {
    threads: Vec<Worker>,
}

#[derive(Debug)]
struct Worker {
    thread: RuntimeThread,
    /// Each connection on this thread holds a clone, so the reference count tracks the number of
    /// connections.
    connection_counter: Arc<()>,
}

impl RuntimeThread {
    pub fn start(name: &str) -> io::Result<RuntimeThread> {
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let (runtime_sender, runtime_receiver) = mpsc::channel::<Runtime>();
        // The thread comes first. Without it the runtime would be dropped, for which tokio panics in a task.
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let Ok(runtime) = runtime_receiver.recv() else { return };
            spawn::task_on(runtime.handle(), batched_wake::run_wake_queue());
            // Nothing is ever sent. This returns when the sender is dropped.
            let _ = runtime.block_on(stop_receiver);
            // This does not wait for blocking tasks, such as looking up a host name.
            runtime.shutdown_background();
        })?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        runtime_sender.send(runtime).expect("the thread waits for its runtime");
        Ok(RuntimeThread { handle, _stop_sender: stop_sender })
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }
}

impl Workers {
    /// Starts one thread for each of `cores`.
    pub fn start(cores: usize) -> io::Result<Workers> {
        let start_worker = |number| {
            let thread = RuntimeThread::start(&format!("http-{number}"))?;
            Ok(Worker { thread, connection_counter: Arc::default() })
        };
        Ok(Workers { threads: (0..cores).map(start_worker).collect::<io::Result<_>>()? })
    }

    /// The runtime of the first thread, which is the best place for a task that wakes connections.
    /// If a node has only one client, `Workers::spawn` usually puts the client's connection on the
    /// first thread. The task can then wake the connection without a thread switch.
    pub fn first_runtime(&self) -> Handle {
        self.threads[0].thread.handle()
    }

    /// Runs `task`, which serves a connection, on the thread with the fewest connections, and adds
    /// it to `tasks`.
    pub fn spawn<F>(&self, tasks: &mut JoinSet<()>, task: F) -> AbortHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let least_busy =
            self.threads.iter().min_by_key(|it| Arc::strong_count(&it.connection_counter));
        let Worker { thread, connection_counter } =
            least_busy.expect("there is at least one thread");
        let counter_guard = Arc::clone(connection_counter);
        // An async block would hold the task twice.
        tasks.spawn_on(task.map(|()| drop(counter_guard)).boxed(), &thread.handle)
    }
}

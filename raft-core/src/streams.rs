//! Snapshots as streams: write one to an [`io::Write`], and read it from an [`io::Read`], without
//! cutting pieces. Your function runs on a thread of its own, and only a few pieces are in memory.
//!
//! ```
//! use std::sync::Arc;
//!
//! use raft_core::prelude::*;
//! use raft_core::streams::{SnapshotLoader, write_snapshot};
//!
//! #[derive(Default)]
//! struct Journal {
//!     lines: Vec<Arc<str>>,
//!     loader: SnapshotLoader<Vec<Arc<str>>>,
//! }
//!
//! impl StateMachine for Journal {
//!     type Reply = ();
//!     fn apply(&mut self, _at: LogPosition, line: &Bytes) {
//!         self.lines.push(String::from_utf8_lossy(line).into());
//!     }
//!     fn snapshot(&self) -> Box<dyn SnapshotSource> {
//!         let lines = self.lines.clone();
//!         write_snapshot(move |output| Ok(serde_json::to_writer(output, &lines)?))
//!     }
//!     fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
//!         if let Some(lines) = self.loader.step(step, |input| Ok(serde_json::from_reader(input)?))? {
//!             self.lines = lines;
//!         }
//!         Ok(())
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let node = Node::open(dir.path(), Journal::default())?;
//! node.submit_bytes("hello").wait()?;
//! node.snapshot_now().wait()?;
//! node.stop()?;
//! let node = Node::open(dir.path(), Journal::default())?;
//! assert_eq!(node.read(|journal| journal.lines.concat()).wait()?, "hello");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::error::Error;
use std::io::{self, BufWriter, Read, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use bytes::{Buf, Bytes};

use crate::state_machine::{
    Malformed, RestoreStep, STACK_BYTES, SnapshotSource, catch_panic, fallible_source,
};

const PIECE_BYTES: usize = 256 << 10;

type AnyError = Box<dyn Error + Send + Sync>;

/// A snapshot of what `write` writes, to return from
/// [`StateMachine::snapshot`](crate::state_machine::StateMachine::snapshot). Commands are applied
/// while `write` runs, so give it a view that does not change, such as a read transaction.
///
/// An error or a panic of `write` fails only this snapshot. If the node gives the snapshot up, the
/// output returns an error.
pub fn write_snapshot(
    write: impl FnOnce(&mut dyn Write) -> Result<(), AnyError> + Send + 'static,
) -> Box<dyn SnapshotSource> {
    let (sender, pieces) = sync_channel(1);
    let mut writer = Worker::start("snapshot-stream", pieces, move || {
        let mut output = BufWriter::with_capacity(PIECE_BYTES, PieceWriter(sender));
        write(&mut output)?;
        Ok(output.flush()?)
    });
    fallible_source(std::iter::from_fn(move || {
        let piece = writer.channel.as_ref()?.recv().ok();
        piece.map(Ok).or_else(|| writer.finish().err().map(Err))
    }))
}

/// Turns the steps of [`StateMachine::restore`](crate::state_machine::StateMachine::restore) into a
/// stream. Keep one in your state machine. `T` is what your function makes of the stream.
pub struct SnapshotLoader<T = ()>(Option<Worker<SyncSender<Option<Bytes>>, T>>);

impl<T: Send + 'static> SnapshotLoader<T> {
    /// Starts `read` at [`RestoreStep::Begin`], and returns its result at [`RestoreStep::End`]. The
    /// other steps drop their `read` unused.
    ///
    /// `read` has to read the whole snapshot. If the node gives the restore up, the input returns an
    /// error, so a part never looks like the whole.
    pub fn step(
        &mut self,
        step: RestoreStep,
        read: impl FnOnce(&mut dyn Read) -> Result<T, AnyError> + Send + 'static,
    ) -> Result<Option<T>, Malformed> {
        let piece = match step {
            RestoreStep::Begin => {
                self.begin(read);
                return Ok(None);
            }
            RestoreStep::Piece(piece) => Some(piece),
            RestoreStep::End => None,
        };
        let mut reader = self.0.take().ok_or_else(|| Malformed::new("no restore has begun"))?;
        let is_last = piece.is_none();
        // The thread ends early only with an error.
        if reader.channel.as_ref().is_none_or(|it| it.send(piece).is_err()) || is_last {
            return reader.finish().map(Some);
        }
        self.0 = Some(reader);
        Ok(None)
    }

    fn begin(&mut self, read: impl FnOnce(&mut dyn Read) -> Result<T, AnyError> + Send + 'static) {
        // An unfinished restore has to end before the next one touches the state.
        self.0 = None;
        let (sender, pieces) = sync_channel(1);
        self.0 = Some(Worker::start("restore-stream", sender, move || {
            let mut input = PieceReader { pieces, unread: Some(Bytes::new()) };
            let result = read(&mut input)?;
            match input.read(&mut [0])? {
                0 => Ok(result),
                _ => Err("the snapshot was not read to its end".into()),
            }
        }));
    }
}

impl<T> Default for SnapshotLoader<T> {
    fn default() -> SnapshotLoader<T> {
        SnapshotLoader(None)
    }
}

/// A thread, and our end of its channel. Dropping it closes the channel and waits for the thread.
struct Worker<C, T> {
    channel: Option<C>,
    thread: Option<io::Result<JoinHandle<Result<T, Malformed>>>>,
}

impl<C, T: Send + 'static> Worker<C, T> {
    fn start(
        name: &str,
        channel: C,
        work: impl FnOnce() -> Result<T, AnyError> + Send + 'static,
    ) -> Worker<C, T> {
        let builder = thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        let thread = builder.spawn(|| catch_panic(work)?.map_err(|why| Malformed(why.to_string())));
        Worker { channel: Some(channel), thread: Some(thread) }
    }
}

impl<C, T> Worker<C, T> {
    fn finish(&mut self) -> Result<T, Malformed> {
        self.channel = None;
        match self.thread.take() {
            Some(Ok(thread)) => thread.join().unwrap_or_else(|_| Err(Malformed::new("a panic"))),
            Some(Err(why)) => Err(Malformed(format!("a thread could not be started: {why}"))),
            None => Err(Malformed::new("the stream has ended")),
        }
    }
}

impl<C, T> Drop for Worker<C, T> {
    fn drop(&mut self) {
        let _ = self.finish();
    }
}

struct PieceWriter(SyncSender<Bytes>);

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        if !piece.is_empty() && self.0.send(Bytes::copy_from_slice(piece)).is_err() {
            return Err(io::Error::other("the node has given this snapshot up"));
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct PieceReader {
    pieces: Receiver<Option<Bytes>>,
    /// `None` at the end of the snapshot.
    unread: Option<Bytes>,
}

impl Read for PieceReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.as_ref().is_some_and(Bytes::is_empty) {
            let given_up = |_| io::Error::other("the node has given this restore up");
            self.unread = self.pieces.recv().map_err(given_up)?;
        }
        self.unread.as_mut().map_or(Ok(0), |unread| unread.reader().read(buffer))
    }
}

//! A bounded queue. Threads that must not block push items, and one task writes them to a socket.
//!
//! Pushing never blocks: an item that does not fit is refused. The reading side takes everything
//! that is queued in one go, so that items which were queued together are written together (see
//! [`QueueBody`]).

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;

use super::shared::lock;

/// Queued items are combined into chunks of about this many bytes, one for each write.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

pub(super) struct SendQueue<T> {
    state: Mutex<State<T>>,
    items_max: usize,
    bytes_max: usize,
}

struct State<T> {
    /// The items, each with its size in bytes.
    items: VecDeque<(T, usize)>,
    queued_bytes: usize,
    reader_waker: Option<Waker>,
    /// Whether [`QueueBody`] may take items. A new queue is readable. The task that forwards
    /// requests clears this flag to hold the items back until the peer has accepted the HTTP
    /// request whose body will carry them.
    is_readable: bool,
    is_closed: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PushError {
    Full,
    Closed,
}

impl<T> SendQueue<T> {
    /// A queue of at most `items_max` items and `bytes_max` bytes. An empty queue accepts one item
    /// of any size.
    pub(super) fn new(items_max: usize, bytes_max: usize) -> SendQueue<T> {
        let state = State {
            items: VecDeque::new(),
            queued_bytes: 0,
            reader_waker: None,
            is_readable: true,
            is_closed: false,
        };
        SendQueue { state: Mutex::new(state), items_max, bytes_max }
    }

    /// Adds an item whose size is `bytes`.
    pub(super) fn push(&self, item: T, bytes: usize) -> Result<(), PushError> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(PushError::Closed);
        }
        let fits = state.items.is_empty()
            || (state.items.len() < self.items_max && state.queued_bytes + bytes <= self.bytes_max);
        if !fits {
            return Err(PushError::Full);
        }
        state.queued_bytes += bytes;
        state.items.push_back((item, bytes));
        unlock_and_wake(state);
        Ok(())
    }

    /// Waits until the queue has an item or is closed. Returns `false` if it is closed.
    pub(super) async fn wait_for_item(&self) -> bool {
        std::future::poll_fn(|context| {
            let mut state = lock(&self.state);
            if state.is_closed {
                return Poll::Ready(false);
            }
            if !state.items.is_empty() {
                return Poll::Ready(true);
            }
            state.reader_waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    pub(super) fn take_all(&self) -> Vec<T> {
        let mut state = lock(&self.state);
        state.queued_bytes = 0;
        state.items.drain(..).map(|(item, _)| item).collect()
    }

    /// Sets whether [`QueueBody`] may take items.
    pub(super) fn set_readable(&self, is_readable: bool) {
        let mut state = lock(&self.state);
        state.is_readable = is_readable;
        unlock_and_wake(state);
    }

    /// Makes later pushes fail. Items that are already queued can still be read.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        unlock_and_wake(state);
    }
}

/// Releases the lock before waking the reader, because the reader needs the lock immediately.
fn unlock_and_wake<T>(mut state: MutexGuard<'_, State<T>>) {
    let waker = state.reader_waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Appends the bytes of an item to the buffer. Called once for each item, right before it is sent.
pub(super) type EncodeFn<T> = Box<dyn FnMut(T, &mut BytesMut) + Send + Sync>;

/// The queue as an HTTP body. Each chunk contains everything that was queued, up to
/// [`CHUNK_BYTES`]. The body ends when the queue is closed and empty.
pub(super) struct QueueBody<T> {
    queue: Arc<SendQueue<T>>,
    encode: EncodeFn<T>,
}

impl<T> QueueBody<T> {
    /// Creates a body that reads `queue`. A queue stores only one waker, so it must not have two
    /// readers at a time.
    pub(super) fn new(queue: Arc<SendQueue<T>>, encode: EncodeFn<T>) -> QueueBody<T> {
        QueueBody { queue, encode }
    }
}

impl<T> Stream for QueueBody<T> {
    type Item = Result<Bytes, Infallible>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut chunk = BytesMut::new();
        while chunk.len() < CHUNK_BYTES {
            let item = {
                let mut state = lock(&this.queue.state);
                let next = if state.is_readable { state.items.pop_front() } else { None };
                match next {
                    Some((item, bytes)) => {
                        state.queued_bytes -= bytes;
                        item
                    }
                    None if !chunk.is_empty() => break,
                    None if state.is_closed => return Poll::Ready(None),
                    None => {
                        state.reader_waker = Some(context.waker().clone());
                        return Poll::Pending;
                    }
                }
            };
            (this.encode)(item, &mut chunk);
        }
        Poll::Ready(Some(Ok(chunk.freeze())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::StreamExt;

    #[test]
    fn an_empty_queue_accepts_one_item_of_any_size_and_then_the_limits_apply() {
        let queue = SendQueue::new(2, 10);
        assert_eq!(queue.push(1, 100), Ok(()));
        assert_eq!(queue.push(2, 1), Err(PushError::Full), "too many bytes");
        assert_eq!(queue.take_all(), [1]);
        assert_eq!(queue.push(3, 5), Ok(()));
        assert_eq!(queue.push(4, 5), Ok(()));
        assert_eq!(queue.push(5, 0), Err(PushError::Full), "too many items");
        queue.close();
        assert_eq!(queue.take_all(), [3, 4]);
        assert_eq!(queue.push(6, 0), Err(PushError::Closed));
    }

    #[tokio::test]
    async fn queued_items_are_sent_in_one_chunk_once_the_queue_is_readable() {
        let queue = Arc::new(SendQueue::new(10, 10));
        queue.set_readable(false);
        queue.push(1, 1).expect("there is room");
        queue.push(2, 1).expect("there is room");
        let encode = |item: u8, chunk: &mut BytesMut| chunk.extend_from_slice(&[item]);
        let mut body = QueueBody::new(queue.clone(), Box::new(encode));
        let mut context = Context::from_waker(Waker::noop());
        let polled = Pin::new(&mut body).poll_next(&mut context);
        assert_eq!(polled, Poll::Pending, "the queue is not readable yet");
        queue.set_readable(true);
        assert_eq!(body.next().await, Some(Ok(Bytes::from_static(&[1, 2]))));
        queue.close();
        assert_eq!(body.next().await, None);
    }
}

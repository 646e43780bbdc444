//! Records a call of etcd's API, also if it is dropped with its connection. A stream is counted
//! message by message, and any other call at its end.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_api::json::top::ClientLoad;
use kv_api::keys::KEY_BYTES_MAX;
use kv_proto::request_op::Request as Op;
use kv_proto::status::Code;
use kv_proto::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

use super::context::Context;
use super::convert;
use crate::telemetry::load::{Description, OpenStream};

/// A key keeps its whole request in memory, so those of a longer request are copied.
const KEPT_REQUEST_BYTES_MAX: usize = 2 << 10;

static NO_END: Bytes = Bytes::new();

/// etcd's `key` and `range_end`.
type Bounds<'a> = [&'a Bytes; 2];

pub struct Meter {
    pub context: Arc<Context>,
    began_at: Instant,
    uncounted: ClientLoad,
    bounds: Option<[Bytes; 2]>,
    pub stream: Option<Box<OpenStream>>,
    pub code: Code,
}

impl Meter {
    pub fn new(context: Arc<Context>) -> Meter {
        let stays_open = context.method.is_stream || context.method.is_waiting();
        let source = stays_open.then(|| context.source()).flatten();
        let stream = source.map(|it| context.shared.node.load.open_stream(&it));
        let (began_at, uncounted) = (Instant::now(), ClientLoad::default());
        Meter { context, began_at, uncounted, bounds: None, stream, code: Code::Canceled }
    }

    pub fn count_request(&mut self, bytes: usize) {
        self.count(ClientLoad { bytes_in: bytes as u64, ..ClientLoad::of_request(false) });
    }

    pub fn count(&mut self, load: ClientLoad) {
        match &self.stream {
            Some(stream) => stream.load.count(&stream.source, load, Instant::now()),
            None => self.uncounted.include(load),
        }
    }

    /// Keeps the keys of a request with this many bytes for the log.
    pub fn note_keys(&mut self, request: &impl Any, bytes: usize) {
        let keep = |key: &Bytes| match bytes <= KEPT_REQUEST_BYTES_MAX {
            true => key.clone(),
            false => Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]),
        };
        self.bounds = bounds_of(request).map(|it| it.map(keep));
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        let (context, code, mut total) = (&self.context, self.code, self.uncounted);
        context.record_end(code);
        let Some(source) = context.source() else { return };
        total.requests = self.stream.is_none().into();
        total.refusals = u64::from(matches!(
            code,
            Code::Unauthenticated
                | Code::PermissionDenied
                | Code::ResourceExhausted
                | Code::Unavailable
        ));
        let (load, now) = (&context.shared.node.load, Instant::now());
        load.count(&source, total, now);
        if self.stream.is_none() {
            load.log_if_heavy(&source, total, now - self.began_at, || Description {
                operation: context.method.name.to_owned(),
                range: self.bounds.as_ref().and_then(|[key, end]| convert::range(key, end).ok()),
                status: format!("{code:?}"),
            });
        }
    }
}

/// The first range of a request, or else its first key.
fn bounds_of(request: &impl Any) -> Option<Bounds<'_>> {
    let request: &dyn Any = request;
    if let Some(RangeRequest { key, range_end, .. }) = request.downcast_ref() {
        return Some([key, range_end]);
    } else if let Some(DeleteRangeRequest { key, range_end, .. }) = request.downcast_ref() {
        return Some([key, range_end]);
    } else if let Some(PutRequest { key, .. }) = request.downcast_ref() {
        return Some([key, &NO_END]);
    }
    let txn = request.downcast_ref::<TxnRequest>()?;
    let operations = txn.success.iter().chain(&txn.failure);
    let used = operations.filter_map(|it| match it.request.as_ref()? {
        Op::RequestRange(it) => bounds_of(it),
        Op::RequestPut(it) => bounds_of(it),
        Op::RequestDeleteRange(it) => bounds_of(it),
        Op::RequestTxn(it) => bounds_of(it),
    });
    let compared = txn.compare.iter().map(|it| [&it.key, &it.range_end]);
    compared.chain(used).min_by_key(|[_, end]| end.is_empty())
}

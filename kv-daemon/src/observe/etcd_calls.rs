//! Counts the calls of etcd's API, over gRPC and as JSON.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use super::prometheus::Text;
use kv_proto::status::Code;

#[derive(Debug, Default)]
pub struct EtcdCalls {
    /// The number of finished calls, by method and status code.
    finished: Mutex<BTreeMap<(&'static str, Code), u64>>,
    /// Each call in progress holds a clone, so the reference count tracks the number of calls.
    inflight: Arc<()>,
}

impl EtcdCalls {
    /// Counts a call as in progress until the returned value is dropped.
    pub fn begin(&self) -> Arc<()> {
        Arc::clone(&self.inflight)
    }

    pub fn inflight(&self) -> u64 {
        Arc::strong_count(&self.inflight) as u64 - 1
    }

    pub fn record(&self, method: &'static str, code: Code) {
        let mut finished = self.finished.lock().unwrap_or_else(PoisonError::into_inner);
        *finished.entry((method, code)).or_default() += 1;
    }

    pub fn write(&self, text: &mut Text) {
        let name = "kv_etcd_calls_total";
        text.family(name, "counter", "Completed calls to the etcd API.");
        let finished = self.finished.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for ((method, code), count) in finished {
            text.sample(name, &[("method", method), ("code", &format!("{code:?}"))], count);
        }
    }
}

//! Counts calls to the etcd API for the metrics, whether they arrive over gRPC or as JSON.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::telemetry::prometheus::MetricsWriter;
use kv_proto::status::Code;

#[derive(Debug, Default)]
pub struct EtcdCallMetrics {
    /// The number of finished calls, by method, whether it is a stream, and status code.
    finished_counts: Mutex<BTreeMap<(&'static str, bool, Code), u64>>,
}

impl EtcdCallMetrics {
    pub fn record_finished(&self, method: &'static str, is_stream: bool, code: Code) {
        let mut finished_counts =
            self.finished_counts.lock().unwrap_or_else(PoisonError::into_inner);
        *finished_counts.entry((method, is_stream, code)).or_default() += 1;
    }

    pub fn write_metrics(&self, text: &mut MetricsWriter) {
        let name = "kv_etcd_calls_total";
        text.start_family(name, "counter", "Completed calls to the etcd API.");
        let finished_counts =
            self.finished_counts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for ((method, _, code), count) in &finished_counts {
            text.sample(name, &[("method", method), ("code", &format!("{code:?}"))], count);
        }
        let name = "grpc_server_handled_total";
        text.start_family(name, "counter", "Completed calls to the etcd API, as etcd counts them.");
        for ((method, is_stream, code), count) in finished_counts {
            let (service, method) = method.split_once('/').unwrap_or_default();
            let package = if service.contains('.') { "" } else { "etcdserverpb." };
            let kind = match (is_stream, service) {
                (false, _) => "unary",
                (true, "Watch" | "Lease") => "bidi_stream",
                (true, _) => "server_stream",
            };
            let code = if code == Code::Ok { "OK".to_owned() } else { format!("{code:?}") };
            let service = format!("{package}{service}");
            let labels = [
                ("grpc_code", &*code),
                ("grpc_method", method),
                ("grpc_service", &service),
                ("grpc_type", kind),
            ];
            text.sample(name, &labels, count);
        }
    }
}

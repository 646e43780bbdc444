//! Tells the core when the log stream to a peer is stalled, as on a link that drops large packets.
//! [`StallDetector`] has the rule.

use std::convert::Infallible;
use std::time::Duration;

use raft_core::internal::{SocketMonitor, StallDetector};
use raft_core::transport::StallReport;
use raft_core::types::NodeId;
use tokio::time::sleep;

use super::shared::Shared;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// While all bytes are acknowledged, so that an idle node wakes rarely.
const IDLE_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Samples one connection, until the future is dropped with it.
pub(super) async fn watch(
    shared: &Shared,
    peer: NodeId,
    mut monitor: SocketMonitor,
    detector: &mut StallDetector,
) -> Infallible {
    sleep(SAMPLE_INTERVAL).await;
    while let Some(state) = monitor.sample() {
        report(shared, peer, detector.record(state));
        sleep(if state.has_unacked_bytes { SAMPLE_INTERVAL } else { IDLE_SAMPLE_INTERVAL }).await;
    }
    std::future::pending().await
}

pub(super) fn report(shared: &Shared, peer: NodeId, report: Option<StallReport>) {
    if let (Some(core), Some(report)) = (shared.local_node.get(), report) {
        core.report_stall(peer, report);
    }
}

//! gRPC's own health service. As in etcd, it says whether the node runs, and needs no quorum.

use std::sync::Arc;
use std::time::Duration;

use kv_proto::health_check_response::ServingStatus;
use kv_proto::status::{Code, Status};
use kv_proto::{HealthCheckRequest, HealthCheckResponse};
use kv_service::call::readiness::Purpose;
use tokio::time::sleep;

use super::call::Call;
use super::context::Context;
use super::errors::canceled;
use crate::lifecycle::Stage;
use crate::node::observe::status::fatal_failure;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn check(
    context: Arc<Context>,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Status> {
    match status_of(&context, &request) {
        ServingStatus::ServiceUnknown => Err(Status::new(Code::NotFound, "unknown service")),
        status => Ok(HealthCheckResponse { status: status.into() }),
    }
}

pub async fn watch(mut call: Call<'_>) -> Result<(), Status> {
    let (request, mut last_sent) = (call.only_request().await?, None);
    loop {
        let status = status_of(&call.context, &request);
        if last_sent.replace(status) != Some(status) {
            call.send(HealthCheckResponse { status: status.into() }).await?;
        }
        call.context.check_token_and_availability()?;
        tokio::select! {
            () = sleep(CHECK_INTERVAL) => {}
            () = call.transport.canceled() => return Err(canceled()),
            status = call.context.drained() => return Err(status),
        }
    }
}

fn status_of(context: &Context, request: &HealthCheckRequest) -> ServingStatus {
    if !request.service.is_empty() {
        ServingStatus::ServiceUnknown
    } else if context.shared.node.check_readiness(Purpose::All).is_ok()
        && !context.shared.node.lifecycle.has_reached(Stage::HandingOver)
        && fatal_failure(&context.shared.node).is_none()
    {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    }
}

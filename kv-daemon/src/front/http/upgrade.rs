//! `GET /cluster/upgrade` and `POST /cluster/upgrade/finish`: the level of the cluster, and the
//! levels that its members support.

use super::reply::Response;
use super::request::{HttpError, RequestContext};
use crate::node::admin::upgrade;

pub async fn status(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let status = upgrade::status(context.node, context.deadline).await?;
    Ok(context.json(&status))
}

pub async fn finish(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let status = upgrade::finish(context.admin()?).await?;
    Ok(context.json(&status))
}

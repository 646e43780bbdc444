//! `/cluster/digest`, with which `kv check consistency` compares the stores of all nodes.

use super::reply::Response;
use super::request::{HttpError, RequestContext, bad_param};
use crate::node::admin::digest;

/// `POST /cluster/digest`
pub async fn create_checkpoint(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let entry = digest::create_checkpoint(context.admin()?).await?;
    Ok(context.json(&entry))
}

/// `GET /cluster/digest?index=`
pub async fn get_digest(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let index = context.params.take_number("index")?;
    context.refuse_unknown_params_and_conditions()?;
    let index = index.ok_or_else(|| bad_param("pass the `index` that POST returned".to_owned()))?;
    let digest = digest::take(context.local_admin()?, index).await?;
    Ok(context.json(&digest))
}

//! The body of `PUT /api/v1/kv/{key}`: JSON with the value in base64.
//! The paths under `/api/v1` have no handlers of their own:
//! [`super::routes::find`] maps them to the normal routes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;

use super::request::{HttpError, RequestContext, bad_param, checked_json, parse_json};
use crate::connection::body::{Body, BodyError};
use crate::front::shared::SMALL_VALUE_BYTES_MAX;

/// Reads a JSON body with the fields `value` and, optionally, `key`. The returned `Body` holds the
/// decoded value instead of the JSON.
pub async fn read_value(context: &mut RequestContext<'_>, key: &Bytes) -> Result<Body, HttpError> {
    let bytes_max = context.node.value_bytes_max;
    // The body may be larger than the value: base64 adds a third, and the body may also contain
    // the key.
    let mut body = context.read_body(2 * bytes_max + (8 << 10)).await?;
    body.bytes = if body.bytes.len() <= SMALL_VALUE_BYTES_MAX {
        parse_value(&body.bytes, key, bytes_max)?
    } else {
        let (json, key) = (body.bytes.clone(), key.clone());
        context
            .api
            .shared
            .run_in_background(async move { parse_value(&json, &key, bytes_max) })
            .await?
    };
    if bytes_max < body.bytes.len() as u64 {
        return Err(BodyError::TooLarge { bytes_max }.into());
    }
    Ok(body)
}

/// Extracts the value from the JSON body of a `PUT`. A key named in the body must equal `key`.
fn parse_value(json: &[u8], key: &[u8], bytes_max: u64) -> Result<Bytes, HttpError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Fields {
        key: Option<String>,
        value: String,
    }
    let body: Fields = parse_json(&checked_json(json, bytes_max)?, r#"{"value":"SGk="}"#)?;
    if body.key.is_some_and(|body_key| body_key.as_bytes() != key) {
        return Err(bad_param("`key` does not match the key in the path".to_owned()));
    }
    let value = STANDARD.decode(body.value);
    value.map(Bytes::from).map_err(|_| bad_param("`value` is not base64".to_owned()))
}

//! `/api/v1/kv`: keys with base64 values in JSON, as older programs expect them. All other paths
//! below `/api/v1` behave like the same path without the prefix ([`super::routes::find`]).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use warp::http::StatusCode;

use super::keys::{SMALL_VALUE_BYTES_MAX, ask_in_background};
use super::reply::{self, Problem, Response};
use super::request::{Refused, RequestContext, bad_param, internal, parse_json};
use crate::front::access::Role;
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Condition, LIST_ITEMS_MAX, ListQuery, ListShape, ReadLevel, Record, Request,
};

/// `GET /api/v1/kv/{key}`
pub async fn get(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let (key, origin) = (context.key()?, context.origin()?);
    context.allow_key(&key, Role::Read)?;
    let request = Request::Get { key: key.clone(), revision: None, level: ReadLevel::Linearizable };
    let answer = context.node.ask(request, context.deadline, origin).await?;
    let Answer::Got { record, revision } = answer else { return Err(internal()) };
    let record = record.ok_or_else(|| Problem::no_key(revision))?;
    Ok(reply::json(StatusCode::OK, &item(&key, &record), context.pretty))
}

/// `PUT /api/v1/kv/{key}`
pub async fn put(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let (key, origin, retry_key) = (context.key()?, context.origin()?, context.retry_key()?);
    context.allow_key(&key, Role::Write)?;
    // A value grows by a third in base64.
    let bytes_max = 2 * context.node.value_bytes_max + (8 << 10);
    let body = context.body(bytes_max).await?;
    let is_small = body.bytes.len() <= SMALL_VALUE_BYTES_MAX;
    let value = match is_small {
        true => value_of(&body.bytes, &key)?,
        false => {
            let (json, key) = (body.bytes.clone(), key.clone());
            context.api.shared.in_background(async move { value_of(&json, &key) }).await?
        }
    };
    let condition = Condition { retry_key, ..Condition::default() };
    let request = Request::Put { key: key.clone(), value, condition };
    let answer = match is_small {
        true => context.node.ask(request, context.deadline, origin).await?,
        false => ask_in_background(&context, request, origin).await?,
    };
    let Answer::Put { revision, created, version } = answer else { return Err(internal()) };
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    let json = json!({
        "key": String::from_utf8_lossy(&key), "revision": revision, "version": version, "created": created,
    });
    Ok(reply::json(status, &json, context.pretty))
}

/// Extracts the value from the JSON body of a `PUT`. A key named in the body must equal `key`.
fn value_of(json: &[u8], key: &[u8]) -> Result<Bytes, Refused> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Body {
        key: Option<String>,
        value: String,
    }
    let body: Body = parse_json(json, r#"{"value":"SGk="}"#)?;
    if body.key.is_some_and(|named| named.as_bytes() != key) {
        return Err(bad_param("`key` is not the key in the path".to_owned()));
    }
    let value = STANDARD.decode(body.value);
    value.map(Bytes::from).map_err(|_| bad_param("`value` is not base64".to_owned()))
}

/// `GET /api/v1/kv`: the first keys with this `prefix`.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let prefix = context.params.take("prefix").unwrap_or_default().into_owned();
    context.refuse_more_params_or_conditions()?;
    let range = KeyRange::with_prefix(&prefix);
    let query =
        ListQuery { range, limit: LIST_ITEMS_MAX, shape: ListShape::Items, ..Default::default() };
    let request = Request::List { query, revision: None, level: ReadLevel::Linearizable };
    context.allow(&request)?;
    let answer = context.node.ask(request, context.deadline, context.origin()?).await?;
    let Answer::Listed(listed) = answer else { return Err(internal()) };
    let items: Vec<Value> = listed.items.iter().map(|(key, record)| item(key, record)).collect();
    let json = json!({ "items": items, "count": listed.count, "more": listed.next.is_some() });
    Ok(reply::json(StatusCode::OK, &json, context.pretty))
}

fn item(key: &Bytes, record: &Record) -> Value {
    json!({
        "key": String::from_utf8_lossy(key), "value": STANDARD.encode(&record.value),
        "revision": record.mod_revision, "version": record.version,
    })
}

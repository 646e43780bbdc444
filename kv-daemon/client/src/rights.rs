//! The requests to `/auth`. Any node of any cluster accepts them.

use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::Client;
use crate::classify::RequestKind;
use crate::error::Error;
use crate::json::rights::RightsChanged;
use crate::keys::parse_json;
use crate::pool::HttpRequest;
use crate::url::percent_encode;

/// The path of a user, a role or a token: `kind` is `users`, `roles` or `tokens`.
pub fn path_of(kind: &str, name: &str) -> String {
    let mut path = format!("/auth/{kind}/");
    percent_encode(&mut path, name.as_bytes(), b"-._~");
    path
}

/// Reads a part of the rights.
pub async fn read<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, Error> {
    parse_json(&client.request(None, RequestKind::Read, HttpRequest::get(path)).await?)
}

/// Changes the rights. The servers do not recognize a repeated change, so it has no
/// `Idempotency-Key`, and is sent again only if it was not applied.
pub async fn change(
    client: &Client,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<RightsChanged, Error> {
    let mut request = HttpRequest::new(method, path);
    request.body = body.map(|it| it.to_string().into()).unwrap_or_default();
    parse_json(&client.request(None, RequestKind::Write, request).await?)
}

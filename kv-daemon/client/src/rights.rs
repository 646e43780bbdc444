//! The requests to `/auth` and `/quotas`. Any node of any cluster accepts them.

use carp::ClusterName;
use hyper::Method;
use kv_api::json::rights::{PrefixQuota, RightsChanged};
use kv_api::url::{percent_encode, push_param};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::Client;
use crate::classify::RequestKind;
use crate::error::Error;
use crate::keys::parse_json;
use crate::pool::HttpRequest;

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
    let has_secret = matches!(path, "/auth/enable" | "/auth/tokens")
        || body.as_ref().and_then(|it| it["password"].as_str()).is_some_and(|it| !it.is_empty());
    let private_client = has_secret.then(|| client.for_secret());
    let (client, mut request) =
        (private_client.as_ref().unwrap_or(client), HttpRequest::new(method, path));
    request.body = body.map(|it| it.to_string().into()).unwrap_or_default();
    parse_json(&client.request(None, RequestKind::Write, request).await?)
}

/// The path and query for the quota of a prefix.
pub fn quotas_target(prefix: &[u8]) -> String {
    let mut target = "/quotas?prefix=".to_owned();
    percent_encode(&mut target, prefix, b"-._~/");
    target
}

/// The quotas that cover any key with this prefix, in one cluster.
pub async fn quotas(
    client: &Client,
    cluster: Option<&ClusterName>,
    prefix: &[u8],
) -> Result<Vec<PrefixQuota>, Error> {
    let mut target = quotas_target(prefix);
    cluster.inspect(|it| push_param(&mut target, "cluster", it.as_str().as_bytes()));
    read(client, &target).await
}

//! `GET /openapi.json`: the table of routes in the format of OpenAPI 3.1, for tools that generate
//! clients or API documentation.

use serde_json::{Map, Value, json};
use warp::http::StatusCode;

use super::reply::{self, Response};
use super::request::{HttpError, RequestContext};
use super::routes::{ROUTES, Route};

/// A path, a method, and the name and meaning of each parameter.
type RouteParams = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const LEASE_KEY_PARAM: (&str, &str) =
    ("key", "with sharding: any key owned by the cluster that holds the lease");

const REDIRECT_PARAM: (&str, &str) =
    ("redirect", "on a follower, redirect to the leader (307) instead of forwarding");

/// The query parameters of each route, except `timeout` and `pretty`, which all routes accept.
const QUERY_PARAMS: [RouteParams; 12] = [
    (
        "/kv/{key}",
        "get",
        &[
            ("consistency", "linearizable (the default) or stale"),
            ("max_stale", "fail a stale read if the last leader contact is older than this"),
            ("rev", "read the value as it was at this revision"),
            ("wait", "how long to wait for a change; requires `index`"),
            ("index", "wait for a change newer than this revision; requires `wait`"),
        ],
    ),
    (
        "/kv/{key}",
        "put",
        &[
            ("cas", "write only if the key is at this revision; 0: only if it does not exist"),
            ("prev", "return the record that was replaced"),
            ("ttl", "delete the key if it is not written again within this time"),
            ("lease", "delete the key when this lease ends"),
            REDIRECT_PARAM,
        ],
    ),
    (
        "/kv/{key}",
        "delete",
        &[
            ("cas", "delete only if the key is at this revision"),
            ("prev", "return the record that was deleted"),
            REDIRECT_PARAM,
        ],
    ),
    (
        "/kv",
        "get",
        &[
            ("prefix", "only keys with this prefix"),
            ("start", "only keys at or after this one"),
            ("end", "only keys before this one"),
            ("separator", "group keys into folders at this character, after the prefix"),
            ("reverse", "list the keys in descending order"),
            ("limit", "the maximum number of items per page"),
            ("cursor", "the value of the field `next` in the previous page"),
            ("keys", "return only the keys, without values"),
            ("count", "return only the number of keys"),
            ("rev", "list the keys as they were at this revision"),
            ("scatter", "list the keys of all clusters"),
            ("consistency", "linearizable (the default) or stale"),
            ("max_stale", "fail a stale read if the last leader contact is older than this"),
        ],
    ),
    (
        "/kv",
        "delete",
        &[
            ("prefix", "only keys with this prefix"),
            ("start", "only keys at or after this one"),
            ("end", "only keys before this one"),
            ("all", "delete all keys"),
            ("scatter", "delete in all clusters"),
        ],
    ),
    (
        "/watch",
        "get",
        &[
            ("key", "only this key"),
            ("prefix", "only keys with this prefix"),
            ("from", "start at this revision, inclusive"),
            ("prev", "include the previous record with each change"),
        ],
    ),
    ("/leases", "get", &[("after", "continue after this id"), LEASE_KEY_PARAM]),
    ("/leases", "post", &[LEASE_KEY_PARAM]),
    ("/leases/{id}", "get", &[LEASE_KEY_PARAM]),
    ("/leases/{id}", "delete", &[LEASE_KEY_PARAM]),
    ("/leases/{id}", "post", &[LEASE_KEY_PARAM]),
    (
        "/carp/members/{id}",
        "delete",
        &[("accept_data_loss", "remove a lost cluster and give up its keys")],
    ),
];

pub async fn openapi(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    Ok(reply::json(StatusCode::OK, &document(), context.pretty))
}

fn document() -> Value {
    let mut paths: Map<String, Value> =
        ROUTES.iter().map(|route| (route.path.to_owned(), path_item(route))).collect();
    // The route table cannot express a suffix after a variable, as in `/leases/{id}/keepalive`, so
    // it lists two POST requests under their parent paths. Move them to their real paths.
    for (path, action) in [("/leases/{id}", "keepalive"), ("/cluster/nodes/{id}", "promote")] {
        if let Some(post) = paths.get_mut(path).and_then(|it| it.as_object_mut()?.remove("post")) {
            paths.insert(format!("{path}/{action}"), json!({ "post": post }));
        }
    }
    let problem_schema = json!({
        "type": "object",
        "description": "RFC 9457",
        "properties": {
            "type": { "type": "string" }, "title": { "type": "string" }, "status": { "type": "integer" },
            "detail": { "type": "string" }, "outcome": { "enum": ["not_applied", "unknown"] },
        },
    });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "kv", "version": env!("CARGO_PKG_VERSION"), "license": { "name": "MIT", "identifier": "MIT" },
            "description": "A replicated key-value store. Every node accepts every request.",
        },
        "paths": paths,
        "components": { "schemas": { "Problem": problem_schema } },
    })
}

fn path_item(route: &Route) -> Value {
    let path = route.path;
    let path_variable = path.split_once('{').and_then(|(_, rest)| rest.strip_suffix('}'));
    let mut item = Map::new();
    for method in route.methods() {
        let method = method.to_lowercase();
        let mut parameters: Vec<Value> =
            path_variable.iter().map(|name| parameter(name, "path", "percent-encoded")).collect();
        let route_params = QUERY_PARAMS
            .iter()
            .filter(|(entry_path, entry_method, _)| *entry_path == path && *entry_method == method);
        parameters.extend(
            route_params
                .flat_map(|(_, _, params)| params.iter())
                .map(|(name, description)| parameter(name, "query", description)),
        );
        parameters.push(parameter("timeout", "query", "how long the request may take, such as 5s"));
        parameters.push(parameter("pretty", "query", "indent JSON"));
        if route.accesses_keys && method != "get" {
            let description =
                "a unique id for this write; retries with the same id are applied only once";
            parameters.push(parameter("Idempotency-Key", "header", description));
        }
        if path == "/kv/{key}" {
            parameters.push(parameter(
                "If-Match",
                "header",
                "only if the key is at this revision; `*`: only if it exists",
            ));
            parameters.push(parameter(
                "If-None-Match",
                "header",
                "only if the key is not at this revision; `*`: only if it does not exist",
            ));
        }
        let problem_content = json!({ "schema": { "$ref": "#/components/schemas/Problem" } });
        let mut operation = json!({
            "summary": route.description,
            "parameters": parameters,
            "responses": {
                "2XX": { "description": "success" },
                "default": { "description": "failure", "content": { "application/problem+json": problem_content } },
            },
        });
        if ["put", "post", "patch"].contains(&method.as_str()) {
            operation["requestBody"] = json!({ "content": { "*/*": {} } });
        }
        item.insert(method, operation);
    }
    item.into()
}

fn parameter(name: &str, location: &str, description: &str) -> Value {
    json!({
        "name": name, "in": location, "required": location == "path", "description": description,
        "schema": { "type": "string" },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_query_parameter_is_in_the_document() {
        let document = document();
        for (path, method, params) in QUERY_PARAMS {
            let is_renewal = (path, method) == ("/leases/{id}", "post");
            let path = if is_renewal { "/leases/{id}/keepalive" } else { path };
            let parameters = &document["paths"][path][method]["parameters"];
            let query_params =
                parameters.as_array().unwrap().iter().filter(|it| it["in"] == "query");
            // Every route also has `timeout` and `pretty`.
            assert_eq!(query_params.count(), params.len() + 2, "{method} {path}");
        }
    }

    #[test]
    fn only_writes_of_keys_have_an_idempotency_key() {
        let document = document();
        let has_idempotency_key = |path: &str, method: &str| {
            let parameters = document["paths"][path][method]["parameters"].as_array().unwrap();
            parameters.iter().any(|it| it["name"] == "Idempotency-Key")
        };
        assert!(has_idempotency_key("/kv/{key}", "put") && has_idempotency_key("/txn", "post"));
        assert!(
            !has_idempotency_key("/kv/{key}", "get")
                && !has_idempotency_key("/cluster/nodes", "post")
        );
    }
}

//! `GET /openapi.json`: the table of routes in the format of OpenAPI 3.1, for tools that generate
//! clients or API documentation.

use serde_json::{Map, Value, json};
use warp::http::StatusCode;

use super::reply::{self, Response};
use super::request::{Refused, RequestContext};
use super::routes::{ROUTES, Route};

/// A path, a method, and the name and meaning of each parameter.
type Params = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const KEY_OF_LEASE: (&str, &str) =
    ("key", "with sharding: any key owned by the cluster that holds the lease");

const REDIRECT: (&str, &str) =
    ("redirect", "on a follower, redirect to the leader (307) instead of forwarding");

/// The query parameters of the requests for keys, besides the common `timeout` and `pretty`.
const PARAMS: [Params; 12] = [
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
            REDIRECT,
        ],
    ),
    (
        "/kv/{key}",
        "delete",
        &[
            ("cas", "delete only if the key is at this revision"),
            ("prev", "return the record that was deleted"),
            REDIRECT,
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
    ("/leases", "get", &[("after", "continue after this id"), KEY_OF_LEASE]),
    ("/leases", "post", &[KEY_OF_LEASE]),
    ("/leases/{id}", "get", &[KEY_OF_LEASE]),
    ("/leases/{id}", "delete", &[KEY_OF_LEASE]),
    ("/leases/{id}", "post", &[KEY_OF_LEASE]),
    (
        "/carp/members/{id}",
        "delete",
        &[("accept_data_loss", "remove a lost cluster and give up its keys")],
    ),
];

pub async fn openapi(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    Ok(reply::json(StatusCode::OK, &document(), context.pretty))
}

fn document() -> Value {
    let mut paths: Map<String, Value> =
        ROUTES.iter().map(|route| (route.path.to_owned(), path_item(route))).collect();
    // Move these requests to their real paths. The route table lists them under the parent path,
    // because it cannot express a suffix after a variable, as in `/leases/{id}/keepalive`.
    for (path, action) in [("/leases/{id}", "keepalive"), ("/cluster/nodes/{id}", "promote")] {
        if let Some(post) = paths.get_mut(path).and_then(|it| it.as_object_mut()?.remove("post")) {
            paths.insert(format!("{path}/{action}"), json!({ "post": post }));
        }
    }
    let problem = json!({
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
        "components": { "schemas": { "Problem": problem } },
    })
}

fn path_item(route: &Route) -> Value {
    let path = route.path;
    let variable = path.split_once('{').and_then(|(_, rest)| rest.strip_suffix('}'));
    let mut item = Map::new();
    for method in route.methods() {
        let method = method.to_lowercase();
        let mut parameters: Vec<Value> =
            variable.iter().map(|name| parameter(name, "path", "percent-encoded")).collect();
        let route_params = PARAMS
            .iter()
            .filter(|(its_path, its_method, _)| *its_path == path && *its_method == method);
        parameters.extend(
            route_params
                .flat_map(|(_, _, all)| all.iter())
                .map(|(name, about)| parameter(name, "query", about)),
        );
        parameters.push(parameter("timeout", "query", "how long the request may take, such as 5s"));
        parameters.push(parameter("pretty", "query", "indent JSON"));
        if route.accesses_keys && method != "get" {
            let about =
                "a unique id for this write; retries with the same id are applied only once";
            parameters.push(parameter("Idempotency-Key", "header", about));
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
        let problem = json!({ "schema": { "$ref": "#/components/schemas/Problem" } });
        let mut operation = json!({
            "summary": route.about,
            "parameters": parameters,
            "responses": {
                "2XX": { "description": "success" },
                "default": { "description": "failure", "content": { "application/problem+json": problem } },
            },
        });
        if ["put", "post", "patch"].contains(&method.as_str()) {
            operation["requestBody"] = json!({ "content": { "*/*": {} } });
        }
        item.insert(method, operation);
    }
    item.into()
}

fn parameter(name: &str, location: &str, about: &str) -> Value {
    json!({
        "name": name, "in": location, "required": location == "path", "description": about,
        "schema": { "type": "string" },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_belong_to_routes() {
        let document = document();
        for (path, method, params) in PARAMS {
            let is_renewal = (path, method) == ("/leases/{id}", "post");
            let path = if is_renewal { "/leases/{id}/keepalive" } else { path };
            let described = &document["paths"][path][method]["parameters"];
            let names = described.as_array().unwrap().iter().filter(|it| it["in"] == "query");
            // Every route also has `timeout` and `pretty`.
            assert_eq!(names.count(), params.len() + 2, "{method} {path}");
        }
    }

    #[test]
    fn only_writes_of_keys_have_an_idempotency_key() {
        let document = document();
        let has_key = |path: &str, method: &str| {
            let parameters = document["paths"][path][method]["parameters"].as_array().unwrap();
            parameters.iter().any(|it| it["name"] == "Idempotency-Key")
        };
        assert!(has_key("/kv/{key}", "put") && has_key("/txn", "post"));
        assert!(!has_key("/kv/{key}", "get") && !has_key("/cluster/nodes", "post"));
    }
}

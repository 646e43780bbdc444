//! `GET /openapi.json`: the table of routes in the format of OpenAPI 3.1, for tools that generate
//! clients or API documentation.

use std::collections::BTreeMap;

use kv_api::json::problem::ProblemJson;
use kv_api::openapi::{Location, Operation};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};
use warp::http::StatusCode;

use super::reply::{self, Response};
use super::request::{HttpError, RequestContext};
use super::routes::ROUTES;

pub async fn openapi(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let pretty = context.pretty;
    let response = async move { reply::json(StatusCode::OK, &document(), pretty) };
    Ok(context.api.shared.run_in_background(response).await)
}

fn document() -> Value {
    let mut schemas = SchemaSettings::draft2020_12()
        .with(|it| it.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(simplify))
        .into_generator();
    let mut paths = BTreeMap::<String, Value>::new();
    for route in ROUTES {
        for operation in route.operations() {
            let item = paths.entry(format!("{}{}", route.path, operation.path_suffix)).or_default();
            item[operation.method.to_lowercase()] = describe(operation, &mut schemas);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "kv", "version": env!("CARGO_PKG_VERSION"), "license": { "name": "MIT", "identifier": "MIT" },
            "description": include_str!("description.md"),
        },
        "paths": paths,
        "security": [{}, { "token": [] }],
        "components": {
            "schemas": schemas.take_definitions(true),
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

fn describe(operation: &Operation, schemas: &mut SchemaGenerator) -> Value {
    let (mut parameters, mut headers) = (Vec::new(), json!({}));
    for param in operation.params() {
        let mut schema = (param.schema)(schemas);
        simplify(&mut schema);
        let location = match param.location {
            Location::Path => "path",
            Location::Query => "query",
            Location::Header => "header",
            Location::ResponseHeader => {
                headers[param.name] = json!({ "description": param.description, "schema": schema });
                continue;
            }
        };
        let mut parameter = json!({
            "name": param.name, "in": location, "required": param.is_required,
            "description": param.description, "schema": schema,
        });
        if schema.get("type").is_some_and(|it| it == "boolean") {
            parameter["allowEmptyValue"] = true.into();
        }
        parameters.push(parameter);
    }
    let problem = json!({ "schema": schemas.subschema_for::<ProblemJson>() });
    let header =
        |kind: &str, text: &str| json!({ "description": text, "schema": { "type": kind } });
    let failure = json!({
        "description": "Failure", "content": { "application/problem+json": problem },
        "headers": {
            "Retry-After": header("integer", "the seconds to wait, if a retry makes sense"),
            "Allow": header("string", "with 405: the methods of the path"),
            "Accept-Encoding": header("string", "with 415: `identity`"),
            "WWW-Authenticate": header("string", "with 401: `Bearer`, and `Basic` with the token as password"),
        },
    });
    let too_long = json!({ "description": "The URL and the headers are too long" });
    let mut responses = BTreeMap::from([("default".to_owned(), failure), ("431".into(), too_long)]);
    for (status, body) in operation.responses {
        let reason = StatusCode::from_u16(*status).ok().and_then(|it| it.canonical_reason());
        let response = responses
            .entry(status.to_string())
            .or_insert_with(|| json!({ "description": reason, "headers": headers }));
        if let Some(body) = body {
            response["content"][body.media_type] = json!({ "schema": (body.schema)(schemas) });
        }
    }
    let mut description = json!({
        "operationId": operation.id, "summary": operation.summary,
        "parameters": parameters, "responses": responses,
    });
    if let Some(body) = operation.request {
        let content = json!({ body.media_type: { "schema": (body.schema)(schemas) } });
        description["requestBody"] = json!({ "required": body.is_required, "content": content });
    }
    description
}

/// Generators take an integer of a format that they do not know for one of 32 bits, and they send
/// every default.
fn simplify(schema: &mut Schema) {
    schema.remove("default");
    if schema.get("format").and_then(Value::as_str).is_some_and(|it| it.starts_with("uint")) {
        schema.insert("format".to_owned(), "int64".into());
    }
}

//! What each operation of the HTTP API takes and returns. The server's route table gives an
//! operation its path and its handler. The server refuses query parameters that are not listed
//! here, and makes `/openapi.json` from the table.

mod events;
mod operations;
mod params;
mod transaction;

use schemars::{JsonSchema, Schema, SchemaGenerator};

pub use self::operations::*;

/// One method of one path.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub method: &'static str,
    /// The name of its function in generated clients, so it never changes.
    pub id: &'static str,
    pub summary: &'static str,
    /// What follows the placeholder in the path, such as `/keepalive`.
    pub path_suffix: &'static str,
    param_groups: &'static [&'static [Param]],
    pub request: Option<Body>,
    /// Each status other than those of problems. A status is repeated for each further media type.
    pub responses: &'static [(u16, Option<Body>)],
}

/// A parameter or a header.
#[derive(Clone, Copy, Debug)]
pub struct Param {
    pub name: &'static str,
    pub location: Location,
    pub is_required: bool,
    pub schema: SchemaFn,
    pub description: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    Path,
    Query,
    Header,
    ResponseHeader,
}

#[derive(Clone, Copy, Debug)]
pub struct Body {
    pub media_type: &'static str,
    pub schema: SchemaFn,
    /// Whether a request must have it.
    pub is_required: bool,
}

pub type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

impl Operation {
    const fn new(method: &'static str, id: &'static str, summary: &'static str) -> Operation {
        Operation {
            method,
            id,
            summary,
            path_suffix: "",
            param_groups: &[],
            request: None,
            responses: &[],
        }
    }

    const fn path_suffix(self, path_suffix: &'static str) -> Operation {
        Operation { path_suffix, ..self }
    }

    const fn with(self, param_groups: &'static [&'static [Param]]) -> Operation {
        Operation { param_groups, ..self }
    }

    const fn takes(self, request: Option<Body>) -> Operation {
        Operation { request, ..self }
    }

    const fn returns(self, responses: &'static [(u16, Option<Body>)]) -> Operation {
        Operation { responses, ..self }
    }

    /// Its own parameters and headers, then those of all operations.
    pub fn params(&self) -> impl Iterator<Item = &'static Param> {
        self.param_groups.iter().copied().flatten().chain(params::COMMON)
    }

    pub fn has_query_param(&self, name: &[u8]) -> bool {
        self.params().any(|it| it.location == Location::Query && it.name.as_bytes() == name)
    }
}

const fn body(media_type: &'static str, schema: SchemaFn) -> Option<Body> {
    Some(Body { media_type, schema, is_required: true })
}

const fn json<T: JsonSchema>() -> Option<Body> {
    body("application/json", SchemaGenerator::subschema_for::<T>)
}

const fn optional(body: Option<Body>) -> Option<Body> {
    Some(Body { is_required: false, ..body.expect("there is a body") })
}

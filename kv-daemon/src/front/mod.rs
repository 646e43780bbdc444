//! The two client APIs, `http` and `etcd`. Each translates its requests for `kv-service`, which
//! decides where a request is served. `access` and `shared` are used by both APIs. `web` is the web
//! page, which is a client of the HTTP API.

pub mod access;
pub mod etcd;
pub mod http;
pub mod shared;
pub mod web;

//! The two client APIs, `http` and `etcd`. Each of these *fronts* translates client requests into
//! requests of the crate `kv-service`, which decides which node serves them. Both APIs use
//! `shared` (common state) and `large_values`. `web` is the web page, which is a
//! client of the HTTP API.

mod cluster_id;
pub mod etcd;
pub mod http;
mod large_values;
pub mod shared;
pub mod web;

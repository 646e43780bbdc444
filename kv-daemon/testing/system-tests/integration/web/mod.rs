//! The web UI in a browser.

mod web_access;
mod web_cluster;
mod web_failures;
mod web_keys;
mod web_shards;
mod web_simulation;
mod web_unsaved;

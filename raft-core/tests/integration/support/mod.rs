//! A simulated cluster for the tests of replicas. Raft's safety properties are checked after every
//! step.
//!
//! The modules:
//!
//! - `cluster` runs the cluster, and `wire` defines the messages in transit.
//! - `node` is one node, with its `app` (the state machine) and its `storage`.
//! - `safety` checks the safety properties.
//! - `story` runs stories (scripted tests, such as those in `tests/stories`). `parse` parses the
//!   arguments of a story's commands, and `print` formats a story's output.

pub mod app;
pub mod cluster;
pub mod node;
pub mod parse;
pub mod print;
pub mod safety;
pub mod storage;
pub mod story;
pub mod wire;

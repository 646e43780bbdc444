//! A simulated cluster for the tests of replicas. Raft's safety properties are checked after every
//! step.
//!
//! The modules: `cluster` runs the cluster. `node` is one node, with its `app` (the state machine)
//! and its `storage`, and `wire` defines the messages in transit. `safety` checks the safety
//! properties. `script` runs the commands of stories (scripted tests, such as those in
//! `tests/stories`); `words` parses the arguments, and `print` formats the transcript.

pub mod app;
pub mod cluster;
pub mod node;
pub mod print;
pub mod safety;
pub mod script;
pub mod storage;
pub mod wire;
pub mod words;

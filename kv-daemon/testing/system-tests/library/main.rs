//! The tests of raft-core that start several processes, or that wait for its long timeouts.

mod node_examples;
#[path = "../../../../raft-core/tests/integration/node_support/mod.rs"]
#[expect(dead_code, reason = "the other tests of raft-core use the rest")]
mod node_support;
mod seats_service;
mod slow_state;

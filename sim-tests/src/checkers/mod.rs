//! Checks that apply to every simulated application. [`invariants`] checks Raft's safety rules
//! after every event. [`liveness`] checks that a cluster serves again once the injected faults end.

pub(crate) mod invariants;
pub(crate) mod liveness;
pub(crate) mod submissions;

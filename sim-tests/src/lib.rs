//! Runs the whole system in one deterministic thread: real replicas, the real storage code, the
//! real codec and the service's own request handling, on simulated disks, clocks and networks.
//!
//! ```text
//! seed -> plan -> world -> trace events -> observers: checkers, transcript, HTML page, marks
//! ```
//!
//! **To test a state machine of your own, see [`simulate`].** Add this crate to your
//! `[dev-dependencies]`, by its path or Git address and with `default-features = false`.
//!
//! In the diagram, the *plan* lists the settings, requests and faults of one run, and the *world*
//! carries out that plan. The *marks* measure coverage: each mark is a rare situation that at least
//! one run must reach.
//!
//! Each module may use only the modules that are listed before it in this table (`tests/layers.rs`
//! checks that):
//!
//! | module | contents |
//! |---|---|
//! | `rng`, `rules` | the random streams, and the rules that every run must obey |
//! | `plan/` | all decisions made before a run; generates, parses and shrinks plans |
//! | `disk`, `wrong_files` | the simulated disk, and files that have valid checksums but wrong contents |
//! | `app/` | the application on top of Raft: any state machine |
//! | `observers/` | the trace events, and the observers that produce the transcript, HTML page, marks and reports |
//! | `checkers/` | observers that fail a run: the invariants of Raft |
//! | `world/` | carries out a plan: machines, processes, network, clients, faults |
//! | `run` | runs a plan with any state machine |
//! | `typed` | runs plans with a `TypedState` |
//! | `kv/` | the key-value service, and the checkers of its answers; only with the feature `kv` |
//!
//! For a failing seed, `cargo sim` prints the broken rule and writes the plan to a file. `cargo sim
//! --plan FILE --trace` prints everything that happens in that run. See `docs/simulation.md`.

pub mod app;
mod checkers;
mod disk;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "kv")]
#[expect(missing_docs, reason = "only `internal` exports it")]
mod kv;
pub mod observers;
pub mod plan;
pub mod rules;
pub mod run;
mod typed;
mod world;
mod wrong_files;

pub use raft_core::storage::simulated_disk::rng;
pub use typed::{Simulated, SimulationError, simulate, simulate_from};

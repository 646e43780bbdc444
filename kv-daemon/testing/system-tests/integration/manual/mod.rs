//! The commands of the manual, the files for deployments, and the benchmark.

mod benchmark;
mod deploy;
mod docs;
mod kubernetes_update;
mod version;
mod workers;

//! The fuzz targets: one function for each decoder of untrusted input. A target panics if the
//! decoder panics, or if a decoded value fails a check, usually an encode/decode round trip.
//! `docs/fuzzing.md` says how to run the targets.
//!
//! In a format with checksums, random mutations would rarely get past the checksum. So the targets
//! for such formats also decode the input with corrected lengths and checksums.

pub mod etcd;
pub mod files;
pub mod messages;
pub mod moves;
pub mod texts;
pub mod values;

use std::alloc::System;

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

/// A fuzz target. It returns whether the decoder has accepted the input.
type Target = fn(&[u8]) -> bool;

/// All targets by name. The sample inputs of a target are in the folder `corpora/NAME`.
pub const TARGETS: [(&str, Target); 28] = [
    ("frames", messages::frames),
    ("forwarding", messages::forwarding),
    ("requests", messages::requests),
    ("results", messages::results),
    ("commands", messages::commands),
    ("pieces", moves::pieces),
    ("meta", files::meta),
    ("log", files::log),
    ("snapshot-file", files::snapshot_file),
    ("store", files::store),
    ("backup", files::backup),
    ("file-commands", values::file_commands),
    ("pack", values::pack),
    ("manifest", values::manifest),
    ("value-messages", values::value_messages),
    ("transaction", texts::transaction),
    ("shard-map", texts::shard_map),
    ("ownership", texts::ownership),
    ("redirect", texts::redirect),
    ("carp-table", texts::carp_table),
    ("query", texts::query),
    ("headers", texts::headers),
    ("bodies", texts::bodies),
    ("etcd-grpc", etcd::grpc),
    ("etcd-json", etcd::json),
    ("etcd-snapshot", etcd::snapshot),
    ("reservations", messages::reservations),
    ("repair", messages::repair),
];

/// The limit on the sum of all allocations that a target makes for one input.
const ALLOCATED_BYTES_MAX: usize = 64 << 20;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Runs a target on one input, and checks how much memory that takes. Returns whether the input is
/// valid.
///
/// # Panics
///
/// If the input triggers a bug, or the target allocates more than `ALLOCATED_BYTES_MAX`.
pub fn run(target: Target, input: &[u8]) -> bool {
    let region = Region::new(ALLOCATOR);
    let is_valid = target(input);
    let bytes = region.change().bytes_allocated;
    assert!(
        bytes <= ALLOCATED_BYTES_MAX,
        "allocated {bytes} bytes for {} input bytes",
        input.len()
    );
    is_valid
}

//! The tests of the public interface. They form one program, so that shared code is compiled and
//! linked once.

mod draft_table;
mod moves;
mod ownership;
mod plan;
mod properties;
mod router;
mod shard_map_json;
mod spread;
mod targets;
mod vectors;

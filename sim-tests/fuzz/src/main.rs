//! The libFuzzer entry point. The environment variable `FUZZ_TARGET`, which the script
//! `sim-tests/fuzz/run` sets, selects one of the functions in `targets`.

#![no_main]

mod targets;

use std::env;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

static TARGET: LazyLock<fn(&[u8]) -> bool> = LazyLock::new(|| {
    let wanted = env::var("FUZZ_TARGET").unwrap_or_default();
    let found = targets::TARGETS.iter().find(|(name, _)| *name == wanted);
    let names = targets::TARGETS.map(|(name, _)| name).join(", ");
    found.unwrap_or_else(|| panic!("unknown target `{wanted}`; choose from {names}")).1
});

fuzz_target!(|input: &[u8]| {
    targets::run(*TARGET, input);
});

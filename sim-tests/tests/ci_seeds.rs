//! Fixed seeds that every change has to pass: up to 100, as many as fit into `SIM_SECONDS` (by
//! default 8).

#![cfg(feature = "kv")]

use std::time::{Duration, Instant};

use sim_tests::kv::Kv;
use sim_tests::plan::generate;
use sim_tests::run;

#[test]
fn fixed_seeds_pass() {
    let seconds = std::env::var("SIM_SECONDS").ok().and_then(|it| it.parse().ok());
    let time_max = Duration::from_secs(seconds.unwrap_or(8));
    #[expect(clippy::disallowed_methods, reason = "limits the number of seeds, not what they do")]
    let began = Instant::now();
    for seed in 0..100 {
        // Run at least five seeds, even on a slow machine.
        if 5 <= seed && time_max <= began.elapsed() {
            break;
        }
        let summary = run::run::<Kv>(generate(seed));
        assert_eq!(summary.failure, None, "seed {seed}: cargo sim {seed} --trace");
    }
}

//! Tests the HTML page that the simulator writes for a failing seed. That page draws the logs with
//! the same code as the daemon's web page.

use raft_core::prelude::*;
use raft_core::typed::Typed;
use sim_tests::Simulated;
use sim_tests::plan::generate;
use sim_tests::run::run_with_page;

use crate::support::browser::Browser;
use crate::support::sandbox::Sandbox;

/// A state machine with a bug: it never refuses a booking.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Seats(u64);

impl TypedState for Seats {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, wanted: u64) {
        self.0 += wanted;
    }
}

impl Simulated for Seats {
    fn command(random: u64) -> u64 {
        random % 5
    }

    fn check(&self) -> Result<(), String> {
        if self.0 <= 100 { Ok(()) } else { Err(format!("overbooked: {self:?}")) }
    }
}

#[test]
fn the_page_of_a_failing_seed_draws_the_logs_at_any_time() {
    let Some(browser) = Browser::start() else { return };
    let plan =
        (1..).map(generate).find(|plan| (plan.machine_count(), plan.voters) == (3, 3)).unwrap();
    let name = format!("seed {}", plan.seed);
    let (summary, page) = run_with_page::<Typed<Seats>>(plan, &name);
    assert!(summary.failure.is_some(), "the simulation finds the bug");
    let sandbox = Sandbox::new();
    std::fs::write(sandbox.path("run.html"), page).unwrap();

    let tab = browser.open(&format!("file://{}", sandbox.path("run.html").display()));
    tab.resize(1200, 800);
    tab.wait_text("#failure", "overbooked");
    tab.wait_count(".log", 3);
    tab.wait_text(".log .entry.applied", "term");
    tab.screenshot("simulation");
    let at_the_failure = tab.text("#nodes");
    tab.click("#map", "");
    tab.wait(&format!("nodes.innerText != {}", serde_json::json!(at_the_failure)));
    browser.assert_clean_console(&[]);
}
